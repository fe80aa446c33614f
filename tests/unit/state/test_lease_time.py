"""Tests exactly how much time the lessor's pauses and grace periods take out of lease time."""

import pytest

from kvnode.state.lessor import (
    GRACE_US,
    HEARTBEAT_AGE_US_MAX,
    HEARTBEAT_TIMEOUT_US,
    STALL_US,
    STALLS_MAX,
    STALLS_RESET_US,
    Lessor,
)

pytestmark = pytest.mark.full

TICK = 100_000
LONG = 5_000_000  # a stall that is longer than its grace period


class Clock:
    """A lessor without leases, whose monotonic clock starts at 0."""

    def __init__(self) -> None:
        self.now = 0
        self.lessor = Lessor(lambda leases, _: len(leases))
        self.lessor.tick(self.now)

    def tick(self, passed: int, *heartbeats: int) -> int:
        """Returns how much lease time has passed."""
        before = self.lessor.time(self.now)
        self.now += passed
        self.lessor.tick(self.now, heartbeats)
        return self.lessor.time(self.now) - before

    def run(self, duration: int, *heartbeats: int) -> int:
        """The same, with regular ticks."""
        return sum(self.tick(TICK, *heartbeats) for _ in range(duration // TICK))


def test_lease_time_is_monotonic_time_until_the_first_pause() -> None:
    clock = Clock()
    clock.run(LONG)
    assert clock.lessor.time(clock.now) == LONG


@pytest.mark.parametrize(("stall", "grace"), [(STALL_US + 1, STALL_US + 1), (LONG, GRACE_US)])
def test_the_grace_period_is_as_long_as_the_stall_up_to_a_limit(stall: int, grace: int) -> None:
    clock = Clock()
    clock.run(LONG)
    assert clock.tick(stall) == 0
    assert clock.run(LONG) == LONG - grace


def test_only_the_first_stalls_in_a_row_are_whole_pauses() -> None:
    clock = Clock()
    assert [clock.tick(LONG) for _ in range(STALLS_MAX + 2)] == [0] * STALLS_MAX + [STALL_US] * 2


@pytest.mark.parametrize(
    ("period_us", "pauses"), [(STALLS_RESET_US, STALLS_MAX), (STALLS_RESET_US - TICK, 0)]
)
def test_a_period_without_stalls_resets_their_count(period_us: int, pauses: int) -> None:
    clock = Clock()
    for _ in range(STALLS_MAX):
        clock.tick(LONG)
    clock.run(period_us)
    assert [clock.tick(LONG) for _ in range(STALLS_MAX + 1)].count(0) == pauses


def test_one_stall_too_many_does_not_end_the_grace_period() -> None:
    clock = Clock()
    for _ in range(STALLS_MAX):
        clock.tick(LONG)
    assert clock.tick(STALL_US + TICK) == 0


def test_one_silent_gateway_is_enough_for_a_pause() -> None:
    clock = Clock()
    assert sum(clock.tick(TICK, clock.now, 0, clock.now) for _ in range(LONG // TICK)) == 0


def test_a_silence_counts_from_its_start_once_it_is_too_long() -> None:
    clock = Clock()
    assert clock.run(HEARTBEAT_TIMEOUT_US, 0) == HEARTBEAT_TIMEOUT_US
    assert clock.tick(1, 0) == -HEARTBEAT_TIMEOUT_US
    assert clock.run(LONG) == LONG - GRACE_US


def test_a_gateway_that_stays_silent_is_ignored() -> None:
    clock = Clock()
    assert clock.run(HEARTBEAT_AGE_US_MAX + LONG, 0) == LONG - GRACE_US + TICK


def test_overlapping_pauses_count_once() -> None:
    clock = Clock()
    assert clock.tick(LONG, 0) == clock.tick(0, 0) == clock.tick(TICK, 0) == 0


def test_a_gateway_may_be_silent_at_the_first_tick() -> None:
    lessor = Lessor(lambda leases, _: len(leases))
    lessor.tick(LONG, heartbeats=[0])
    lessor.tick(LONG + TICK, heartbeats=[0])
    assert lessor.time(LONG + TICK) == LONG
