"""WAL recovery: replays the segments, and distinguishes a torn tail from corruption.

Nothing in a torn tail was acknowledged, so it may be dropped. A corrupt record that was once
fsynced looks the same, but dropping it could lose a committed entry. So recovery looks for proof of
an fsync. Each header has a *durable offset*: how far its segment was fsynced when the record was
encoded. The records of the last fsync have no later record to prove it, so a sync mark follows
them. A copy of it is in a later block than the records, so one corrupt block can't destroy both.

`scan_log` only reads, and `repair` then prepares the WAL for writing. `known_durable_index` is the
highest index that is known to have been durable here, such as the applied or flushed index.

Let X be the end of the last good record of the last segment.

 1. An invalid record in any earlier segment is corruption, because a segment is fully fsynced
    before the next one gets its name.
 2. If an intact header after X records a durable offset above X, the bytes at X were once fsynced.
    That is corruption. So is a file without a sync mark that is shorter than when it was fsynced.
 3. If the WAL ends below `known_durable_index`, or starts after the data in the database,
    acknowledged entries are missing. That is corruption.
 4. Otherwise nothing shows that the bytes at X were fsynced, so they are a torn tail. Every intact
    header after X, except copies of sync marks, is zeroed and fsynced before anything is appended.

One of three things proves that an acknowledged record was fsynced: a later record that was encoded
after the fsync, the sync mark or its copy, or `known_durable_index`. The sync mark and its copy are
written before the acknowledgement. They survive a crash of the process, and the next fsync or a
clean stop makes the copy durable.

One kind of loss is mistaken for a torn tail. It needs a disk that loses the last records after
fsyncing them, before a flush covers them. The copy of the sync mark must be lost too, through a
power cut or a second corrupt block. So `repair` warns whenever the WAL ends without a sync mark.
"""

import itertools
import logging
from dataclasses import dataclass

from kvnode._core.wal import wal_records
from kvnode._core.wal.wal_records import BLOCK_BYTES, CLOSED, HEADER_BYTES, EntryTable, Scanner
from kvnode.base.errors import CorruptionError, DecodeError, DiskError
from kvnode.storage.wal.disk import Disk, open_existing
from kvnode.storage.wal.state import (
    NOT_OPEN,
    SUFFIX,
    LogState,
    Segment,
    SegmentHead,
    decode_head,
    decode_snapshot,
    parse_name,
)

log = logging.getLogger("storage")

BAD_HEAD = "the segment's head is corrupt"


@dataclass(slots=True)
class LogScan:
    """The result of reading a WAL. All offsets are in the last segment."""

    segments: list[Segment]
    table: EntryTable
    state: LogState
    end: int = 0  # the end of the last good record
    crc: int = 0  # that record's header CRC
    head_end: int = 0
    durable_offset: int = 0  # the bytes below it are proven to be fsynced
    unproven: bytes = b""  # the checked bytes from there to `end`
    reason: int = CLOSED  # why the scan ended
    zero_end: int = 0  # the end of the last intact header after `end`
    has_mark_copy: bool = False  # whether the sync mark at `end`, if there is one, has its copy
    headless: Segment | None = None  # a final segment whose preamble was never fsynced
    records: int = 0
    bytes: int = 0

    @property
    def torn(self) -> bool:
        """Whether `repair` will remove intact headers or a headless segment."""
        return self.headless is not None or (self.reason != CLOSED and self.zero_end > self.end)

    def close(self, disk: Disk) -> None:
        """Close all segments, including a headless one."""
        close_segments(disk, self.segments)
        if self.headless is not None:
            close_segments(disk, [self.headless])


def _corrupt(problem: str, path: str, offset: int = 0) -> CorruptionError:
    return CorruptionError(f"{problem}; {wal_records.ADVICE}", path, offset)


def list_segments(disk: Disk, folder: str) -> list[Segment]:
    """Return the segments in order without opening them. Raises CorruptionError for a gap."""
    segments = []
    for name in disk.listdir(folder):
        if segment := parse_name(folder, name):
            segments.append(segment)
        elif name.endswith(SUFFIX):
            advice = "move the file away if it is yours, or restore its original name"
            raise CorruptionError(f"not the name of a WAL segment; {advice}", f"{folder}/{name}")
    segments.sort(key=lambda segment: segment.number)
    for earlier, later in itertools.pairwise(segments):
        if later.number != earlier.number + 1:
            problem = f"the segments between {earlier.number} and {later.number} are missing"
            raise _corrupt(problem, later.path)
    return segments


def index_before_log(disk: Disk, folder: str) -> int:
    """Return the index after which the WAL begins, for callers that have no database to ask."""
    return next((segment.first - 1 for segment in list_segments(disk, folder)), 0)


def log_owner(disk: Disk, folder: str) -> tuple[int, int]:
    """Return the (cluster id, member id) in the first preamble. Raises CorruptionError."""
    first = list_segments(disk, folder)[0]
    first.handle = disk.open(first.path, write=False)
    try:
        head = _read_head(disk, first)
    finally:
        close_segments(disk, [first])
    if head is None:
        raise _corrupt(BAD_HEAD, first.path)
    return head.state.cluster_id, head.state.member_id


def scan_log(disk: Disk, folder: str, known_durable_index: int = 0, write: bool = False) -> LogScan:
    """Read and check the whole WAL. The caller must close the returned segments.

    With `write`, they are opened for writing. Raises CorruptionError with the file and offset.
    """
    segments = list_segments(disk, folder)
    if not segments:
        raise _corrupt("no WAL segment was found", folder)
    try:
        for segment in segments:
            segment.handle = open_existing(disk, segment.path, write)
        return _scan_open(disk, segments, known_durable_index)
    except BaseException:
        close_segments(disk, segments)
        raise


def close_segments(disk: Disk, segments: list[Segment]) -> None:
    for segment in segments:
        if segment.handle != NOT_OPEN:
            disk.close(segment.handle)
            segment.handle = NOT_OPEN


def read_segment(disk: Disk, segment: Segment) -> memoryview:
    """Return the whole content of an open segment. Raises DiskError."""
    try:
        return memoryview(disk.read(segment.handle, 0, disk.size(segment.handle)))
    except OSError as error:
        raise DiskError(
            f"{segment.path} can't be read ({error.strerror}): check the disk. If a write has "
            "failed before, mount the file system again or reboot"
        ) from error


def _scan_open(disk: Disk, segments: list[Segment], known: int) -> LogScan:
    heads = [_read_head(disk, segment) for segment in segments]
    headless = None
    if heads[-1] is None:  # harmless after a crash between its rename and its first fsync
        headless = segments[-1]
        _check_never_synced(headless, read_segment(disk, headless), 0, BAD_HEAD)
        if len(segments) == 1:
            raise _corrupt("the only segment has no readable head", headless.path)
        segments, heads = segments[:-1], heads[:-1]
        known = max(known, headless.first - 1)
    for segment, head in zip(segments, heads, strict=True):
        if head is None:
            raise _corrupt(BAD_HEAD, segment.path)
        in_name = (segment.number, segment.salt, segment.first)
        if (head.number, head.salt, head.next_index) != in_name:
            raise _corrupt("the file's name does not match its head", segment.path)
    scan = _replay(disk, segments, [head for head in heads if head is not None])
    scan.headless = headless
    _check_known(scan, known)
    return scan


def _read_head(disk: Disk, segment: Segment) -> SegmentHead | None:
    header = wal_records.decode_header(disk.read(segment.handle, 0, HEADER_BYTES), 0, segment.seed)
    if header is None:
        return None
    if header.kind != wal_records.SEGMENT_HEAD or header.length > disk.size(segment.handle):
        return None
    data = disk.read(segment.handle, 0, wal_records.record_bytes(header.length))
    scanner = Scanner(data, segment.seed, prev_crc=None, table=EntryTable(), segment=segment.number)
    if scanner.next() != wal_records.SEGMENT_HEAD:
        return None
    try:
        return decode_head(
            scanner.record_data(), scanner.record_index, scanner.record_term, scanner.record_prev
        )
    except DecodeError as error:
        raise CorruptionError(str(error), segment.path) from error


def _check_never_synced(segment: Segment, data: memoryview, offset: int, problem: str) -> int:
    """Check rule 2 for the bytes at `offset`. Return the end of the last intact header."""
    proof, durable, end = wal_records.find_proof(data, offset, segment.seed)
    if proof >= 0:
        problem += f", though the record at {proof} shows that {durable} bytes were fsynced"
        raise _corrupt(problem, segment.path, offset)
    return end


def _replay(disk: Disk, segments: list[Segment], heads: list[SegmentHead]) -> LogScan:
    first = heads[0]
    table = EntryTable(first.next_index, first.last_term, first.state.snapshot_index)
    scan = LogScan(segments, table, first.state)
    for segment, head, following in zip(segments, heads, [*heads[1:], None], strict=True):
        data = read_segment(disk, segment)
        if head.state != scan.state or head.next_index != table.last + 1:
            raise _corrupt("the segment's head differs from the WAL before it", segment.path)
        crc = None if head is first else scan.crc
        _replay_segment(scan, segment, data, crc)
        problem = wal_records.REASONS[scan.reason]
        if following is None:
            if scan.reason != CLOSED and scan.reason not in wal_records.TORN_REASONS:
                raise _corrupt(problem, segment.path, scan.end)
            if scan.reason != CLOSED and scan.durable_offset and len(data) < head.segment_bytes:
                raise _corrupt("the segment's file was truncated", segment.path, len(data))
            scan.unproven = data[scan.durable_offset : scan.end].tobytes()
            scan.zero_end = _check_never_synced(segment, data, scan.end, problem)
            copy = data[wal_records.mark_copy_offset(scan.end) :][:HEADER_BYTES]
            scan.has_mark_copy = copy == data[scan.end :][:HEADER_BYTES]
        elif (scan.end, scan.crc) != (following.previous_end, following.previous_crc):  # rule 1
            problem += ", though the next segment proves that records were fsynced here"
            raise _corrupt(problem, segment.path, scan.end)
    return scan


def _replay_segment(
    scan: LogScan, segment: Segment, data: memoryview, previous_crc: int | None
) -> None:
    """Apply the records of one segment to `scan`."""
    state = scan.state
    scanner = Scanner(
        data,
        segment.seed,
        previous_crc,
        scan.table,
        segment.number,
        term=state.term,
        vote=state.vote,
        commit=state.commit,
    )
    while kind := scanner.next():
        body = scanner.record_data()
        index = scanner.record_index
        term = scanner.record_term
        try:
            if kind == wal_records.CONFIGURATION:
                state = state._replace(configuration=body, configuration_index=index)
            elif kind == wal_records.SNAPSHOT:
                state, last = decode_snapshot(body, index, term, state)
                scan.table.restart(index, term, last)
                scanner.on_snapshot(index)
            elif scanner.record_offset == 0:
                scan.head_end = scanner.offset
            else:
                raise DecodeError("a second segment head")
        except DecodeError as error:
            raise CorruptionError(str(error), segment.path, scanner.record_offset) from error
    scan.state = state._replace(term=scanner.term, vote=scanner.vote, commit=scanner.commit)
    scan.records += scanner.records
    scan.bytes += scanner.offset
    scan.end = scanner.offset
    scan.crc = scanner.crc
    scan.durable_offset = scanner.durable_offset
    scan.reason = scanner.reason


def _check_known(scan: LogScan, known: int) -> None:
    """Check rule 3: the WAL must connect to the index that is known to have been durable."""
    if scan.table.last < known:
        problem = f"the WAL ends at index {scan.table.last}, but {known} was known durable"
        problem += ": its tail is missing or corrupt"
        raise _corrupt(problem, scan.segments[-1].path, scan.end)
    stored = max(known, scan.state.snapshot_index)
    if scan.table.first > stored + 1:
        raise CorruptionError(
            f"the WAL begins at index {scan.table.first}, but the store ends at {stored}: the "
            "database is an old copy, or the first WAL segments are missing",
            scan.segments[0].path,
        )


def repair(disk: Disk, folder: str, scan: LogScan) -> None:
    """Remove a torn tail and make all scanned records durable. Call it before appending.

    Records that are not proven durable are rewritten, not just fsynced. After a failed fsync in an
    earlier process, the kernel may hold pages that look clean but never reached the disk. It may
    drop them at any moment, so a second read could return other bytes than the scan has checked.
    """
    if scan.headless is not None:
        close_segments(disk, [scan.headless])
        disk.unlink(scan.headless.path)
    # The previous process may also have crashed between a rename and the folder's fsync.
    disk.fsync_dir(folder)
    active = scan.segments[-1]
    if scan.reason != CLOSED or scan.headless is not None:
        log.warning(
            "the WAL ends without a sync mark, and any incomplete write is discarded. That is "
            "expected after a crash or a power cut. After a clean stop, check the disk",
            extra={"fields": {"path": active.path, "offset": scan.end, "index": scan.table.last}},
        )
    if scan.reason != CLOSED or scan.zero_end > scan.end + HEADER_BYTES:
        if scan.unproven:
            disk.pwrite(active.handle, scan.durable_offset, scan.unproven)
        if scan.zero_end > scan.end:
            disk.pwrite(active.handle, scan.end, bytes(scan.zero_end - scan.end))
        disk.fdatasync(active.handle)
    elif scan.has_mark_copy:
        return
    write_mark(disk, active, scan.crc, scan.end)


def write_mark(disk: Disk, segment: Segment, crc: int, end: int) -> None:
    """Write the sync mark at `end` and its copy. The segment must be fsynced up to there."""
    encoder = wal_records.Encoder()
    encoder.begin(segment.seed, crc, end, durable_offset=end)
    mark = bytes(encoder.take())
    disk.pwrite(segment.handle, end, mark)
    # Write the whole block. The kernel would first read the rest of it, and ext4 may refuse to read
    # a block whose first write has failed.
    offset = wal_records.mark_copy_offset(end)
    size = min(BLOCK_BYTES, disk.size(segment.handle) - offset)
    disk.pwrite(segment.handle, offset, mark.ljust(size, b"\0"))
