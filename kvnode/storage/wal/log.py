"""The write-ahead log (WAL): group commit, reading, and the rotation and recycling of segments.

Records are encoded in memory. `submit` hands them to a thread that writes and fsyncs them together,
and returns their ticket. When a segment is full, the WAL continues in a preallocated one
(spares.py).

The WAL is used from one thread. The `Disk` provides all I/O, the writer thread and randomness.

    log = Log.open(disk, path, known_durable_index=applied)      or Log.create(...)
    log.append(entries); log.save_hard_state(term, vote, commit) these only encode
    ticket = log.submit()                                        starts the write
    ... poll log.fileno() ...
    if log.completed() >= ticket: ...                            now vote or acknowledge
    log.durable_index                                            the last durable entry
    log.cut(index); log.close()

Invariants
 1. Records saved before a submit count as durable only when completed() >= its ticket.
 2. Records are only appended. An entry with an existing index replaces that entry and all later
    ones. Recovery uses the same table, so it gets the same result.
 3. Each segment starts with a preamble, which is a copy of the current `LogState`. A segment is
    removed only after the preamble of the next one is durable.
 4. A new segment gets its name only after the previous one is fully fsynced (the writer's order).
 5. After the first failure every call raises LogFailedError. Nothing is retried.
 6. A record that is larger than a segment comes first in its segment and extends it.
 7. A call reserves its segments before it encodes a record, so NoSpaceError leaves the WAL
    unchanged. The reservation includes the copy of the sync mark, in the block after the records.

Raft's rules are in raft/, and the handling of corruption is in recover.py.
"""

from __future__ import annotations

from collections.abc import Buffer, Iterator, Sequence
from dataclasses import dataclass

from kvnode._core.wal import wal_records
from kvnode._core.wal.wal_records import (
    BLOCK_BYTES,
    HEADER_BYTES,
    EncodedRecords,
    Encoder,
    EntryTable,
    mark_copy_offset,
    read_entries,
    record_bytes,
)
from kvnode.base.errors import ConfigError
from kvnode.base.limits import SEGMENT_BYTES_DEFAULT
from kvnode.storage.wal.disk import Disk, LogFailedError, NoSpaceError
from kvnode.storage.wal.recover import LogScan, close_segments, repair, scan_log, write_mark
from kvnode.storage.wal.spares import Spares
from kvnode.storage.wal.state import (
    SUFFIX,
    LogState,
    Segment,
    decode_snapshot,
    encode_head,
    encode_snapshot,
)

SEGMENT_BYTES_MIN = 4096
SMALL_WRITE_BYTES = 16384  # up to this average, zero-filled segments are worth their cost
STATE_BYTES = 1024  # kept free after an entry for a few records of state
_VOTE_BYTES = 8  # the data of a hard state; its term and commit index are in the header
_OVERHEAD_BYTES = HEADER_BYTES + 7  # of a record, at most: its header and its padding

RawEntry = tuple[int, int, int, bytes]  # index, term, type, data


@dataclass(eq=False, repr=False)
class _SubmittedWrite:
    """A submitted buffer, its position, and the last index that it makes durable."""

    ticket: int
    segment: Segment
    offset: int
    chunk: EncodedRecords
    last: int


class Log:
    """A member's WAL. Use `create` or `open` to get one."""

    def __init__(
        self, disk: Disk, path: str, scan: LogScan, segment_bytes: int, spares: int
    ) -> None:
        self._disk = disk
        self._path = path
        self._folder = disk.open_dir(path)
        self.spares = Spares(disk, path, segment_bytes, spares)
        self.writer = disk.writer()
        self.table = scan.table
        self.segments = scan.segments  # the last one is open
        self.segment_bytes = segment_bytes
        # Records and their sync mark end at or before this offset. The last block is for its copy.
        self._limit = (segment_bytes - HEADER_BYTES) // BLOCK_BYTES * BLOCK_BYTES
        self._head_end = scan.head_end  # the offset after the preamble of the open segment
        self.encoder = Encoder()
        self.encoder.begin(scan.segments[-1].seed, scan.crc, scan.end, durable_offset=scan.end)
        self._in_flight: list[_SubmittedWrite] = []
        self._ticket = 0  # the last one that was submitted
        self._done = 0  # the last ticket that was finished
        self.durable_index = scan.table.last
        state = self._state = scan.state  # `_term`, `_vote` and `_commit` are newer than this
        self._term, self._vote, self._commit = state.term, state.vote, state.commit
        self._failed: LogFailedError | None = None
        self.closed = False
        self.spares.maintain()

    @staticmethod
    def exists(disk: Disk, path: str) -> bool:
        """Return whether `path` holds a WAL. Never `create` over one, even if it is corrupt."""
        try:
            return any(name.endswith(SUFFIX) for name in disk.listdir(path))
        except FileNotFoundError:
            return False

    @classmethod
    def create(
        cls,
        disk: Disk,
        path: str,
        state: LogState,
        *,
        segment_bytes: int = SEGMENT_BYTES_DEFAULT,
        spares: int = 1,
    ) -> Log:
        """Create a WAL that starts after `state.snapshot_index`. It is durable on return.

        After a crash the WAL is either complete or absent. Blocking: fills the first segment.
        """
        segment_bytes = _usable_size(segment_bytes)
        disk.mkdir(path)
        assert not cls.exists(disk, path), "a WAL already exists here"
        segment = Segment.in_folder(
            path, number=1, first=state.snapshot_index + 1, salt=disk.random_u32()
        )
        temporary = f"{path}/spare-0.fresh"
        disk.unlink(temporary)
        segment.handle = disk.open(temporary, create=True)
        disk.fill_zeros(segment.handle, segment_bytes)
        encoder = Encoder()
        encoder.begin(segment.seed, crc=0, offset=0, durable_offset=0)
        head = encode_head(segment, state, previous_end=0, segment_bytes=segment_bytes)
        encoder.record(wal_records.SEGMENT_HEAD, segment.first, state.snapshot_term, head)
        end = encoder.offset
        disk.pwrite(segment.handle, 0, memoryview(encoder.take())[:end])
        disk.fdatasync(segment.handle)
        write_mark(disk, segment, encoder.crc, end)
        disk.rename(temporary, segment.path)
        disk.fsync_dir(path)
        table = EntryTable(segment.first, state.snapshot_term, state.snapshot_index)
        scan = LogScan([segment], table, state, end=end, crc=encoder.crc, head_end=end)
        return cls(disk, path, scan, segment_bytes, spares)

    @classmethod
    def open(
        cls,
        disk: Disk,
        path: str,
        *,
        known_durable_index: int = 0,
        cluster_id: int | None = None,
        member_id: int | None = None,
        segment_bytes: int = SEGMENT_BYTES_DEFAULT,
        spares: int = 1,
    ) -> Log:
        """Recover the WAL and remove a torn tail. All of its records are durable on return.

        Raises CorruptionError (see recover.py), or ConfigError for another member's WAL.
        """
        segment_bytes = _usable_size(segment_bytes)
        scan = scan_log(disk, path, known_durable_index, write=True)
        try:
            for what, have, want in (
                ("cluster", scan.state.cluster_id, cluster_id),
                ("member", scan.state.member_id, member_id),
            ):
                if want is not None and have != want:
                    raise ConfigError(
                        f"{path} is the WAL of {what} {have:x}, but this node is {what} {want:x}: "
                        "give it its own data directory"
                    )
            repair(disk, path, scan)
        except BaseException:
            scan.close(disk)
            raise
        return cls(disk, path, scan, segment_bytes, spares)

    # Current state

    @property
    def state(self) -> LogState:
        """The state as saved so far, whether it is durable or not."""
        return self._state._replace(term=self._term, vote=self._vote, commit=self._commit)

    @property
    def first_index(self) -> int:
        """The index of the first readable entry, or last_index + 1 if there is none."""
        return self.table.first

    @property
    def last_index(self) -> int:
        """The index of the last saved entry, whether it is durable or not."""
        return self.table.last

    def term(self, index: int) -> int | None:
        """Return the term of an entry, of first_index - 1 or of the snapshot; None if unknown."""
        if index == self._state.snapshot_index:
            return self._state.snapshot_term
        return self.table.term(index)

    # Saving

    def append(self, entries: Sequence[RawEntry]) -> None:
        """Encode entries (index, term, type, data) with consecutive indexes.

        The first index must be above the commit index and at most last_index + 1. Existing entries
        from that index on are replaced. After NoSpaceError, no entry has been appended.
        """
        self._require_usable()
        if not entries:
            return
        first, _, _, _ = entries[0]
        listed = list(entries)
        self._reserve([len(data) for _, _, _, data in listed])
        if first <= self.table.last:
            assert first > self._commit, f"entry {first} would replace a committed one"
            self._lower_durable(first - 1)
        encoder = self.encoder
        at = 0
        while True:
            # A segment that has only its preamble takes a record of any size (invariant 6).
            fresh = encoder.offset == self._head_end
            number = self.segments[-1].number
            at = encoder.entries(listed, at, self.table, number, self._limit, fresh)
            if at == len(listed):
                return
            self._rotate()

    def save_hard_state(self, term: int, vote: int, commit: int) -> None:
        """Encode the term, vote and commit index. A vote counts once its ticket is completed."""
        self._require_usable()
        if not self._fits(HEADER_BYTES + _VOTE_BYTES) and self._reserve([_VOTE_BYTES]):
            self._rotate()
        self.encoder.hard_state(term, vote, commit)
        self._term, self._vote, self._commit = term, vote, commit

    def save_configuration(self, configuration: bytes, index: int) -> None:
        """Encode the configuration that results from the entry at `index`."""
        self._record(wal_records.CONFIGURATION, index, 0, configuration)
        self._state = self._state._replace(configuration=configuration, configuration_index=index)

    def save_snapshot(
        self, index: int, term: int, configuration: bytes, configuration_index: int, generation: str
    ) -> None:
        """Encode that a snapshot replaces the entries up to `index`.

        Later entries are kept only if the WAL has an entry with this `index` and `term`.
        Durability: with the next ticket. Don't switch to the snapshot's database before that.
        """
        assert index > self._state.snapshot_index, "the snapshot index must increase"
        kept = self.term(index) == term
        last = max(index, self.table.last) if kept else index
        body = encode_snapshot(last, configuration, configuration_index, generation)
        self._record(wal_records.SNAPSHOT, index, term, body)
        self.table.restart(index, term, last)
        if not kept:
            # The snapshot's index becomes durable only with this record's ticket.
            self._lower_durable(index - 1)
        self._state, _ = decode_snapshot(body, index, term, self.state)  # as recovery would
        self._commit = self._state.commit

    def _lower_durable(self, last: int) -> None:
        """Stop counting earlier writes for the entries above `last`, which are being replaced."""
        self.durable_index = min(self.durable_index, last)
        for written in self._in_flight:
            written.last = min(written.last, last)

    # Writing

    def submit(self, here: bool = False) -> int:
        """Pass the encoded records to the writer. Return a ticket for everything saved so far.

        Blocking: with `here`, the calling thread writes and fsyncs if nothing else is in flight.
        """
        self._require_usable()
        if pending := self.encoder.pending:
            segment = self.segments[-1]
            offset = self.encoder.offset - pending
            chunk = self.encoder.take()
            # The last HEADER_BYTES of the chunk are the sync mark, which is written after the
            # fsync.
            self._ticket = self.writer.submit(segment.handle, offset, chunk, HEADER_BYTES, here)
            if segment.head_ticket is None:
                segment.head_ticket = self._ticket
            self._in_flight.append(
                _SubmittedWrite(self._ticket, segment, offset, chunk, self.table.last)
            )
        return self._ticket

    def completed(self) -> int:
        """Return the highest ticket up to which everything is durable, or raise LogFailedError.

        Blocking: never.
        """
        self._require_usable()
        self._collect()
        if self.spares.jobs:
            self.spares.maintain()
        return self._done

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when a write has finished or failed."""
        return self.writer.fileno()

    def _collect(self) -> None:
        """Advance `durable_index` past the finished writes. Raise and remember a failure."""
        self._done = self.writer.completed()
        while self._in_flight and self._in_flight[0].ticket <= self._done:
            written = self._in_flight.pop(0)
            if written.last > self.durable_index:
                self.durable_index = written.last
            if written.segment is self.segments[-1]:
                self.encoder.on_synced(written.offset + len(written.chunk) - HEADER_BYTES)
        error = self.writer.error
        if error is not None:
            _, reason = error
            self._failed = LogFailedError(
                f"the WAL in {self._path} can't be written ({reason}); nothing after index "
                f"{self.durable_index} is durable. The node must stop: check the disk and restart"
            )
            raise self._failed

    def _require_usable(self) -> None:
        if self._failed is not None:
            raise self._failed
        assert not self.closed, "the WAL is closed"

    # Reading and cutting

    def entries(self, lo: int, hi: int, bytes_max: int) -> list[RawEntry]:
        """Return entries lo..hi-1, up to `bytes_max` of data but at least one.

        The range must be within the WAL. Raises CorruptionError.
        Blocking: reads from the page cache, or from the disk for old entries.
        """
        self._require_usable()
        assert self.table.first <= lo < hi <= self.table.last + 1, (lo, hi)
        self.submit()
        out: list[RawEntry] = []
        while lo < hi:
            span = self.table.span(lo, hi, bytes_max)
            assert span is not None
            number, offset, size, end = span
            segment = self.segments[number - self.segments[0].number]
            data = self._read(segment, offset, size)
            span_entries = read_entries(
                data, offset, segment.seed, self.table, lo, end, segment.path
            )
            out += span_entries
            bytes_max -= sum(len(entry[3]) for entry in span_entries)
            lo = end
            if lo < hi:
                located = self.table.locate(lo)
                assert located is not None
                _, _, next_bytes, _ = located
                if next_bytes > bytes_max:
                    break
        return out

    def sizes(self, bytes_max: int) -> Iterator[tuple[int, int]]:
        """Divide all entries into runs of about `bytes_max`. Yield (first index, bytes) of each."""
        index = self.table.first
        while span := self.table.span(index, self.table.last + 1, bytes_max):
            _, _, size, end = span
            yield index, size
            index = end

    def _read(self, segment: Segment, offset: int, size: int) -> Buffer:
        """Read from a segment. Bytes that are not written yet come from the buffers in flight."""
        waiting = [write for write in self._in_flight if write.segment is segment]
        written = waiting[0].offset if waiting else offset + size
        parts: list[Buffer] = []
        if offset < written:
            parts.append(self._disk.read(segment.handle, offset, min(size, written - offset)))
        for write in waiting:
            lo = max(offset, write.offset)
            hi = min(offset + size, write.offset + len(write.chunk) - HEADER_BYTES)
            if lo < hi:
                parts.append(memoryview(write.chunk)[lo - write.offset : hi - write.offset])
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def cut(self, index: int) -> int:
        """Remove the segments that hold only entries below `index`, and return their number.

        The entry at `index` stays, so that its term is known after a restart. `index` must not be
        above the last flush. Blocking: never, because files are removed in the background.
        """
        self._require_usable()
        assert index <= self.durable_index, "only durable entries may be cut"
        located = self.table.locate(max(index, self.table.first))
        keep = located[0] if located else self.segments[-1].number
        gone: list[Segment] = []
        while self.segments[0].number < keep and self._head_durable(self.segments[1]):
            gone.append(self.segments.pop(0))
        if gone:
            self.table.cut_below(self.table.first_in(self.segments[0].number))
            self.spares.retire(gone)
        return len(gone)

    def _head_durable(self, segment: Segment) -> bool:
        return segment.head_ticket is not None and segment.head_ticket <= self._done

    def room_bytes(self) -> int:
        """Return about how much can be appended without more disk space."""
        rest = max(0, self._limit - self.encoder.offset)
        return rest + self.spares.expected() * self._limit

    def reserve_space(self, size: int) -> bool:
        """Reserve space for a record of `size` bytes and some state. Return whether it worked."""
        self._require_usable()
        if self._fits(size + STATE_BYTES + 2 * _OVERHEAD_BYTES):
            return True
        try:
            self._reserve([size, STATE_BYTES])
        except NoSpaceError:
            return False
        return True

    def close(self) -> None:
        """Write the remaining records, fsync the closing sync mark, and close all files.

        After a failure it only closes the files. Blocking: waits for the writer and all jobs.
        """
        if self.closed:
            return
        try:
            if self._failed is None:
                self.submit()
                self.writer.close()
                self._collect()
                self._disk.fdatasync(self.segments[-1].handle)
        finally:
            self.closed = True
            self.writer.close()
            self.spares.close()
            self._disk.shutdown()
            close_segments(self._disk, self.segments)
            self._disk.close(self._folder)

    # Segments

    def _record(self, kind: int, index: int, term: int, body: bytes) -> None:
        self._require_usable()
        if self._reserve([len(body)]):
            self._rotate()
        self.encoder.record(kind, index, term, body)

    def _fits(self, size: int) -> bool:
        """Return whether `size` bytes of records, plus a sync mark, fit into the open segment."""
        offset = self.encoder.offset
        return offset + size + HEADER_BYTES <= self._limit

    def _reserve(self, lengths: list[int]) -> bool:
        """Reserve the new segments that these records need (invariant 7). Return False if none."""
        if self._fits(sum(lengths) + len(lengths) * _OVERHEAD_BYTES):
            return False
        offset = self.encoder.offset
        fresh = self.encoder.offset == self._head_end
        head = encode_head(self.segments[-1], self.state, previous_end=0, segment_bytes=0)
        head_bytes = record_bytes(len(head))
        sizes: list[int] = []  # the bytes that each new segment will hold
        first_end = _file_bytes(offset + record_bytes(lengths[0]))
        if fresh and first_end > self.segment_bytes:
            self.spares.extend(self.segments[-1].handle, first_end)
        for length in lengths:
            if not fresh and offset + record_bytes(length) + HEADER_BYTES > self._limit:
                sizes.append(head_bytes)
                offset = head_bytes
            offset += record_bytes(length)
            fresh = False
            if sizes:
                sizes[-1] = _file_bytes(offset)
        if sizes:
            self.spares.reserve(sizes)
        return bool(sizes)

    def _rotate(self) -> None:
        """Finish the open segment, and start the next one with its preamble."""
        self.submit()
        encoder = self.encoder
        writes = self._ticket - (self.segments[-1].head_ticket or 0) + 1
        self.spares.on_segment_finished(small_writes=encoder.offset <= writes * SMALL_WRITE_BYTES)
        number = self.segments[-1].number + 1
        first = self.table.last + 1
        segment = Segment.in_folder(self._path, number, first, self._disk.random_u32())
        spare, segment.handle = self.spares.take()
        segment.head_ticket = None
        self._ticket = self.writer.rename(spare, segment.path, self._folder)
        head = encode_head(segment, self.state, encoder.offset, self.segment_bytes)
        encoder.begin(segment.seed, encoder.crc, offset=0, durable_offset=0)
        encoder.record(wal_records.SEGMENT_HEAD, first, self.table.term(first - 1) or 0, head)
        self._head_end = encoder.offset
        self.segments.append(segment)
        self.spares.maintain()


def _file_bytes(end: int) -> int:
    """Return the size of a file that holds records up to `end`, their sync mark and its copy."""
    return mark_copy_offset(end) + HEADER_BYTES


def _usable_size(segment_bytes: int) -> int:
    """Return the size, raised if the copy of a sync mark would not fit. Raises ConfigError."""
    if segment_bytes < SEGMENT_BYTES_MIN or segment_bytes % 8:
        rule = f"at least {SEGMENT_BYTES_MIN} and a multiple of 8"
        raise ConfigError(f"a WAL segment can't have {segment_bytes} bytes: it must be {rule}")
    return max(segment_bytes, _file_bytes(0))
