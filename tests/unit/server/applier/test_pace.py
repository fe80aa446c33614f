"""Writes slow down during a slow flush, and don't stop. All times are simulated."""

from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from threading import Event

import pytest

from kvnode._core.shared.counters import WRITE_WINDOW
from kvnode.base import failpoint
from kvnode.base.limits import KIB, MIB
from kvnode.server.applier.write_window import WINDOW_BYTES_MIN, WriteWindow
from kvnode.storage.flush_pace import FlushPace
from tests.oracle.requests import Put
from tests.unit.server.applier.busy_applier import Busy, puts

TABLE_BYTES = 72 * MIB
WRITE_BYTES = 50 * KIB


def times_of_writes(expected_seconds: float, seconds: float) -> list[float]:
    """Returns when a loader may write, which would take 1 ms for each write."""
    pace = FlushPace(0.0, expected_seconds, used=0, limit=TABLE_BYTES)
    times: list[float] = []
    for ms in range(int(seconds * 1000)):
        pace.update(ms / 1000, len(times) * WRITE_BYTES, TABLE_BYTES)
        if not pace.is_exceeded:
            times.append(ms / 1000)
    return times


@pytest.mark.parametrize(
    ("expected", "seconds", "wait_max"), [(9, 9, 0.1), (3, 9, 0.2), (0, 23, 0.5), (0, 60, 2)]
)
def test_the_room_lasts_for_the_flush(expected: float, seconds: float, wait_max: float) -> None:
    times = times_of_writes(expected, seconds)
    assert max(later - earlier for earlier, later in pairwise([*times, seconds])) < wait_max
    assert 0.8 * TABLE_BYTES < len(times) * WRITE_BYTES < TABLE_BYTES


@pytest.mark.parametrize(("expected", "seconds"), [(60, 0.25), (1, 1)])
def test_a_burst_or_a_disk_that_keeps_up_causes_no_wait(expected: float, seconds: float) -> None:
    assert len(times_of_writes(expected, seconds)) == seconds * 1000


def test_the_write_window_follows_the_appliers_rate() -> None:
    window, now = WriteWindow(), 0.0
    for bytes_per_second in (100 * MIB, MIB, 10 * MIB):
        for _ in range(12):
            seconds = window.size / bytes_per_second
            now += seconds
            window.on_applied(window.size, seconds, now)
        assert 0.05 < window.size / bytes_per_second < 0.2
    window.on_timer(now + 0.5)
    assert window.size > WINDOW_BYTES_MIN
    window.on_timer(now + 2)
    assert window.size == WINDOW_BYTES_MIN


def test_a_distant_leader_does_not_keep_the_write_window_small() -> None:
    window = WriteWindow()
    for round_trip in range(5):
        window.on_applied(window.size, window.size / (100 * MIB), now=0.3 * round_trip)
    assert window.size > 8 * MIB


def test_a_trickle_of_quick_writes_does_not_open_the_write_window() -> None:
    window = WriteWindow()
    for number in range(1000):
        window.on_applied(100, 20e-6, now=number / 100)
    assert window.size < 2 * WINDOW_BYTES_MIN


@pytest.fixture
def flushing(tmp_path: Path) -> Iterator[Busy]:
    """An applier with history to free. Its flush goes on, and writes have reached the reserve."""
    busy, disk_responds = Busy(tmp_path), Event()
    flusher = busy.applier.database.flusher
    flusher.clock = lambda: busy.loop.now
    busy.loop.clock_us = lambda: int(busy.loop.now * 1e6)
    failpoint.put("flush-written", lambda: not disk_responds.wait(60))
    busy.write(puts())
    busy.write(puts())
    flusher.request(lambda: None)
    busy.compact()
    flusher.committed(log_bytes=10 * MIB)  # from here on, these bytes decide
    flusher.committed(log_bytes=flusher.room_bytes() - MIB)
    yield busy
    disk_responds.set()
    failpoint.put("flush-written", None)
    busy.stop()


def test_backpressure_delays_a_write_only_briefly(flushing: Busy) -> None:
    flushing.feed([Put(b"k")])
    for now, waits in ((0.0, True), (0.49, True), (0.51, False)):
        flushing.loop.now = now
        flushing.turn()
        assert flushing.applier.pending.due == waits
    assert flushing.write([Put(b"k")]) == 0


def test_a_full_table_stops_writes_for_any_time(flushing: Busy) -> None:
    flushing.applier.database.flusher.committed(log_bytes=MIB)
    flushing.feed([Put(b"k")])
    for _ in range(3):
        flushing.loop.now += 1
        flushing.turn()
    assert flushing.applier.pending.due


def test_the_write_window_fits_into_the_room(flushing: Busy) -> None:
    flushing.applier.window.on_applied(100 * MIB, seconds=1.0, now=0.0)
    flushing.applier.publish_window()
    assert flushing.applier.counters.get(WRITE_WINDOW) == WINDOW_BYTES_MIN + MIB // 4


def test_idle_gc_leaves_the_reserve_to_writes(flushing: Busy) -> None:
    flushing.applier.garbage_collection.on_idle()
    assert flushing.machine.freed_revision <= 0
    pace = flushing.applier.database.flusher.maybe_pace()
    assert pace is not None
    pace.clear_deficit()
    flushing.applier.garbage_collection.on_idle()
    assert flushing.machine.freed_revision > 0
