"""The WAL reserves space before it encodes a record (invariants 6 and 7 of log.py).

A failed reservation refuses one call, but a write that meets a full disk stops the node.
"""

import errno
from collections.abc import Callable

import pytest

from kvnode._core.wal.wal_records import BLOCK_BYTES, HEADER_BYTES
from kvnode.storage.wal.log import SMALL_WRITE_BYTES, STATE_BYTES, Log
from tests.support.in_memory.logs import all_entries, entries, make, reopen, save, sync
from tests.support.in_memory.memory_disk import MemDisk

pytestmark = pytest.mark.full

LARGE = 3 * BLOCK_BYTES  # more than a segment

SAVES: dict[str, Callable[[Log], None]] = {
    "entry": lambda log: log.append(entries(2, 1, size=9)),
    "entries": lambda log: log.append(entries(2, 3, size=1)),
    "large entries": lambda log: log.append([(2, 1, 0, bytes(LARGE)), (3, 1, 0, bytes(2 * LARGE))]),
    "a full segment, then a large entry": lambda log: log.append(
        [(index, 1, 0, bytes(size)) for index, size in enumerate([200, 3600, LARGE], 2)]
    ),
    "hard state": lambda log: log.save_hard_state(2, 3, 1),
    "configuration": lambda log: log.save_configuration(b"voters 1 2", 1),
    "snapshot": lambda log: log.save_snapshot(5, 2, b"voters 1", 4, "g"),
}


def with_room(room: int) -> tuple[MemDisk, Log]:
    """Returns a WAL without spares, whose segment has `room` bytes left for records."""
    disk = MemDisk(lazy=True)
    log = make(disk, spares=0)
    log.append(entries(1, 1, size=log.room_bytes() - 2 * HEADER_BYTES - room))
    sync(log, disk)
    return disk, log


def sync_into_reserved_space(log: Log, disk: MemDisk) -> None:
    reserved = [disk.size(segment.handle) for segment in log.segments]
    sync(log, disk)
    assert [disk.size(segment.handle) for segment in log.segments] == reserved


@pytest.mark.parametrize("kind", SAVES)
def test_records_at_the_end_of_a_segment_are_written_into_reserved_space(kind: str) -> None:
    for room in range(0, 200, 8):
        disk, log = with_room(room)
        SAVES[kind](log)
        sync_into_reserved_space(log, disk)
        again = reopen(disk.crash(power=True))
        assert (again.state, all_entries(again)) == (log.state, all_entries(log))


@pytest.mark.parametrize(("kind", "room"), [("entry", 64), ("hard state", 56), ("snapshot", 88)])
def test_a_record_that_fits_exactly_needs_no_more_space(kind: str, room: int) -> None:
    disk, log = with_room(room)
    disk.fail("allocate", errno.ENOSPC)
    SAVES[kind](log)
    assert len(log.segments) == 1 and log.room_bytes() == HEADER_BYTES


@pytest.mark.parametrize("has_mark", [True, False])
def test_a_restart_with_a_full_segment_needs_no_more_space(has_mark: bool) -> None:
    disk = MemDisk(lazy=True)
    log = make(disk, spares=0)
    log.append(entries(1, 1, size=log.room_bytes() - 2 * HEADER_BYTES))
    log.submit()
    disk.writers[-1].step(sync=has_mark)
    disk = disk.crash()
    (segment,) = reopen(disk, spares=0).segments
    assert disk.size(segment.handle) == log.segment_bytes
    assert ("pwrite" in disk.calls) != has_mark


@pytest.mark.parametrize("size", [1, 8])
def test_reserved_space_holds_the_entry_and_some_state_even_if_the_disk_fills(size: int) -> None:
    for room in (0, 64, *range(STATE_BYTES - 16, STATE_BYTES + 136, 8)):
        disk, log = with_room(room)
        assert log.reserve_space(size)
        disk.fail("allocate", errno.ENOSPC)
        log.append(entries(2, 1, size=size))
        log.save_configuration(bytes(STATE_BYTES), 2)
        sync_into_reserved_space(log, disk)


def test_a_full_disk_refuses_only_what_does_not_fit_into_the_open_segment() -> None:
    disk = MemDisk()
    log = make(disk, spares=0)
    disk.fail("allocate", errno.ENOSPC)
    size = log.room_bytes() - STATE_BYTES - 3 * HEADER_BYTES
    assert log.reserve_space(size) and not log.reserve_space(size + 1)


def test_the_room_is_the_rest_of_the_segment_and_the_spares() -> None:
    log = make(MemDisk(), spares=2)
    assert log.room_bytes() == 3 * BLOCK_BYTES - log.encoder.offset
    save(log, entries(1, 1, size=LARGE))
    assert log.room_bytes() == 2 * BLOCK_BYTES


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("is_entry", [False, True])
def test_a_large_record_extends_a_segment_that_has_only_its_head(
    restart: bool, is_entry: bool
) -> None:
    disk = MemDisk(lazy=True)
    log = make(disk, spares=0)
    if restart:
        log.close()
        log = reopen(disk, spares=0)
    if is_entry:
        log.append(entries(1, 1, size=LARGE))
    else:
        log.save_configuration(bytes(LARGE), 1)
    sync_into_reserved_space(log, disk)
    assert len(disk.names) == 1


def test_a_large_record_extends_a_later_segment_that_a_crash_left_with_only_its_head() -> None:
    disk, log = with_room(0)
    log.append(entries(2, 1, size=8))
    sync(log, disk)
    start = log.encoder.offset - HEADER_BYTES - 8
    disk = disk.crash()
    data = disk.names[log.segments[1].path].data
    data[start:] = bytes(len(data) - start)
    disk.lazy = True
    log = reopen(disk)
    log.append(entries(2, 1, size=LARGE))
    sync_into_reserved_space(log, disk)
    assert len(log.segments) == 2


def test_the_reservation_counts_a_head_that_has_grown() -> None:
    disk = MemDisk(lazy=True)
    log = make(disk, spares=0)
    log.save_configuration(bytes(3000), 0)
    log.append(entries(1, 2, size=LARGE - 1000))
    sync_into_reserved_space(log, disk)
    assert len(log.segments) == 3


@pytest.mark.parametrize(("more_bytes", "zero_filled"), [(0, True), (8, False)])
def test_the_average_write_of_a_segment_decides_about_zeros(
    more_bytes: int, zero_filled: bool
) -> None:
    log = make(MemDisk(), segment_bytes=4 * SMALL_WRITE_BYTES)
    save(log, entries(1, 1, size=4 * SMALL_WRITE_BYTES))
    save(log, entries(2, 1))  # the first write of the second segment
    size = 2 * SMALL_WRITE_BYTES + more_bytes - log.encoder.offset - HEADER_BYTES
    save(log, entries(3, 1, size=size))
    save(log, entries(4, 1, size=4 * SMALL_WRITE_BYTES))
    assert log.spares.fills_zeros == zero_filled
