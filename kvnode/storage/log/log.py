"""The write-ahead log: group commit, reading, and the rotation and recycling of segments.

The log is used from one thread. The `Disk` provides all I/O, the writer thread and randomness.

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
 3. Each segment starts with a head, which is a copy of the current `LogState`. A segment is removed
    only after the head of the next one is durable.
 4. A new segment gets its name only after the previous one is fully synced (the writer's order).
 5. After the first failure every call raises LogFailedError. Nothing is retried.
 6. A record that is larger than a segment comes first in its segment and extends it.
 7. A call reserves its segments before it encodes a record, so NoSpaceError leaves the log
    unchanged.

Raft's rules are in raft/, and the handling of damage is in recover.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from kvnode._core.log import log_records
from kvnode._core.log.appender import STATE_BYTES, LogEnd
from kvnode._core.log.log_records import (
    HEADER_BYTES,
    Encoder,
    EntryTable,
    read_entries,
    record_bytes,
)
from kvnode.base.errors import ConfigError
from kvnode.base.limits import SEGMENT_BYTES_DEFAULT
from kvnode.storage.log.disk import Disk, LogFailedError, NoSpaceError, Writer
from kvnode.storage.log.recover import Scan, close_segments, repair, scan_log, write_mark
from kvnode.storage.log.spares import Spares
from kvnode.storage.log.state import (
    SUFFIX,
    LogState,
    Segment,
    decode_snapshot,
    encode_head,
    encode_snapshot,
)

if TYPE_CHECKING:
    from typing_extensions import Buffer

SEGMENT_BYTES_MIN = 4096
SMALL_WRITE_BYTES = 16384   # up to this average, zero-filled segments are worth their cost


class Log(LogEnd):
    """A member's log. Use `create` or `open` to get one."""

    segments: list[Segment]
    writer: Writer
    spares: Spares

    def __init__(self, disk: Disk, path: str, scan: Scan, segment_bytes: int, spares: int) -> None:
        self._disk = disk
        self._path = path
        self._folder = disk.open_dir(path)
        pool = Spares(disk, path, segment_bytes, spares)
        writer = disk.writer()
        super().__init__(scan.table, scan.segments, writer, pool, segment_bytes, scan.head_end)
        self.encoder.begin(scan.segments[-1].seed, scan.crc, scan.end, scan.end)
        state = self._state = scan.state
        self.term_saved, self.vote_saved, self.commit_saved = state.term, state.vote, state.commit
        self.spares.maintain()

    @staticmethod
    def exists(disk: Disk, path: str) -> bool:
        """Return whether `path` holds a log. Never `create` over one, even if it is damaged."""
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
        """Create a log that starts after `state.snapshot_index`. It is durable on return.

        After a crash the log is either complete or absent. Blocking: fills the first segment.
        """
        _check_size(segment_bytes)
        disk.mkdir(path)
        assert not cls.exists(disk, path), "a log already exists here"
        segment = Segment.in_folder(path, 1, state.snapshot_index + 1, disk.random_u32())
        temporary = f"{path}/spare-0.fresh"
        disk.unlink(temporary)
        segment.handle = disk.open(temporary, create=True)
        disk.fill_zeros(segment.handle, segment_bytes)
        encoder = Encoder()
        encoder.begin(segment.seed, 0, 0, 0)
        head = encode_head(segment, state, 0, segment_bytes)
        encoder.record(log_records.SEGMENT_HEAD, segment.first, state.snapshot_term, head)
        end = encoder.offset
        disk.pwrite(segment.handle, 0, memoryview(encoder.take())[:end])
        disk.fdatasync(segment.handle)
        write_mark(disk, segment, encoder.crc, end)
        disk.rename(temporary, segment.path)
        disk.fsync_dir(path)
        table = EntryTable(segment.first, state.snapshot_term, state.snapshot_index)
        scan = Scan([segment], table, state, end=end, crc=encoder.crc, head_end=end)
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
        """Recover the log and remove a torn tail. All of its records are durable on return.

        Raises CorruptionError (see recover.py), or ConfigError for another member's log.
        """
        _check_size(segment_bytes)
        scan = scan_log(disk, path, known_durable_index, write=True)
        try:
            for what, have, want in (
                ("cluster", scan.state.cluster_id, cluster_id),
                ("member", scan.state.member_id, member_id),
            ):
                if want is not None and have != want:
                    raise ConfigError(
                        f"{path} is the log of {what} {have:x}, but this node is {what} {want:x}: "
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
        return self._state._replace(
            term=self.term_saved, vote=self.vote_saved, commit=self.commit_saved
        )

    @property
    def first_index(self) -> int:
        """The index of the first readable entry, or last_index + 1 if there is none."""
        return self.table.first

    def term(self, index: int) -> int | None:
        """Return the term of an entry, of first_index - 1 or of the snapshot; None if unknown."""
        if index == self._state.snapshot_index:
            return self._state.snapshot_term
        return self.table.term(index)

    # Saving

    def save_configuration(self, configuration: bytes, index: int) -> None:
        """Encode the configuration that results from the entry at `index`."""
        self._record(log_records.CONFIGURATION, index, 0, configuration)
        self._state = self._state._replace(configuration=configuration, configuration_index=index)

    def save_snapshot(
        self, index: int, term: int, configuration: bytes, configuration_index: int, generation: str
    ) -> None:
        """Encode that a snapshot replaces the entries up to `index`.

        Later entries are kept only if the log has an entry with this `index` and `term`.
        Durability: with the next ticket. Don't rename CURRENT before that.
        """
        assert index > self._state.snapshot_index, "the snapshot index must increase"
        kept = self.term(index) == term
        last = max(index, self.table.last) if kept else index
        body = encode_snapshot(last, configuration, configuration_index, generation)
        self._record(log_records.SNAPSHOT, index, term, body)
        self.table.restart(index, term, last)
        if not kept:
            # The snapshot's index becomes durable only with this record's ticket.
            self.lower_durable(index - 1)
        self._state, _ = decode_snapshot(body, index, term, self.state)   # as recovery would
        self.commit_saved = self._state.commit

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when a write has finished or failed."""
        return self.writer.fileno()

    def fail(self) -> None:
        """Raise the writer's error as LogFailedError, now and in every later call."""
        assert self.writer.error is not None
        self.failed = LogFailedError(
            f"the log in {self._path} can't be written ({self.writer.error[1]}); nothing after "
            f"index {self.durable_index} is durable. The node must stop: check the disk and restart"
        )
        raise self.failed

    # Reading and cutting

    def entries(self, lo: int, hi: int, bytes_max: int) -> list[tuple[int, int, int, bytes]]:
        """Return entries lo..hi-1, up to `bytes_max` of data but at least one.

        The range must be within the log. Raises CorruptionError.
        Blocking: reads from the page cache, or from the disk for old entries.
        """
        self.check()
        assert self.table.first <= lo < hi <= self.table.last + 1, (lo, hi)
        self.submit()
        out: list[tuple[int, int, int, bytes]] = []
        while lo < hi:
            span = self.table.span(lo, hi, bytes_max)
            assert span is not None
            number, offset, size, end = span
            segment = self.segments[number - self.segments[0].number]
            data = self._read(segment, offset, size)
            got = read_entries(data, offset, segment.seed, self.table, lo, end, segment.path)
            out += got
            bytes_max -= sum(len(e[3]) for e in got)
            lo = end
            if lo < hi:
                located = self.table.locate(lo)
                assert located is not None
                if located[2] > bytes_max:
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
        waiting = [f for f in self.in_flight if f.segment is segment]
        written = waiting[0].offset if waiting else offset + size
        parts: list[Buffer] = []
        if offset < written:
            parts.append(self._disk.read(segment.handle, offset, min(size, written - offset)))
        for f in waiting:
            lo = max(offset, f.offset)
            hi = min(offset + size, f.offset + len(f.chunk) - HEADER_BYTES)
            if lo < hi:
                parts.append(memoryview(f.chunk)[lo - f.offset : hi - f.offset])
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def cut(self, index: int) -> int:
        """Remove the segments that hold only entries below `index`, and return their number.

        The entry at `index` stays, so that its term is known after a restart. `index` must not be
        above the last flush. Blocking: never, because files are removed in the background.
        """
        self.check()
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
        return segment.head_ticket is not None and segment.head_ticket <= self.done

    def room_bytes(self) -> int:
        """Return about how much can be appended without more disk space."""
        rest = max(0, self.segment_bytes - self.encoder.offset)
        return rest + self.spares.expected() * self.segment_bytes

    def try_reserve(self, size: int) -> bool:
        """Reserve space for a record of `size` bytes and some state. Return whether it worked."""
        try:
            self.reserve([size, STATE_BYTES])
        except NoSpaceError:
            return False
        return True

    def close(self) -> None:
        """Write the remaining records, sync the closing mark, and close all files.

        After a failure it only closes the files. Blocking: waits for the writer and all jobs.
        """
        if self.closed:
            return
        try:
            if self.failed is None:
                self.submit()
                self.writer.close()
                self.collect()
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
        self.check()
        if self.reserve([len(body)]):
            self.rotate()
        self.encoder.record(kind, index, term, body)

    def reserve(self, lengths: list[int]) -> bool:
        """Reserve the new segments that these records need (invariant 7). Return False if none."""
        offset, fresh = self.encoder.offset, self.encoder.offset == self.head_end
        total = sum(lengths) + len(lengths) * (HEADER_BYTES + 7)
        if offset + total + HEADER_BYTES <= self.segment_bytes:
            return False
        head = record_bytes(len(encode_head(self.segments[-1], self.state, 0, 0)))
        sizes: list[int] = []
        if fresh and offset + record_bytes(lengths[0]) + HEADER_BYTES > self.segment_bytes:
            self.spares.extend(self.segments[-1].handle, offset + record_bytes(lengths[0]))
        for n in lengths:
            if not fresh and offset + record_bytes(n) + HEADER_BYTES > self.segment_bytes:
                sizes.append(head)
                offset = head
            offset += record_bytes(n)
            fresh = False
            if sizes:
                sizes[-1] = offset + HEADER_BYTES
        if sizes:
            self.spares.reserve(sizes)
        return bool(sizes)

    def rotate(self) -> None:
        """Finish the open segment, and start the next one with a head record."""
        self.submit()
        encoder = self.encoder
        writes = self.ticket - (self.segments[-1].head_ticket or 0) + 1
        self.spares.fills_zeros = encoder.offset <= writes * SMALL_WRITE_BYTES
        number, first = self.segments[-1].number + 1, self.table.last + 1
        segment = Segment.in_folder(self._path, number, first, self._disk.random_u32())
        spare, segment.handle = self.spares.ready.popleft()
        segment.head_ticket = None
        self.ticket = self.writer.rename(spare, segment.path, self._folder)
        head = encode_head(segment, self.state, encoder.offset, self.segment_bytes)
        encoder.begin(segment.seed, encoder.crc, 0, 0)
        encoder.record(log_records.SEGMENT_HEAD, first, self.table.term(first - 1) or 0, head)
        self.head_end = encoder.offset
        self.segments.append(segment)
        self.spares.maintain()


def _check_size(segment_bytes: int) -> None:
    if segment_bytes < SEGMENT_BYTES_MIN or segment_bytes % 8:
        rule = f"at least {SEGMENT_BYTES_MIN} and a multiple of 8"
        raise ConfigError(f"a log segment can't have {segment_bytes} bytes: it must be {rule}")
