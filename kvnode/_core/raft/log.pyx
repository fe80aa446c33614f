"""Raft's view of the log: the entries in storage, plus an in-memory tail.

The storage (`LogStorage` in `config`) is only read here. New entries reach it through
`Ready`. The tail holds entries until they are durable. A leader keeps them longer for its
followers, up to `tail_bytes_max`. Terms are stored as runs, so the hot path needs no storage.

```
      storage                    │ tail                               │
 first_index ...       tail_first ...   persisted ...   handed ...   last
                   committed: anywhere above the storage's first
```

Invariants, asserted where they could break:
 L1 Indexes have no gaps, and terms never decrease along the log.
 L2 Committed entries are never truncated or replaced.
 L3 persisted <= handed <= last, and tail_first <= persisted + 1: the tail holds every entry that is
    not durable. While a snapshot is being installed, it holds every entry after the snapshot.
 L4 `committed` never decreases and never exceeds last.
 L5 The index released for applying never decreases, and is at most min(committed, persisted).
 L6 A persisted Ready counts only for entries that were not replaced after it was handed out (the
    ABA race of overlapping writes). Truncation therefore lowers the marks in flight.

The storage decides when to compact. Reading below its `first_index` raises CompactedError.
"""

from bisect import bisect_right
from collections import deque

from kvnode._core.raft.configuration import decode_change
from kvnode._core.raft.errors import CompactedError, LogLostError
from kvnode._core.raft.types import ENTRY_CONFIGURATION, Entry, Span

cdef int CONFIGURATION = ENTRY_CONFIGURATION
# Bypasses the constructor of a named tuple, which is slow Python code.
cdef object new_tuple = tuple.__new__


cdef class Mark:
    pass


cdef class RaftLog:
    """The entries and their terms, and how far they are persisted, committed and applied."""

    def __init__(self, storage, uint64_t snapshot_index, uint64_t snapshot_term,
                 uint64_t committed, uint64_t applied):
        cdef uint64_t last = max(storage.last_index, snapshot_index)
        self.storage = storage
        if max(committed, applied) > last:
            raise LogLostError(
                f"the log ends at {last}, but {max(committed, applied)} was committed: the"
                " data directory is old or damaged; remove the member and add it again"
            )
        self.last_index = self.persisted = self.handed = last
        self.last_term = snapshot_term if last == snapshot_index else storage.term(last)
        self.run_starts = [last]
        self.run_terms = [self.last_term]
        self.tail = []
        self.tail_first = last + 1
        self.committed = committed
        self.handed_applying = self.applied = applied
        self.in_flight = []
        self.changes = deque()
        # Find the uncommitted configuration changes.
        lo = committed + 1
        while lo <= self.last_index:
            for index, _, kind, data in self.storage.entries(lo, self.last_index + 1, 1 << 20):
                if kind == CONFIGURATION:
                    self.changes.append((index, decode_change(data)))
                lo = index + 1

    # Reading.

    cpdef uint64_t term(self, uint64_t index) except? 0:
        """Return the term of the entry at `index` <= last, or raise CompactedError."""
        if index >= <uint64_t> self.run_starts[len(self.run_starts) - 1]:
            assert index <= self.last_index, f"L1: no entry {index} yet"
            return self.last_term
        if index >= <uint64_t> self.run_starts[0]:
            return self.run_terms[<Py_ssize_t> bisect_right(self.run_starts, index) - 1]
        return self.storage.term(index)

    cpdef bint matches(self, uint64_t index, uint64_t term) except -1:
        """Return whether the log has an entry with this index and term."""
        if index > self.last_index:
            return False
        try:
            return self.term(index) == term
        except CompactedError:
            return False

    def is_up_to_date(self, uint64_t index, uint64_t term):
        """Return whether a candidate with this last entry is at least as up to date as this log."""
        return term > self.last_term or (term == self.last_term and index >= self.last_index)

    cpdef entries(self, uint64_t lo, size_t max_bytes):
        """Return the entries from `lo` on, up to `max_bytes`, but at least one if there is any."""
        cdef Py_ssize_t begin, end
        cdef size_t size = 0
        if lo < self.tail_first:
            return self.storage.entries(lo, self.tail_first, max_bytes)
        begin = end = <Py_ssize_t> (lo - self.tail_first)
        if max_bytes >= self.tail_bytes:
            return self.tail[begin:]
        while end < len(self.tail):
            size += <size_t> len(self.tail[end][3])
            if size > max_bytes and end > begin:
                break
            end += 1
        return self.tail[begin:end]

    def last_not_above(self, uint64_t index, uint64_t term):
        """Return (index, term) of the last entry that exceeds neither `index` nor `term`.

        This is the last position at which the two logs can match. If the search reaches compacted
        entries, it stops there and returns term 0.
        """
        cdef uint64_t found
        index = min(index, self.last_index)
        try:
            while index > 0:
                found = self.term(index)
                if found <= term:
                    return index, found
                if index >= <uint64_t> self.run_starts[0]:
                    index = self.run_starts[<Py_ssize_t> bisect_right(self.run_starts, index) - 1]
                index -= 1
        except CompactedError:
            return index, 0
        return 0, 0

    # Writing.

    cpdef uint64_t append_own(self, uint64_t term, int kind, bytes data) except 0:
        """Append a new entry on the leader and return its index."""
        self.push(new_tuple(Entry, (self.last_index + 1, term, kind, data)))
        return self.last_index

    cdef int push(self, entry) except -1:
        cdef uint64_t index = (<tuple> entry)[0], term = (<tuple> entry)[1]
        assert index == self.last_index + 1, "L1: gap"
        if term != self.last_term:
            assert term > self.last_term, "L1: terms never decrease"
            self.run_starts.append(index)
            self.run_terms.append(term)
            self.last_term = term
        self.tail.append(entry)
        self.tail_bytes += <size_t> len((<tuple> entry)[3])
        self.last_index = index
        return 0

    cpdef append_from(self, entries):
        """Append the leader's entries on a follower. The preceding entry must already match.

        Existing entries are skipped, and the first conflict truncates the log. An unreadable
        configuration change raises DecodeError and leaves the log unchanged.
        """
        cdef size_t known = 0, count = <size_t> len(entries)
        cdef uint64_t index = entries[0][0]
        while known < count and self.matches(index + known, entries[known][1]):
            known += 1
        if known == count:
            return
        entries = entries[known:]
        changes = [(e[0], decode_change(e[3])) for e in entries if e[2] == CONFIGURATION]
        if index + known <= self.last_index:
            self.truncate(index + known)
        for entry in entries:
            self.push(entry)
        self.changes.extend(changes)

    def truncate(self, uint64_t index):
        """Remove the entries from `index` on."""
        cdef uint64_t last = index - 1
        assert index > self.committed, f"L2: entry {index} is committed ({self.committed})"
        while self.run_starts and <uint64_t> self.run_starts[len(self.run_starts) - 1] > last:
            self.run_starts.pop()
            self.run_terms.pop()
        if not self.run_starts:
            self.run_starts.append(last)
            self.run_terms.append(self.storage.term(last))
        self.last_index = last
        self.last_term = self.run_terms[len(self.run_terms) - 1]
        if index >= self.tail_first:
            del self.tail[index - self.tail_first :]
            self.tail_bytes = sum([len(entry[3]) for entry in self.tail])
        else:
            self.clear_tail(index)
        self.lower_marks(last)
        while self.changes and self.changes[len(self.changes) - 1][0] >= index:
            self.changes.pop()

    def clear_tail(self, uint64_t first):
        """Empty the tail. Its next entry will have index `first`."""
        self.tail.clear()
        self.tail_bytes = 0
        self.tail_first = first

    cpdef lower_marks(self, uint64_t last):
        """Stop counting earlier writes for the entries above `last`, which are replaced (L6)."""
        cdef Mark mark
        self.handed = min(self.handed, last)
        self.persisted = min(self.persisted, last)
        for mark in self.in_flight:
            mark.last = min(mark.last, last)

    def restore(self, snapshot):
        """Restart the log after a snapshot. It counts as persisted once its record is durable."""
        cdef uint64_t index = snapshot.index
        assert index > self.committed, "L4: snapshot at or below the commit index"
        self.lower_marks(self.committed)
        self.snapshot = snapshot
        self.clear_tail(index + 1)
        self.last_term = snapshot.term
        self.run_starts[:] = [index]
        self.run_terms[:] = [self.last_term]
        self.last_index = self.handed = self.committed = self.handed_applying = index
        self.changes.clear()

    # Marks.

    cpdef commit_to(self, uint64_t index):
        """Raise the commit index."""
        assert index <= self.last_index, f"L4: commit {index} above last {self.last_index}"
        self.committed = max(self.committed, index)

    cdef list take_unhanded(self):
        """Hand out the entries for the next Ready."""
        cdef list entries = self.tail[self.handed + 1 - self.tail_first :]
        self.handed = self.last_index
        return entries

    cpdef take_appliable(self):
        """Hand out the Span of entries that have become ready to apply, or return None."""
        cdef uint64_t last = min(self.committed, self.persisted)
        if last <= self.handed_applying:
            return None
        span = new_tuple(Span, (self.handed_applying + 1, last, self.term(last)))
        self.handed_applying = last
        return span

    cdef Mark persisted_to(self, uint64_t number):
        """Record that all Readies up to `number` are durable. Return the last mark, or None."""
        cdef Mark mark = None
        while self.in_flight and (<Mark> self.in_flight[0]).number <= number:
            mark = self.in_flight.pop(0)
        if mark is not None and mark.last > self.persisted:
            assert mark.last <= self.handed, "L3: more durable than was handed out"
            self.persisted = mark.last
            if self.snapshot is not None and mark.last >= <uint64_t> self.snapshot.index:
                self.snapshot = None
        return mark

    cdef int trim(self, uint64_t keep_after, size_t tail_bytes_max) except -1:
        """Drop durable entries from the tail up to `keep_after`, and further if it is too large."""
        cdef Py_ssize_t count, n = 0
        cdef Py_ssize_t durable = <Py_ssize_t> (self.persisted + 1) - <Py_ssize_t> self.tail_first
        count = min(durable, <Py_ssize_t> (keep_after + 1) - <Py_ssize_t> self.tail_first)
        while n < count or (n < durable and self.tail_bytes > tail_bytes_max):
            self.tail_bytes -= <size_t> len(self.tail[n][3])
            n += 1
        if n:
            del self.tail[:n]
            self.tail_first += n
        if self.snapshot is None:
            assert self.tail_first <= self.persisted + 1, "L3: dropped an entry that is not durable"
        return 0
