"""Measures a store's space usage: keys, live bytes and history per folder, as `kvnode du` shows.

A record is one stored version of a key, or its deletion. A snapshot lists its records. A running
store's records are its keys at the compacted revision, and all events since. A record's size is
that of its key and value. The last record of a key is live, unless it is a deletion.

Invariants:
  1. It only reads, and only below the prefix. So it works during NOSPACE, and for a limited user.
  2. The figures are exact for one revision, unless `Usage.has_history` is False.
  3. Memory is bounded. Keys are sorted through a spool, so only the folders of one key are open.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from heapq import heappush, heappushpop, nlargest
from operator import attrgetter

import msgspec

from kvnode.base.errors import CompactedError
from kvnode.base.limits import PIPELINE_RUN_BYTES
from kvnode.base.progress import Progress, no_progress
from kvnode.base.text.short_repr import fields_repr
from kvnode.client.client import Client
from kvnode.client.messages import Data, as_folder, prefix_range
from kvnode.client.results import KeyValue
from kvnode.pipeline.errors import PipelineError
from kvnode.pipeline.keys import common_length
from kvnode.pipeline.prefix_counts import warn_if_no_keys
from kvnode.pipeline.sorter import Sorter
from kvnode.pipeline.store_reader import StoreReader

_ATTEMPTS = 3
_SIZE_OVERHEAD_BYTES = 170  # of a Size's Python objects
_next_folder = re.compile(rb"/*+[^/]++/").match  # a folder's name is never empty


class Size(msgspec.Struct, array_like=True, gc=False):
    """The space used by a key, or by a folder and its subfolders. Sizes count keys and values.

    `keys` counts live keys. `history_bytes` is what a compaction would free: old versions and
    deletions. `writes` counts the puts and deletes since the last compaction.
    """

    key: bytes
    """The key, or the folder's prefix."""
    keys: int = 0
    live_bytes: int = 0
    """The size of the live keys and their current values."""
    history_bytes: int = 0
    writes: int = 0


@dataclass(frozen=True, kw_only=True)
class Usage:
    """The space usage of a prefix. Keys and folders are ranked by live bytes plus history.

    `folders` lists the largest of the `folder_count` folders, in descending order. `most_written`
    leaves out keys with fewer than two writes. `compacted` is the oldest stored revision, or 0.
    """

    revision: int
    """The revision that was measured."""
    compacted: int
    total: Size
    """The size of the whole prefix."""
    folders: list[Size]
    folder_count: int
    largest: list[Size]
    """The largest keys, in descending order of size."""
    most_written: list[Size]
    has_history: bool = True
    """False if compactions kept removing the history while it was read. Then only live keys are
    counted, each as it was when it was read."""

    def __repr__(self) -> str:
        return fields_repr(self, vars(self))


def usage(
    client: Client,
    *,
    prefix: Data = "",
    depth: int = 2,
    limit: int | None = 20,
    top: int = 10,
    warn: bool = True,
    progress: Progress = no_progress,
) -> Usage:
    """Returns a prefix's space usage. It reads all its values and history, and writes nothing.

    depth: list the folders down to this many levels below the prefix.
    limit: list only this many of the largest folders. 0 and None list all.
    top: list this many of the largest keys, and of the most often written ones.
    warn: emit a UserWarning if the prefix has no keys.
    progress: as for `plan`.

    Errors: the client's errors. It needs read permission on the prefix.
    """
    prefix = as_folder(prefix)
    if warn:
        warn_if_no_keys(client, prefix)

    def measure(read: Callable[..., Iterator[list[KeyValue]]], compacted: int) -> Usage:
        revision = client.range(prefix or b"\0", count_only=True).revision
        return usage_of_records(
            read(client, prefix, compacted, revision, progress),
            revision=revision,
            compacted=compacted,
            prefix=prefix,
            depth=depth,
            limit=limit,
            top=top,
            progress=progress,
        )

    # The compact revision is not known yet. A replay from the start either works, or fails and
    # names it. The second call starts there, and fails only if another compaction overtakes it.
    compacted = 0
    for _ in range(_ATTEMPTS):
        try:
            return measure(_stored_records, compacted=0)
        except CompactedError as error:
            compacted = error.revision
        with suppress(CompactedError):
            return measure(_stored_records, compacted)
    return replace(measure(_live_records, compacted), has_history=False, most_written=[])


def usage_of_records(
    pages: Iterable[list[KeyValue]],
    *,
    revision: int = 0,
    compacted: int = 0,
    prefix: Data = "",
    depth: int = 2,
    limit: int | None = 20,
    top: int = 10,
    progress: Progress = no_progress,
) -> Usage:
    """Like `usage`, for records in which each key's versions are in order.

    A deletion has version 0. Records outside the prefix only raise `revision`.
    """
    prefix = as_folder(prefix)
    key_sizes = _KeySizes(prefix, compacted)
    for page in filter(None, pages):
        key_sizes.add(page)
        revision = max(revision, page[-1].mod_revision)
    folders = _FolderSizes(prefix, depth, limit or None)
    largest: list[Size] = []
    most_written: list[Size] = []
    for sizes in key_sizes.batches(progress):
        folders.add(sizes)
        largest = nlargest(top, largest + sizes, _all_bytes)
        most_written += [size for size in sizes if size.writes > 1]
        most_written = nlargest(top, most_written, attrgetter("writes"))
    total, largest_folders = folders.finish()
    return Usage(
        revision=max(revision, compacted, 1),
        compacted=compacted,
        total=total,
        folders=largest_folders,
        folder_count=folders.count,
        largest=largest,
        most_written=most_written,
    )


def _stored_records(
    client: Client, prefix: bytes, compacted: int, revision: int, progress: Progress
) -> Iterator[list[KeyValue]]:
    """Yields the records up to `revision`. Errors: CompactedError if some are gone."""
    if compacted:
        try:
            yield from _keys(StoreReader(client, compacted), prefix, progress)
        except PipelineError:
            raise CompactedError(compacted) from None
    done = 0
    for events in client.past_events(prefix, prefix=True, start_revision=compacted):
        # The puts of the compacted revision are among its keys, but its deletions are not.
        yield [
            event.kv
            for event in events
            if event.kv.mod_revision <= revision
            and (event.kv.mod_revision > compacted or event.type == "DELETE")
        ]
        done += len(events)
        share = (events[-1].kv.mod_revision - compacted + 1) / (revision - compacted + 1)
        progress("reading history", done, round(done / min(share, 1)))


def _live_records(
    client: Client, prefix: bytes, compacted: int, revision: int, progress: Progress
) -> Iterator[list[KeyValue]]:
    """Yields the live keys. No compaction can interrupt it."""
    reader = StoreReader(client)
    for page in _keys(reader, prefix, progress):
        reader.forget_revision()
        yield page


def _keys(
    reader: StoreReader[Client], prefix: bytes, progress: Progress
) -> Iterator[list[KeyValue]]:
    done = 0
    total = reader.client.range(prefix, prefix=True, count_only=True).count
    for page in reader.pages(*prefix_range(prefix)):
        done += len(page)
        progress("reading keys", done, max(done, total))
        yield page


def _all_bytes(size: Size) -> int:
    return size.live_bytes + size.history_bytes


def _append(size: Size, later: Size) -> None:
    """Adds later records of the same key, which turn its live record into history."""
    size.history_bytes += size.live_bytes + later.history_bytes
    size.keys = later.keys
    size.live_bytes = later.live_bytes
    size.writes += later.writes


def _appended(earlier: Size, later: Size) -> Size:
    _append(earlier, later)
    return earlier


class _KeySizes:
    """Sums up the records of each key, and returns the sums in the order of the keys."""

    def __init__(self, prefix: bytes, compacted: int) -> None:
        self._prefix = prefix
        self._compacted = compacted
        self._run: dict[bytes, Size] = {}
        self._run_bytes = 0
        self._sorter = Sorter(Size, no_progress, _appended)

    def add(self, records: list[KeyValue]) -> None:
        run = self._run
        prefix = self._prefix
        compacted = self._compacted
        for record in records:
            key = record.key
            if not key.startswith(prefix):
                continue
            writes = 1 if record.mod_revision > compacted else 0
            if record.version:
                size = Size(key, keys=1, live_bytes=len(key) + len(record.value), writes=writes)
            else:  # a deletion
                size = Size(key, history_bytes=len(key), writes=writes)
            known = run.get(key)
            if known is None:
                run[key] = size
                self._run_bytes += len(key) + _SIZE_OVERHEAD_BYTES
            else:
                _append(known, size)
        if self._run_bytes > PIPELINE_RUN_BYTES:
            self._end_run()

    def batches(self, progress: Progress) -> Iterator[list[Size]]:
        self._end_run()
        sizes = self._sorter.finish()
        done = 0
        for page in sizes.pages():
            yield page
            done += len(page)
            progress("adding up", done, sizes.item_count)

    def _end_run(self) -> None:
        self._sorter.add([*self._run.values()])
        self._run = {}
        self._run_bytes = 0


class _Folder(msgspec.Struct, gc=False):
    """A folder's name is `size.key[:end]`. It is cut out only for the folders that are listed.

    Otherwise a key with n levels would cost n names of up to its own length.
    """

    size: Size
    end: int
    number: int  # in the order of the names


class _FolderSizes:
    """Adds up sorted keys by folder, and keeps the largest folders.

    In sorted order, the keys of a folder are adjacent. When /a/c/1 follows /a/b/9, the folder /a/b/
    is complete. It is then closed: its sums are added to /a/, which is still open.
    """

    def __init__(self, prefix: bytes, depth: int, limit: int | None) -> None:
        self.count = 0
        self._depth = depth
        self._limit = limit
        self._open = [_Folder(Size(prefix), len(prefix), 0)]  # those of the last key, from the top
        self._innermost = prefix  # the name of the last of those
        self._largest: list[tuple[int, int, _Folder]] = []  # a heap

    def add(self, sizes: list[Size]) -> None:
        path = self._open
        depth = self._depth
        for size in sizes:
            key = size.key
            if not key.startswith(self._innermost):
                self._close_below(common_length(key, self._innermost))
            while len(path) <= depth and (match := _next_folder(key, path[-1].end)):
                self.count += 1
                path.append(_Folder(Size(key), match.end(), self.count))
            self._innermost = key[: path[-1].end]
            _include(path[-1].size, size)

    def finish(self) -> tuple[Size, list[Size]]:
        """Returns the total of the prefix, and the largest folders in descending order."""
        self._close_below(self._open[0].end)
        largest = [folder for _, _, folder in sorted(self._largest, reverse=True)]
        for folder in largest:
            folder.size.key = folder.size.key[: folder.end]
        return self._open[0].size, [folder.size for folder in largest]

    def _close_below(self, end: int) -> None:
        """Closes the folders whose names are longer than `end` bytes."""
        while self._open[-1].end > end:
            folder = self._open.pop()
            _include(self._open[-1].size, folder.size)
            push = heappushpop if len(self._largest) == self._limit else heappush
            # A folder comes before a subfolder of the same size.
            push(self._largest, (_all_bytes(folder.size), -folder.number, folder))


def _include(folder: Size, size: Size) -> None:
    folder.keys += size.keys
    folder.live_bytes += size.live_bytes
    folder.history_bytes += size.history_bytes
    folder.writes += size.writes
