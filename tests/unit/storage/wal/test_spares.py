"""Tests how spare segments are adopted, prepared, recycled and deleted."""

import errno
from collections.abc import Callable
from typing import Any

import pytest

from kvnode.base import failpoint
from kvnode.base.errors import DiskError
from kvnode.base.system import repeats
from kvnode.storage.wal.disk import NoSpaceError
from kvnode.storage.wal.recover import list_segments
from kvnode.storage.wal.spares import Spares
from kvnode.storage.wal.state import Segment
from tests.support.in_memory.logs import entries, make, reopen, save
from tests.support.in_memory.memory_disk import MemDisk, MemFile, MemJob

pytestmark = pytest.mark.full

SIZE = 64


class QueuedJob:
    """Runs when its result is needed, as if the caller had waited for it."""

    def __init__(self, call: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self.call, self.args = call, args
        self.finished: MemJob | None = None

    def run(self) -> MemJob:
        self.finished = self.finished or MemJob(self.call, self.args)
        return self.finished

    def done(self) -> bool:
        return self.finished is not None

    def result(self) -> Any:
        return self.run().result()


class SlowDisk(MemDisk):
    """Its background jobs wait for `run_jobs`."""

    def __init__(self) -> None:
        super().__init__()
        self.jobs: list[QueuedJob] = []

    def background(self, call: Callable[..., Any], *args: Any) -> QueuedJob:
        self.jobs.append(QueuedJob(call, args))
        return self.jobs[-1]

    def run_jobs(self) -> None:
        for job in self.jobs:
            job.run()


def cut_segments(disk: MemDisk, *sizes: int) -> list[Segment]:
    segments = [Segment.in_folder("/wal", number, 1, 0) for number in range(1, len(sizes) + 1)]
    for segment, size in zip(segments, sizes, strict=True):
        disk.names[segment.path] = MemFile(bytearray(size))
        segment.handle = disk.open(segment.path)
    return segments


def assert_files_are_ready(disk: MemDisk, spares: Spares, count: int) -> None:
    """The ready spares are the only files and the only open handles, and have the right size."""
    assert len(spares.ready) == count
    assert sorted(disk.names) == sorted(path for path, _ in spares.ready)
    assert sorted(disk.handles) == sorted(handle for _, handle in spares.ready)
    for path, handle in spares.ready:
        assert disk.handles[handle] is disk.names[path] and disk.size(handle) == SIZE


def test_a_start_adopts_only_complete_spares_and_no_more_than_it_keeps() -> None:
    disk = MemDisk()
    sizes = {"0.fresh": SIZE, "1": SIZE - 1, "2": SIZE + 1, "3": SIZE, "4": SIZE, "5": SIZE}
    disk.names = {f"/wal/spare-{name}": MemFile(bytearray(size)) for name, size in sizes.items()}
    spares = Spares(disk, "/wal", SIZE, keep=2)
    assert disk.listdir("/wal") == ["spare-3", "spare-4"]
    assert_files_are_ready(disk, spares, 2)


def test_new_spares_do_not_take_the_names_of_adopted_ones() -> None:
    disk = MemDisk()
    disk.names = {f"/wal/spare-{name}": MemFile(bytearray(SIZE)) for name in ("10", "f")}
    spares = Spares(disk, "/wal", SIZE, keep=2)
    spares.reserve([SIZE] * 4)
    assert disk.listdir("/wal") == ["spare-10", "spare-11", "spare-12", "spare-f"]
    assert_files_are_ready(disk, spares, 4)


def test_a_wal_keeps_one_zero_filled_spare_by_default() -> None:
    disk = MemDisk()
    make(disk).close()
    assert disk.calls["fill_zeros"] == 2 and "/wal/spare-0" in disk.crash(power=True).names
    assert not disk.history, "the name of the spare must be durable"
    assert reopen(disk).spares.expected() == 1


def test_only_close_waits_for_background_jobs() -> None:
    disk = SlowDisk()
    spares = Spares(disk, "/wal", SIZE, keep=1)
    spares.maintain()
    spares.maintain()
    spares.trim()
    spares.reserve([SIZE])
    assert [job.done() for job in disk.jobs] == [False]
    spares.close()
    assert disk.jobs[0].done() and not disk.handles


def test_a_reservation_uses_a_spare_that_has_just_been_finished() -> None:
    disk = SlowDisk()
    spares = Spares(disk, "/wal", SIZE, keep=1)
    spares.maintain()
    disk.run_jobs()
    disk.fail("allocate", errno.ENOSPC)
    spares.reserve([SIZE])
    assert_files_are_ready(disk, spares, 1)


def test_no_spare_is_prepared_on_a_nearly_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = MemDisk()
    monkeypatch.setattr(disk, "can_spare", lambda folder, size: False)
    Spares(disk, "/wal", SIZE, keep=1).maintain()
    assert not disk.names


def test_a_failed_preparation_leaves_no_file_and_waits_for_a_retry() -> None:
    disk = MemDisk()
    disk.fail("fill_zeros", errno.ENOSPC)
    spares = Spares(disk, "/wal", SIZE, keep=1)
    for _ in range(3):
        spares.maintain()
    assert disk.calls["fill_zeros"] == 1 and spares.error.errno == errno.ENOSPC
    assert_files_are_ready(disk, spares, 0)
    disk.faults.clear()
    spares.retry()
    assert spares.expected() == 1


def test_a_failed_reservation_leaves_no_file() -> None:
    disk = MemDisk()
    disk.fail("allocate", errno.ENOSPC)
    spares = Spares(disk, "/wal", SIZE, keep=0)
    with pytest.raises(NoSpaceError, match="No space left"):
        spares.reserve([SIZE])
    assert spares.error.errno == errno.ENOSPC
    assert_files_are_ready(disk, spares, 0)


def test_cut_segments_are_recycled_up_to_one_more_than_is_kept() -> None:
    disk = SlowDisk()
    spares = Spares(disk, "/wal", SIZE, keep=1)
    spares.retire(cut_segments(disk, SIZE, SIZE, SIZE, SIZE))
    assert spares.expected() == 2
    disk.run_jobs()
    spares.maintain()
    assert_files_are_ready(disk, spares, 2)


@pytest.mark.parametrize("size", [SIZE - 1, SIZE + 1])
def test_a_cut_segment_of_another_size_is_deleted(size: int) -> None:
    disk = MemDisk()
    spares = Spares(disk, "/wal", SIZE, keep=0)
    spares.retire(cut_segments(disk, size))
    spares.maintain()
    assert_files_are_ready(disk, spares, 0)


def test_trim_deletes_the_spares_beyond_those_that_are_kept() -> None:
    disk = SlowDisk()
    spares = Spares(disk, "/wal", SIZE, keep=1)
    spares.retire(cut_segments(disk, SIZE, SIZE))
    disk.run_jobs()
    spares.trim()
    assert spares.expected() == 1
    spares.close()
    assert len(disk.names) == 1 and not disk.handles


@pytest.mark.parametrize("left_over", [0, 2])
def test_segments_are_removed_oldest_first_with_an_fsync_after_each(
    left_over: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file system may reorder changes that are not fsynced, and a crash would leave a gap."""
    disk = MemDisk()
    segments = cut_segments(disk, SIZE, SIZE, SIZE)
    events: list[object] = []
    disk.faults["fsync_dir"] = lambda _: events.append([s.path in disk.names for s in segments])
    monkeypatch.setitem(failpoint.armed, "segment-removed", lambda: events.append("removed"))
    Spares(disk, "/wal", SIZE, keep=0).retire(segments[left_over:])
    assert events[::2] == ["removed"] * 3
    assert events[1::2] == [[False, True, True], [False, False, True], [False, False, False]]


@pytest.mark.parametrize("calls", [["rename"], ["rename", "unlink"], ["fsync_dir"]], ids="+".join)
def test_a_failed_removal_leaves_no_gap_and_is_repeated_by_the_next_cut(calls: list[str]) -> None:
    """On a full disk, even a rename can fail. A start would take a gap for corruption."""
    disk = MemDisk()
    log = make(disk)
    save(log, entries(1, 80))
    for call in calls:
        disk.fail(call, errno.ENOSPC)
    assert log.cut(50) == 4
    assert reopen(disk.crash(), known_durable_index=80).last_index == 80
    disk.faults.clear()
    assert log.cut(80)
    assert [segment.number for segment in list_segments(disk, "/wal")] == [8]
    log.close()
    assert log.spares.error.errno == errno.ENOSPC and not disk.handles


def test_a_failed_removal_is_logged_once_a_minute(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lines_after_cut(index: int, minutes: float) -> int:
        monkeypatch.setattr(repeats, "monotonic_us", lambda: minutes * 60e6)
        assert log.cut(index)
        log.spares.retry()
        return len(caplog.messages)

    disk = MemDisk()
    log = make(disk)
    save(log, entries(1, 80))
    disk.fail("rename", errno.EPERM)
    disk.fail("unlink", errno.EPERM)
    assert lines_after_cut(30, minutes=0) == 1
    assert "can't remove an old WAL segment in /wal" in caplog.text
    assert "Operation not permitted" in caplog.text
    assert lines_after_cut(45, minutes=0.9) == 1
    assert lines_after_cut(60, minutes=1) == 2
    disk.faults.clear()
    assert lines_after_cut(80, minutes=2) == 2
    log.close()


def test_a_full_disk_repeats_a_failed_removal_without_another_cut() -> None:
    """DiskMonitor calls `trim` in each tick while space is short."""
    disk = MemDisk()
    log = make(disk)
    save(log, entries(1, 80))
    disk.fail("rename", errno.EPERM)
    disk.fail("unlink", errno.EPERM)
    assert log.cut(80)
    log.spares.trim()
    assert len(list_segments(disk, "/wal")) == 8
    disk.faults.clear()
    log.spares.trim()
    assert [segment.number for segment in list_segments(disk, "/wal")] == [8]
    log.close()


def test_a_spare_that_cannot_be_opened_is_a_disk_error() -> None:
    disk = MemDisk()
    make(disk).close()
    disk.fail("open", errno.EPERM)
    with pytest.raises(DiskError, match=r"spare-\w+ can't be opened .* attributes"):
        Spares(disk, "/wal", SIZE, keep=1)
