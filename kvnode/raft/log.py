"""Raft's view of the log: the entries in storage, plus an in-memory tail.

The storage (`LogStorage` in `config`) is only read here. New entries are returned to the caller in
a `Ready`, up to the index `handed`. They are unstable until the caller reports that they are
durable, which advances `persisted`. The tail holds them until then. A leader keeps them longer for
its followers, up to `tail_bytes_max`. Terms are kept in memory, run-length encoded, so the hot path
needs no storage.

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
 L6 A persisted Ready counts only for entries that were not replaced after it was returned (the ABA
    race of overlapping writes). Truncation therefore lowers the pending writes.

The storage decides when to compact. Reading below its `first_index` raises LogCompactedError.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.base.limits import MIB
from kvnode.base.tuples import new_tuple
from kvnode.raft.config import LogStorage
from kvnode.raft.configuration import ConfigurationChange, decode_change, encode_change
from kvnode.raft.errors import LogCompactedError, LogLostError
from kvnode.raft.types import ENTRY_CONFIGURATION, CommittedSpan, Entry, Snapshot, data_bytes


@dataclass(eq=False, repr=False)
class PendingWrite:
    """A Ready that is being written, with the state that it will make durable."""

    number: int
    last: Index
    term: Term
    vote: MemberID
    commit: Index


def _changes_in(entries: Sequence[Entry]) -> list[tuple[Index, ConfigurationChange]]:
    return [
        (entry.index, decode_change(entry.data))
        for entry in entries
        if entry.type == ENTRY_CONFIGURATION
    ]


class RaftLog:
    """The entries and their terms, and how far they are persisted, committed and returned."""

    def __init__(
        self,
        storage: LogStorage,
        snapshot_index: Index,
        snapshot_term: Term,
        committed: Index,
        applied: Index,
    ) -> None:
        last = max(storage.last_index, snapshot_index)
        if max(committed, applied) > last:
            raise LogLostError(
                f"the Raft log ends at {last}, but {max(committed, applied)} was committed: the"
                " data directory is stale or corrupt; remove the member and add it again"
            )
        self.storage = storage
        self.last_index = last
        self.handed = last  # the entries up to here were returned in a Ready, to be written
        self.persisted = last
        self.last_term = snapshot_term if last == snapshot_index else storage.term(last)
        self._run_starts = [last]  # a run is a series of entries of one term
        self._run_terms = [self.last_term]
        self.tail: list[Entry] = []
        self.tail_first = last + 1
        self.tail_bytes = 0
        self.committed = committed
        self.handed_applying = applied  # the entries up to here were returned to be applied
        self.in_flight: list[PendingWrite] = []
        self.snapshot: Snapshot | None = None  # accepted, but its record is not durable yet
        self.changes: deque[tuple[Index, ConfigurationChange]] = deque()  # above `committed`
        scanned = committed
        while scanned < last:
            entries = storage.entries(Index(scanned + 1), Index(last + 1), MIB)
            self.changes += _changes_in(entries)
            scanned = entries[-1].index

    # Reading.

    def term(self, index: int) -> Term:
        """Return the term of the entry at `index` <= last, or raise LogCompactedError."""
        if index >= self._run_starts[-1]:
            assert index <= self.last_index, f"L1: no entry {index} yet"
            return self.last_term
        if index >= self._run_starts[0]:
            return self._run_terms[bisect_right(self._run_starts, index) - 1]
        return self.storage.term(Index(index))

    def matches(self, index: int, term: Term) -> bool:
        """Return whether the log has an entry with this index and term."""
        try:
            return index <= self.last_index and self.term(index) == term
        except LogCompactedError:
            return False

    def is_up_to_date(self, index: Index, term: Term) -> bool:
        """Return whether a candidate with this last entry is at least as up to date as this log."""
        return term > self.last_term or (term == self.last_term and index >= self.last_index)

    def entries(self, lo: int, max_bytes: int) -> Sequence[Entry]:
        """Return the entries from `lo` on, up to `max_bytes`, but at least one if there is any."""
        if lo < self.tail_first:
            return self.storage.entries(Index(lo), Index(self.tail_first), max_bytes)
        begin = end = lo - self.tail_first
        if max_bytes >= self.tail_bytes:
            return self.tail[begin:]
        size = 0
        while end < len(self.tail):
            size += len(self.tail[end].data)
            if size > max_bytes and end > begin:
                break
            end += 1
        return self.tail[begin:end]

    def last_not_above(self, index: Index, term: Term) -> tuple[Index, Term]:
        """Return (index, term) of the last entry that exceeds neither `index` nor `term`.

        This is the last position at which the two logs can match. If the search reaches compacted
        entries, it stops there and returns term 0.
        """
        index = min(index, self.last_index)
        try:
            while index > 0:
                own_term = self.term(index)
                if own_term <= term:
                    return index, own_term
                if index >= self._run_starts[0]:
                    index = self._run_starts[bisect_right(self._run_starts, index) - 1]
                index = Index(index - 1)
        except LogCompactedError:
            return index, Term(0)
        return Index(0), Term(0)

    # Writing.

    def append_own(self, term: Term, kind: int, data: bytes) -> Index:
        """Append a new entry on the leader and return its index."""
        self._push(new_tuple(Entry, (self.last_index + 1, term, kind, data)))
        return self.last_index

    def append_change(self, term: Term, change: ConfigurationChange) -> Index:
        """Append a configuration change on the leader and return its index."""
        index = self.append_own(term, ENTRY_CONFIGURATION, encode_change(change))
        self.changes.append((index, change))
        return index

    def _push(self, entry: Entry) -> None:
        index, term, _, data = entry
        assert index == self.last_index + 1, "L1: gap"
        if term != self.last_term:
            assert term > self.last_term, "L1: terms never decrease"
            self._forget_compacted_runs()
            self._run_starts.append(index)
            self._run_terms.append(term)
            self.last_term = term
        self.tail.append(entry)
        self.tail_bytes += len(data)
        self.last_index = index

    def _forget_compacted_runs(self) -> None:
        """Keep only the runs from the one that has the last compacted entry."""
        count = bisect_right(self._run_starts, self.storage.first_index - 1) - 1
        if count > 0:
            del self._run_starts[:count]
            del self._run_terms[:count]

    def append_from(self, entries: Sequence[Entry]) -> None:
        """Append the leader's entries on a follower. The preceding entry must already match.

        Existing entries are skipped, and the first conflict truncates the log. An unreadable
        configuration change raises DecodeError and leaves the log unchanged.
        """
        known = 0
        while self.matches(entries[known].index, entries[known].term):
            known += 1
            if known == len(entries):
                return
        entries = entries[known:]
        changes = _changes_in(entries)
        if entries[0].index <= self.last_index:
            self._truncate(entries[0].index)
        for entry in entries:
            self._push(entry)
        self.changes += changes

    def _truncate(self, index: Index) -> None:
        """Remove the entries from `index` on."""
        assert index > self.committed, f"L2: entry {index} is committed ({self.committed})"
        last = Index(index - 1)
        while self._run_starts and self._run_starts[-1] > last:
            self._run_starts.pop()
            self._run_terms.pop()
        if not self._run_starts:
            self._run_starts.append(last)
            self._run_terms.append(self.storage.term(last))
        self.last_index = last
        self.last_term = self._run_terms[-1]
        self.tail_first = min(self.tail_first, index)
        del self.tail[index - self.tail_first :]
        self.tail_bytes = data_bytes(self.tail)
        self.lower_pending_writes(last)
        while self.changes and self.changes[-1][0] >= index:
            self.changes.pop()

    def lower_pending_writes(self, last: Index) -> None:
        """Stop counting earlier writes for the entries above `last`, which are replaced (L6).

        For example, entries 5 to 7 are being fsynced when a new leader replaces 6 and 7. The end of
        that fsync makes only 5 durable, because the disk still has the old 6 and 7.
        """
        self.handed = min(self.handed, last)
        self.persisted = min(self.persisted, last)
        for write in self.in_flight:
            write.last = min(write.last, last)

    def restore(self, snapshot: Snapshot) -> None:
        """Restart the log after a snapshot. It counts as persisted once its record is durable."""
        index = snapshot.index
        assert index > self.committed, "L4: snapshot at or below the commit index"
        self.lower_pending_writes(self.committed)
        self.snapshot = snapshot
        self.tail = []
        self.tail_first = index + 1
        self.tail_bytes = 0
        self.last_term = snapshot.term
        self._run_starts = [index]
        self._run_terms = [snapshot.term]
        self.last_index = self.handed = self.committed = self.handed_applying = index
        self.changes.clear()

    # Pending writes.

    def commit_to(self, index: Index) -> None:
        """Raise the commit index."""
        assert index <= self.last_index, f"L4: commit {index} above last {self.last_index}"
        if index > self.committed:
            self.committed = index

    def take_unhanded(self) -> list[Entry]:
        """Hand out the entries for the next Ready."""
        entries = self.tail[self.handed + 1 - self.tail_first :]
        self.handed = self.last_index
        return entries

    def take_appliable(self) -> CommittedSpan | None:
        """Hand out the entries that have become ready to apply, if there are any."""
        first = self.handed_applying + 1
        last = min(self.committed, self.persisted)
        if last < first:
            return None
        self.handed_applying = last
        return new_tuple(CommittedSpan, (first, last, self.term(last)))

    def persisted_to(self, number: int) -> PendingWrite | None:
        """Record that all Readies up to `number` are durable. Return the last of them."""
        write = None
        while self.in_flight and self.in_flight[0].number <= number:
            write = self.in_flight.pop(0)
        if write is not None and write.last > self.persisted:
            assert write.last <= self.handed, "L3: more durable than was handed out"
            self.persisted = write.last
            if self.snapshot is not None and write.last >= self.snapshot.index:
                self.snapshot = None
        return write

    def trim(self, keep_after: int, tail_bytes_max: int) -> None:
        """Drop durable entries from the tail up to `keep_after`, and further if it is too large."""
        count = 0
        for index, _, _, data in self.tail:
            is_kept = index > keep_after and self.tail_bytes <= tail_bytes_max
            if is_kept or index > self.persisted:
                break
            self.tail_bytes -= len(data)
            count += 1
        if count:
            del self.tail[:count]
            self.tail_first += count
        if self.snapshot is None:
            assert self.tail_first <= self.persisted + 1, "L3: dropped an entry that is not durable"

    def check(self) -> None:
        """Assert that the tail matches its counters. For tests."""
        assert self.tail_first + len(self.tail) == self.last_index + 1
        assert self.tail_bytes == data_bytes(self.tail)
