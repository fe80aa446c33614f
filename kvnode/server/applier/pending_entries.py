"""Entries that the applier has received but not yet applied.

Role: entries may arrive before they are committed. They wait here until a FEED frame carries a
commit index that covers them. An entry is (index, term, bytes).

Invariants, all asserted:
  H1. Pending entries have no gap. An entry with a pending index replaces that one and all after it.
  H2. An applied entry is never replaced.
  H3. No entry above the commit index is returned, and the entry at that index has the given term.
"""

from __future__ import annotations

from kvnode.base.errors import DecodeError
from kvnode.net.frames import ENTRY, Feed

EncodedEntry = tuple[int, int, memoryview]  # index, term, the entry with its header
_FEED_HEAD = Feed.numbers


class PendingEntries:
    """The queue of one applier. `size` counts the bytes of its entries."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Forgets all entries and the commit index."""
        self.entries: list[EncodedEntry] = []
        self.size = 0
        self.commit_index = 0
        self.commit_term = 0

    def feed(self, payload: bytes, applied: int) -> None:
        """Accepts a FEED frame. `applied` is the database's applied index."""
        commit_index, commit_term = _FEED_HEAD.unpack_from(payload)
        size = len(payload) - _FEED_HEAD.size
        if size:
            entries = split_entries(payload, _FEED_HEAD.size)
            first = entries[0][0]
            last = self.entries[-1][0] if self.entries else applied
            assert first > applied, f"H2: entry {first} replaces applied {applied}"
            assert first <= last + 1, f"H1: entry {first} leaves a gap after {last}"
            self.size += size
            position = first - applied - 1
            if first <= last:
                self.size -= _size(self.entries[position:])
            self.entries[position:] = entries
        if commit_index:
            self.commit_index = commit_index
            self.commit_term = commit_term

    @property
    def due(self) -> bool:
        """Whether a committed entry is waiting."""
        return bool(self.entries) and self.entries[0][0] <= self.commit_index

    def take(self, bytes_max: int, count_max: int | None = None) -> tuple[list[EncodedEntry], int]:
        """Removes and returns committed entries and their size. The first may exceed the limit."""
        count = size = 0
        for index, term, data in self.entries:
            if count == count_max:
                break
            is_full = count > 0 and size + len(data) > bytes_max
            if is_full or index > self.commit_index:
                break
            assert index < self.commit_index or term == self.commit_term, "H3: wrong commit term"
            count += 1
            size += len(data)
        batch = self.entries[:count]
        del self.entries[:count]
        self.size -= size
        return batch, size

    def put_back(self, batch: list[EncodedEntry]) -> None:
        """Undoes the last `take`."""
        self.entries[:0] = batch
        self.size += _size(batch)

    def check(self) -> None:
        """Asserts that `size` matches the queue. For tests."""
        assert self.size == _size(self.entries)


def split_entries(payload: bytes, start: int = 0) -> list[EncodedEntry]:
    """Returns the entries from the offset `start` on, with their headers. Errors: DecodeError."""
    entries = []
    view = memoryview(payload)
    at = start
    end = len(payload)
    while at < end:
        if end - at < ENTRY.size:
            raise DecodeError("a frame ends inside an entry's header")
        index, term, _, size = ENTRY.unpack_from(payload, at)
        stop = at + ENTRY.size + size
        if stop > end:
            raise DecodeError("a frame ends inside an entry's data")
        entries.append((index, term, view[at:stop]))
        at = stop
    return entries


def _size(entries: list[EncodedEntry]) -> int:
    return sum(len(data) for _, _, data in entries)
