"""Tests that garbage collection waits for a long read, but only for a limited time."""

from collections.abc import Callable
from types import SimpleNamespace

from kvnode._core.shared.counters import HASHING, READING, gateway_slot
from kvnode.base.limits import READING_SECONDS_MAX
from kvnode.server.applier.gc_job import LongReadTracker
from tests.unit.server.gateway.one_member import new_counters

COMPACTED = 100


def long_reads(readings: dict[int, int], room_bytes: Callable[[], int] = int) -> LongReadTracker:
    """`readings` has the revision that each gateway is reading, by its number."""
    counters = new_counters()
    for gateway, revision in readings.items():
        counters.set(gateway_slot(READING, gateway), revision)
    return LongReadTracker(counters, SimpleNamespace(now=100.0), 3, room_bytes, bool)  # type: ignore[arg-type]


def test_lowest_revision_across_gateways_is_used() -> None:
    assert long_reads({}).poll(COMPACTED) is None
    assert long_reads({0: 70, 2: 50}).poll(COMPACTED) == 50


def test_read_that_blocks_gc_too_long_is_ignored() -> None:
    reads = long_reads({1: 50})
    assert reads.poll(COMPACTED) == 50
    reads.loop.now += READING_SECONDS_MAX
    assert reads.poll(COMPACTED) == 50
    reads.loop.now += 0.1
    assert reads.poll(COMPACTED) is None
    reads.counters.set(gateway_slot(READING, 1), 60)
    assert reads.poll(COMPACTED) == 60, "a new read must restart the timeout"


def test_only_the_quota_ends_the_wait_for_a_hash() -> None:
    room = [1000]
    reads = long_reads({0: 40}, lambda: room[0])
    reads.counters.set(gateway_slot(HASHING, 2), 50)
    assert reads.poll(COMPACTED) == 40
    reads.loop.now += 1000 * READING_SECONDS_MAX
    assert reads.poll(COMPACTED) == 50
    room[0] = 499
    assert reads.poll(COMPACTED) is None


def test_read_is_ignored_before_it_lets_writes_exceed_the_quota() -> None:
    room = [1000]
    reads = long_reads({1: 50}, lambda: room[0])
    for room[0], lowest in [(1000, 50), (500, 50), (499, 0), (1000, 0)]:
        assert reads.poll(COMPACTED) == (lowest or None)


def test_an_ignored_read_does_not_take_the_time_of_another_gateways_read() -> None:
    reads = long_reads({0: 40})
    assert reads.poll(COMPACTED) == 40
    reads.loop.now += READING_SECONDS_MAX - 1
    reads.counters.set(gateway_slot(READING, 1), 60)
    for lowest in (40, 60, None):
        assert reads.poll(COMPACTED) == lowest
        reads.loop.now += READING_SECONDS_MAX - 1
