"""Follows the WAL of a running etcd member, without modifying it.

etcd_files/wal describes the records.

Invariants:
  1. An entry is returned only once the WAL records its commit. Until then a new leader may replace
     it. etcd writes that record only with a later entry, so an idle WAL ends with waiting entries.
  2. Entries are returned in order, once each, and without gaps.
  3. They are durable by then. A sole etcd 3.5 writes an entry and its commit before it fsyncs both.
"""

import os
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.files.safe_paths import closing_fd
from kvnode.base.limits import KIB
from kvnode.base.wire.protobuf_wire import NamedFields
from kvnode.etcd_files import wal
from kvnode.etcd_files.wal import Cursor, EtcdEntry, Segment

READ_BYTES = 512 * KIB


class LogGapError(CallerError):
    """etcd has purged the next entry, or has received a snapshot in its place."""

    def __init__(self, index: int) -> None:
        super().__init__(f"etcd's WAL no longer has entry {index}")


def read_owner(folder: Path) -> tuple[int, int]:
    """Returns the IDs of a WAL's cluster and member. Errors: CorruptionError, OSError."""
    newest = wal.list_segments(folder)[-1]
    for kind, fields, _ in wal.read_records(newest.path, Cursor(), last=True):
        if kind == wal.RECORD_METADATA:
            return fields.integer("cluster_id"), fields.integer("node_id")
    raise CorruptionError("the WAL does not name its cluster", str(folder))


class WalTail:
    """Reads the entries after the index `after`. Errors: LogGapError, CorruptionError, OSError."""

    def __init__(self, folder: Path, after: int) -> None:
        self.index = after
        """The last entry that was returned."""
        self.waiting: deque[EtcdEntry] = deque()
        """The entries after it that have been read."""
        self.at_end = False
        """Whether the last `read` has reached the end of the WAL."""
        self._folder = folder
        self._commit = after
        self._segment = wal.segments_after(folder, after)[0]
        self._cursor = Cursor()

    def read(self, is_stopped: bool = False) -> Iterator[EtcdEntry]:
        """Reads on for about READ_BYTES, and yields the entries that are now committed.

        Unless etcd `is_stopped`, an unreadable last record is taken for one that it still writes.
        """
        try:
            # etcd completes a segment before it creates the next one, so look for that first.
            following = self._maybe_next_segment()
            is_exhausted = self._read_records(not following, is_stopped)
            if self._commit > self.index and not following:
                with closing_fd(os.open(self._segment.path, os.O_RDONLY)) as fd:
                    os.fdatasync(fd)
        except FileNotFoundError:
            raise LogGapError(self.index + 1) from None
        self.at_end = is_exhausted and not following
        if is_exhausted and following:
            self._segment = following
            self._cursor = Cursor(crc=self._cursor.crc)
        while self.index < self._commit:
            self.index += 1
            yield self.waiting.popleft()

    def _maybe_next_segment(self) -> Segment | None:
        segments = wal.list_segments(self._folder)
        return next((later for later in segments if later.number > self._segment.number), None)

    def _read_records(self, is_last: bool, is_stopped: bool) -> bool:
        """Returns whether the segment has no more records."""
        until = self._cursor.offset + READ_BYTES
        try:
            for kind, fields, cursor in wal.read_records(self._segment.path, self._cursor, is_last):
                self._on_record(kind, fields)
                self._cursor = cursor
                if cursor.offset >= until:
                    return False
        except CorruptionError:
            if is_stopped or not is_last:
                raise
        return True

    def _on_record(self, kind: int, fields: NamedFields) -> None:
        if kind == wal.RECORD_ENTRY:
            entry = EtcdEntry.of(fields)
            self._require(entry.position - 1)
            # etcd never truncates its files. If 7, 8 and 9 are followed by another 8, a new leader
            # has replaced 8 and 9.
            while self.waiting and self.waiting[-1].position >= entry.position:
                self.waiting.pop()
            if entry.position > self.index:
                self.waiting.append(entry)
            self._require(self._commit)
        elif kind == wal.RECORD_STATE:
            self._require(fields.integer("commit"))
            self._commit = max(self._commit, fields.integer("commit"))
        elif kind == wal.RECORD_SNAPSHOT and (index := fields.integer("index")) > self._commit:
            # A leader's snapshot can replace waiting entries without rewriting them. The next
            # commit index would then cover entries that were never committed. As in Raft, they are
            # the leader's only if the one at the snapshot's index has the snapshot's term.
            self._require(index)
            if self.waiting[index - self.index - 1].term != fields.integer("term"):
                raise LogGapError(index)

    def _require(self, index: int) -> None:
        """Raises LogGapError unless all entries up to `index` have been read."""
        last = self.index + len(self.waiting)
        if index > last:
            raise LogGapError(last + 1)
