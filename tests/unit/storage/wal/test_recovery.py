"""Each rule of recover.py on its own, with a WAL that no other rule would refuse or repair."""

import errno
from typing import Any
from unittest.mock import patch

import pytest

from kvnode._core.wal.wal_records import (
    BLOCK_BYTES,
    CLOSED,
    HEADER_BYTES,
    SEGMENT_HEAD,
    Encoder,
    find_proof,
)
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.recover import (
    LogScan,
    index_before_log,
    list_segments,
    log_owner,
    scan_log,
)
from kvnode.storage.wal.state import Segment, encode_head
from tests.support.in_memory.logs import STATE, all_entries, entries, make, reopen, save, sync
from tests.support.in_memory.memory_disk import MemDisk, MemFile

pytestmark = pytest.mark.full

SEGMENT = 4 * BLOCK_BYTES


def scanned(disk: MemDisk) -> LogScan:
    scan = scan_log(disk, "/wal")
    scan.close(disk)
    assert not disk.handles
    return scan


def refusal(disk: MemDisk, reason: str, known: int = 0) -> tuple[str, int]:
    """Returns the path and the offset at which recovery refuses the WAL for this reason."""
    with pytest.raises(CorruptionError, match=reason) as caught:
        reopen(disk, known_durable_index=known)
    assert not disk.handles
    return caught.value.path, caught.value.offset


def zero(disk: MemDisk, segment: Segment, start: int, end: int | None = None) -> None:
    data = disk.names[segment.path].data
    data[start:end] = bytes(len(data[start:end]))


def two_segments(last_is_synced: bool = True) -> tuple[MemDisk, Log]:
    """Returns a disk after a crash, and the WAL before it. Its segments hold 1-11 and 12-15."""
    disk = MemDisk(lazy=True)
    log = make(disk)
    log.append(entries(1, 15))
    assert [segment.first for segment in log.segments] == [1, 12]
    disk.writers[-1].step()
    log.completed()
    log.submit()
    disk.writers[-1].step(sync=last_is_synced)
    return disk.crash(), log


def offset_of(log: Log, index: int) -> int:
    return log.table.locate(index)[1]


# The list of segments


def test_a_folder_without_segments_is_not_an_empty_wal() -> None:
    assert refusal(MemDisk(), "no WAL segment was found") == ("/wal", 0)


def test_segments_are_ordered_by_number_in_any_listing() -> None:
    disk, _ = two_segments()
    with patch.object(disk, "listdir", return_value=disk.listdir("/wal")[::-1]):
        assert [segment.number for segment in list_segments(disk, "/wal")] == [1, 2]


def test_two_segments_with_one_number_are_refused() -> None:
    disk, _ = two_segments()
    disk.names[Segment.in_folder("/wal", number=2, first=13, salt=0).path] = MemFile()
    refusal(disk, "between 2 and 2")


def test_the_wal_must_begin_directly_after_the_database_or_earlier() -> None:
    assert index_before_log(MemDisk(), "/wal") == 0
    disk, log = two_segments()
    del disk.names[log.segments[0].path]
    assert index_before_log(disk, "/wal") == 11
    refusal(disk, "begins at index 12, but the store ends at 10: .* old copy", known=10)
    assert reopen(disk, known_durable_index=11).first_index == 12


def test_the_wal_must_begin_directly_after_its_snapshot() -> None:
    disk = MemDisk()
    log = make(disk)
    log.save_snapshot(10, 1, b"", 0, "g")
    save(log, entries(11, 2, size=3000))
    log.cut(12)
    refusal(disk.crash(), "begins at index 12, but the store ends at 10")


def test_the_wal_must_reach_the_known_index() -> None:
    disk, log = two_segments()
    place = refusal(disk, "ends at index 15, but 16 was known durable: its tail", known=16)
    assert place == (log.segments[1].path, log.encoder.offset)


def test_a_scan_and_the_owner_need_no_write_access() -> None:
    disk = MemDisk()
    make(disk).close()
    with patch.object(disk, "open", wraps=disk.open) as opened:
        assert log_owner(disk, "/wal") == (STATE.cluster_id, STATE.member_id)
        assert scanned(disk).table.last == 0
    assert [call.kwargs["write"] for call in opened.call_args_list] == [False, False]


def test_a_scan_counts_the_records_and_bytes_of_all_segments() -> None:
    scan = scanned(two_segments()[0])
    assert (scan.records, scan.bytes) == (2 + 15, 2 * 152 + 15 * 352)


def test_a_scan_may_be_closed_twice() -> None:
    disk, _ = two_segments()
    scanned(disk).close(disk)


def test_a_segment_that_cannot_be_opened_leaves_no_other_open() -> None:
    disk, _ = two_segments()
    disk.fail("open", errno.EACCES, after=1)
    with pytest.raises(DiskError, match="Permission denied"):
        reopen(disk)
    assert not disk.handles


def test_a_read_error_is_not_reported_as_corruption() -> None:
    disk, _ = two_segments()
    read = disk.read

    def read_only_heads(handle: int, offset: int, size: int) -> bytes:
        if size > BLOCK_BYTES:
            raise OSError(errno.EIO, "Input/output error")
        return read(handle, offset, size)

    with patch.object(disk, "read", read_only_heads), pytest.raises(DiskError) as caught:
        reopen(disk)
    assert caught.type is DiskError and "can't be read (Input/output error)" in str(caught.value)


@pytest.mark.full
def test_a_segment_that_cannot_be_opened_is_a_disk_error() -> None:
    """An immutable segment can't be removed, so it is still there at the next start."""
    disk, _ = two_segments()
    disk.fail("open", errno.EPERM)
    with pytest.raises(DiskError, match=r"\.wal can't be opened .* attributes") as caught:
        reopen(disk)
    assert caught.type is DiskError


# Heads


def with_second_head(version: int = 1, **errors: int) -> MemDisk:
    """Returns a WAL whose second segment is only a head, with `errors` added to its fields."""
    disk = MemDisk()
    log = make(disk)
    save(log, entries(1, 3))
    fields = {"number": 2, "salt": 7, "first": 4, "end": log.encoder.offset, "crc": log.encoder.crc}
    number, salt, first, end, crc = (value + errors.get(name, 0) for name, value in fields.items())
    head = bytearray(encode_head(Segment.in_folder("/wal", number, first, salt), STATE, end, 0))
    head[92] = version
    segment = Segment.in_folder("/wal", 2, first, 7)
    encoder = Encoder()
    encoder.begin(segment.seed, crc, 0, 0)
    encoder.record(SEGMENT_HEAD, first, 1, head)
    disk.names[segment.path] = MemFile(bytearray(encoder.take())[:-HEADER_BYTES])
    return disk.crash()


def test_a_segment_may_consist_of_its_head() -> None:
    log = reopen(with_second_head())
    assert (len(log.segments), log.last_index) == (2, 3)


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ({"number": 1}, "name does not match its head"),
        ({"salt": 1}, "name does not match its head"),
        ({"first": 1}, "differs from the WAL before it"),
        ({"first": -1}, "differs from the WAL before it"),
        ({"end": 8}, "the next segment proves"),
        ({"crc": 1}, "the next segment proves"),
        ({"version": 2}, "has version 2"),
    ],
)
def test_a_head_must_match_its_name_and_the_segment_before_it(
    fault: dict[str, Any], reason: str
) -> None:
    refusal(with_second_head(**fault), reason)


def test_the_next_segment_proves_that_the_last_records_were_fsynced() -> None:
    """The lost record changes nothing, and the marks are lost too. So no other rule applies."""
    disk = MemDisk()
    log = make(disk)
    save(log, entries(1, 10))
    start = log.encoder.offset
    log.save_configuration(b"", 0)
    save(log, entries(11, 1, size=1000))
    disk = disk.crash()
    zero(disk, log.segments[0], start)
    place = refusal(disk, "no record header, though the next segment proves")
    assert place == (log.segments[0].path, start)


@pytest.mark.parametrize("at", [0, HEADER_BYTES + 8])
def test_a_corrupt_head_is_not_a_torn_one(at: int) -> None:
    for number in (0, 1):
        disk, log = two_segments()
        disk.names[log.segments[number].path].data[at] ^= 1
        assert refusal(disk, "head is corrupt") == (log.segments[number].path, 0)


def test_a_mark_in_place_of_the_head_proves_an_fsync() -> None:
    """The disk has written the copy of the mark to the wrong block."""
    disk, log = two_segments()
    file = disk.names[log.segments[1].path]
    file.data = file.data[BLOCK_BYTES:].ljust(len(file.data), b"\0")
    refusal(disk, "head is corrupt, though the record at 0 shows")


def test_the_length_in_a_head_causes_no_read_larger_than_the_file() -> None:
    disk = MemDisk()
    log = Log.create(disk, "/wal", STATE._replace(configuration=bytes(2000)), segment_bytes=SEGMENT)
    disk = disk.crash()
    del disk.names[log.segments[0].path].data[1000:]
    with patch.object(disk, "read", wraps=disk.read) as read:
        refusal(disk, "no readable head")
    assert max(call.args[2] for call in read.call_args_list) <= 1000


def headless() -> tuple[MemDisk, Log]:
    """The first write of the second segment has reached the disk, except for the head."""
    disk, log = two_segments(last_is_synced=False)
    zero(disk, log.segments[1], 0, HEADER_BYTES)
    return disk, log


def test_a_segment_with_a_torn_head_is_removed(caplog: pytest.LogCaptureFixture) -> None:
    disk, log = headless()
    assert scanned(disk).torn
    again = reopen(disk)
    assert again.last_index == 11 and log.segments[1].path not in disk.names
    assert "ends without a sync mark" in caplog.text
    again.close()
    assert not disk.handles


def test_a_segment_with_a_torn_head_must_not_hold_a_known_index() -> None:
    refusal(headless()[0], "ends at index 11, but 12 was known durable", known=12)


def test_the_name_of_a_headless_segment_proves_the_entries_before_it() -> None:
    disk, log = headless()
    zero(disk, log.segments[0], offset_of(log, 11))
    refusal(disk, "ends at index 10, but 11 was known durable")


# The end of the last segment


@pytest.mark.parametrize("earlier", [0, 15])
def test_a_later_record_proves_an_fsync_without_any_mark(earlier: int) -> None:
    disk = MemDisk()
    log = make(disk)
    save(log, entries(1, earlier))
    for index in (earlier + 1, earlier + 2):
        save(log, entries(index, 1, size=8))
    disk = disk.crash()
    start = offset_of(log, earlier + 1)
    zero(disk, log.segments[-1], start, start + HEADER_BYTES)
    zero(disk, log.segments[-1], log.encoder.offset)
    assert refusal(disk, "no record header, though the record") == (log.segments[-1].path, start)


def test_an_fsync_of_the_previous_segment_proves_nothing_about_this_one() -> None:
    disk = MemDisk(lazy=True)
    log = make(disk)
    log.append(entries(1, 12))
    disk.writers[-1].step()
    log.completed()
    log.append(entries(13, 1))
    log.submit()
    disk.writers[-1].step(sync=False)
    disk = disk.crash()
    zero(disk, log.segments[1], offset_of(log, 12), offset_of(log, 13))
    assert reopen(disk).last_index == 11


def test_the_first_record_after_a_restart_may_be_torn() -> None:
    disk = MemDisk(lazy=True)
    make(disk).close()
    log = reopen(disk)
    log.append(entries(1, 1))
    log.submit()
    disk.writers[-1].step(sync=False)
    disk = disk.crash()
    zero(disk, log.segments[0], offset_of(log, 1) + HEADER_BYTES)
    assert reopen(disk).last_index == 0


def test_a_truncated_file_is_refused_if_it_was_fsynced_and_has_no_mark() -> None:
    disk = MemDisk()
    log = make(disk)
    save(log, entries(1, 2))
    disk = disk.crash()
    path, end = log.segments[0].path, log.encoder.offset
    del disk.names[path].data[end + HEADER_BYTES :]
    assert scanned(disk).table.last == 2
    del disk.names[path].data[offset_of(log, 2) :]
    assert refusal(disk, "file was truncated") == (path, offset_of(log, 2))


def test_a_file_that_was_never_fsynced_may_be_short() -> None:
    """A power cut may undo the allocation of a new segment."""
    disk, log = two_segments(last_is_synced=False)
    del disk.names[log.segments[1].path].data[offset_of(log, 14) :]
    assert not scanned(disk).torn
    assert reopen(disk).last_index == 13


# Repair


def test_records_after_an_intact_mark_are_zeroed() -> None:
    """A write has reached the disk, except for the sector in which it would replace the mark."""
    disk = MemDisk(lazy=True)
    log = make(disk, segment_bytes=SEGMENT)
    log.append(entries(1, 1))
    sync(log, disk)
    (segment,) = log.segments
    end, data = log.encoder.offset, disk.names[segment.path].data
    mark = data[end : end + HEADER_BYTES]
    log.append(entries(2, 3))
    log.submit()
    disk.writers[-1].step(sync=False)
    data[end : end + HEADER_BYTES] = mark
    disk = disk.crash()
    assert scanned(disk).reason == CLOSED
    assert reopen(disk, segment_bytes=SEGMENT).last_index == 1
    file = disk.names[segment.path]
    after_mark = end + HEADER_BYTES
    for content in (file.data, file.synced):
        assert find_proof(content, after_mark, segment.seed) == (-1, 0, after_mark)


def test_a_repair_writes_only_the_unproven_records_the_torn_ones_and_the_marks() -> None:
    disk = MemDisk(lazy=True)
    log = make(disk, segment_bytes=SEGMENT)
    log.append(entries(1, 2))
    sync(log, disk)
    log.append(entries(3, 2))
    log.submit()
    disk.writers[-1].step(sync=False)
    unproven, torn = offset_of(log, 3), offset_of(log, 4)
    disk = disk.crash()
    zero(disk, log.segments[0], torn + HEADER_BYTES)
    with patch.object(disk, "pwrite", wraps=disk.pwrite) as pwrite:
        reopen(disk, segment_bytes=SEGMENT)
    assert [(call.args[1], len(call.args[2])) for call in pwrite.call_args_list] == [
        (unproven, torn - unproven),
        (torn, HEADER_BYTES),
        (torn, HEADER_BYTES),
        (BLOCK_BYTES, BLOCK_BYTES),
    ]


class DiskAfterFailedFsync(MemDisk):
    """Its pages look clean, so an fsync makes only those bytes durable that are written again."""

    def __init__(self, disk: MemDisk) -> None:
        super().__init__()
        self.names = disk.names
        self.dirty: list[tuple[int, slice]] = []

    def pwrite(self, handle: int, offset: int, data: Any) -> None:
        super().pwrite(handle, offset, data)
        self.dirty.append((handle, slice(offset, offset + len(data))))

    def fdatasync(self, handle: int) -> None:
        file = self.handles[handle]
        for written, part in self.dirty:
            if written == handle:
                file.synced[part] = file.data[part]


def test_records_without_proof_are_written_again_and_fsynced() -> None:
    disk = DiskAfterFailedFsync(two_segments(last_is_synced=False)[0])
    assert reopen(disk).durable_index == 15
    for file in disk.names.values():
        file.data = bytearray(file.synced)
    assert all_entries(reopen(disk.crash())) == entries(1, 15)


def test_a_reopened_wal_continues_its_last_segment() -> None:
    disk, _ = two_segments(last_is_synced=False)
    save(reopen(disk), entries(16, 1))
    assert all_entries(reopen(disk.crash(power=True))) == entries(1, 16)


# Power cuts between the steps


def power_cuts_during(disk: MemDisk) -> list[MemDisk]:
    """Returns a list that gains some outcomes of a power cut before each change of the disk."""
    outcomes: list[MemDisk] = []
    for call in ("fill_zeros", "pwrite", "fdatasync", "rename", "unlink", "fsync_dir"):
        disk.faults[call] = lambda _: outcomes.extend(disk.crash(power=True) for _ in range(12))
    return outcomes


def test_after_a_power_cut_a_new_wal_is_complete_or_absent() -> None:
    disk = MemDisk()
    outcomes = power_cuts_during(disk)
    make(disk)
    assert {Log.exists(outcome, "/wal") for outcome in outcomes} == {False, True}
    for outcome in outcomes:
        log = reopen(outcome) if Log.exists(outcome, "/wal") else make(outcome)
        assert log.state == STATE


def test_a_new_wal_ends_with_a_mark() -> None:
    disk = MemDisk()
    make(disk)
    assert scanned(disk.crash()).reason == CLOSED


def test_a_power_cut_during_a_repair_leaves_no_mark_for_records_that_it_has_lost() -> None:
    disk, _ = two_segments(last_is_synced=False)
    outcomes = power_cuts_during(disk)
    reopen(disk)
    assert {reopen(outcome).last_index for outcome in outcomes} <= {11, 12, 13, 14, 15}
