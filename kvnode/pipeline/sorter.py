"""Sorts items by key. They may not fit into memory, so this is an external merge sort.

Items are collected into sorted runs of bounded size, which wait in a spool until `finish` merges
them. An item is encoded once, when it is added, and stays so in the result.
"""

from collections.abc import Callable
from itertools import chain

import msgspec

from kvnode.base.limits import KIB, PIPELINE_PAGE_BYTES, PIPELINE_RUN_BYTES
from kvnode.base.progress import Progress
from kvnode.pipeline.sorted_runs import BlockWriter, UnsortedRun, merge
from kvnode.pipeline.spool import Spool

_BLOCK_BYTES = 64 * KIB  # the merge holds one block of each run


class Sorter[T]:
    """Sorts structs of msgspec that have a `key` of bytes.

    choose: gets two items of one key in the order of their arrival, and returns the one to keep.
    added: the number of items so far.
    """

    def __init__(self, item_type: type[T], progress: Progress, choose: Callable[[T, T], T]) -> None:
        self.added = 0
        self._item_type = item_type
        self._progress = progress
        self._choose = choose
        self._encode = msgspec.msgpack.Encoder().encode
        self._decode = msgspec.msgpack.Decoder(item_type).decode
        self._run = UnsortedRun(self._encode)
        self._blocks = Spool(list[bytes])
        self._runs: list[slice] = []
        self._items_in_runs = 0

    def add(self, items: list[T]) -> None:
        """Adds items in any order."""
        self.added += len(items)
        self._run.add(items)
        if self._run.memory_bytes > PIPELINE_RUN_BYTES:
            self.end_run()

    def finish(self) -> Spool[T]:
        """Returns the items in order, one for each key."""
        self.end_run()
        self._run = UnsortedRun(self._encode)  # frees its memory
        items: Spool[T] = Spool(list[self._item_type])  # type: ignore[name-defined]

        def write_page(encoded_items: bytes, count: int) -> None:
            items.append_encoded(encoded_items, count)
            self._progress("sorting", writer.taken, self._items_in_runs)

        writer = BlockWriter(write_page, self._choose_encoded, PIPELINE_PAGE_BYTES, False)
        merge([chain.from_iterable(self._blocks.pages(run)) for run in self._runs], writer)
        return items

    def end_run(self) -> None:
        """Sorts the items added so far, and resolves their duplicates before more are added."""

        def write_block(block: bytes, count: int) -> None:
            self._blocks.extend([block])
            self._items_in_runs += count

        start = self._blocks.item_count  # each block is a page of its own
        self._run.sort_into(BlockWriter(write_block, self._choose_encoded, _BLOCK_BYTES, True))
        self._runs.append(slice(start, self._blocks.item_count))

    def _choose_encoded(self, earlier: bytes, later: bytes) -> bytes:
        return self._encode(self._choose(self._decode(earlier), self._decode(later)))
