"""Checks with a virtual clock when automatic compaction runs, and at which revision."""

import pytest

from kvnode.state.compactor import NEVER, Compactor, PeriodicCompactor, RevisionCompactor, compactor

MINUTE = 60.0
HOUR = 3600.0


def run(
    policy: Compactor,
    seconds: float,
    *,
    leads=lambda now: True,
    succeeds=lambda now: True,
    revision=lambda now: int(now) + 1,
) -> list[tuple[float, int]]:
    """Returns (minute, revision) for each compaction. The revision grows by one per second."""
    compactions = []
    while policy.due <= seconds:
        now = policy.due
        wanted = policy.wake(now, revision(now), leads(now))
        if wanted is not None:
            assert policy.due == NEVER
            compactions.append((now / MINUTE, wanted))
            policy.done(now, revision(now), succeeds(now))
    return compactions


def periodic(period: float) -> PeriodicCompactor:
    return PeriodicCompactor(period, 0.0, 1)


def test_a_period_below_an_hour_compacts_once_per_period():
    assert run(periodic(10 * MINUTE), 45 * MINUTE) == [
        (10, 1), (20, 9 * 60 + 1), (30, 19 * 60 + 1), (40, 29 * 60 + 1),
    ]  # fmt: skip


def test_a_period_of_one_hour():
    assert run(periodic(HOUR), 3 * HOUR + 1) == [
        (60, 1), (120, 54 * 60 + 1), (180, 114 * 60 + 1),
    ]  # fmt: skip


def test_a_period_above_an_hour_compacts_hourly():
    policy = periodic(24 * HOUR)
    assert (policy.sample_interval, policy.samples.maxlen) == (360, 241)
    assert run(policy, 26 * HOUR + 1) == [
        (24 * 60, 1), (25 * 60, 54 * 60 + 1), (26 * 60, 114 * 60 + 1),
    ]  # fmt: skip


def test_ten_samples_are_taken_per_period():
    assert (periodic(5).sample_interval, periodic(5).samples.maxlen) == (0.5, 11)
    assert periodic(0.3).samples.maxlen == 11


def test_an_idle_store_is_compacted_once():
    assert run(periodic(10 * MINUTE), 2 * HOUR, revision=lambda now: 5) == [(10, 1), (20, 5)]


def test_a_failure_is_retried_after_a_tenth_of_the_period():
    compactions = run(periodic(10 * MINUTE), 14 * MINUTE, succeeds=lambda now: now > 12 * MINUTE)
    assert compactions == [(10, 1), (11, 1), (12, 61), (13, 121)]


def test_a_follower_samples_and_does_not_compact():
    compactions = run(
        periodic(10 * MINUTE), 45 * MINUTE, leads=lambda now: not 5 * MINUTE < now < 33 * MINUTE
    )
    assert compactions == [(33, 22 * 60 + 1), (43, 32 * 60 + 1)]


def test_an_early_timer_does_not_delay_compaction():
    policy = periodic(10.0)
    for _ in range(9):
        assert policy.wake(policy.due - 0.001, 7, True) is None
    assert policy.wake(policy.due - 0.001, 7, True) == 1


def test_revision_mode_compacts_every_five_minutes():
    policy = RevisionCompactor(1000, 0.0)
    assert run(policy, 31 * MINUTE) == [
        (20, 201), (25, 501), (30, 801),
    ]  # fmt: skip


def test_revision_mode_compacts_each_revision_once():
    policy = RevisionCompactor(100, 0.0)
    assert run(policy, HOUR, revision=lambda now: 150) == [(5, 50)]
    refused = RevisionCompactor(100, 0.0)
    assert run(refused, 16 * MINUTE, revision=lambda now: 150, succeeds=lambda now: False) == [
        (5, 50), (10, 50), (15, 50),
    ]  # fmt: skip
    assert run(RevisionCompactor(100, 0.0), HOUR, leads=lambda now: False) == []


@pytest.mark.parametrize("mode", ["periodic", "revision"])
def test_zero_retention_disables_compaction(mode):
    assert compactor(mode, 0, 0.0, 1) is None
    assert compactor(mode, 600, 0.0, 1) is not None
