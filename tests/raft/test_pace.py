"""Tests tick counting. A leader that was paused must notice before it serves a lease read."""

from __future__ import annotations

import pytest

from kvnode._core.raft.types import Role
from kvnode.base.ids import MemberID
from kvnode.raft.node import Node
from kvnode.raft.pace import Pace, lease_drift_ticks
from kvnode.raft.reads import lease_holds
from tests.raft.cluster import Cluster

TICK_US = 100_000


def leader_with_lease(**options: object) -> tuple[Node, Pace]:
    cluster = Cluster(3, 1, read_lease=True, **options)
    cluster.stabilize()
    members = list(cluster.members.values())
    for _ in range(10):                       # members don't vote right after a start
        for member in members:
            member.node.tick()
    members[0].node.campaign()
    cluster.stabilize()
    members[0].node.tick()
    cluster.stabilize()
    node = cluster.members[MemberID(1)].node
    assert node.role == Role.LEADER and lease_holds(node)
    return node, Pace(TICK_US, 5_000_000)


def test_a_pause_ends_the_lease_before_reads_are_answered() -> None:
    node, pace = leader_with_lease()
    pace.before_reads(node, 5_000_000 + 7 * TICK_US)
    assert lease_holds(node)
    pace.before_reads(node, 5_000_000 + 9 * TICK_US)
    assert node.role == Role.LEADER and not lease_holds(node)


def test_a_leader_compensates_for_a_late_timer() -> None:
    node, pace = leader_with_lease()
    before = node.now
    now = 5_000_000
    for _ in range(7):
        now += TICK_US + TICK_US // 4
        pace.on_timer(node, now)
    assert node.role == Role.LEADER
    assert node.now - before >= (now - 5_000_000) // TICK_US


def test_a_follower_counts_one_tick_per_timer_call() -> None:
    cluster = Cluster(3, 1, read_lease=True)
    node = cluster.members[MemberID(2)].node
    pace = Pace(TICK_US, 0)
    pace.on_timer(node, 40 * TICK_US)
    assert node.now == 1


def test_only_timer_calls_count_without_lease_reads() -> None:
    cluster = Cluster(1, 1)
    cluster.stabilize()
    node = cluster.members[MemberID(1)].node
    node.campaign()
    cluster.stabilize()
    pace, before = Pace(TICK_US, 0), node.now
    pace.before_reads(node, 50 * TICK_US)
    pace.on_timer(node, 50 * TICK_US)
    assert node.now == before + 1


@pytest.mark.parametrize("ticks", range(5, 101))
def test_the_margin_covers_ten_percent_drift(ticks: int) -> None:
    """The margin covers the tick that T2 can lose, plus a 10% difference in clock rates."""
    assert (ticks - 1) / (ticks - lease_drift_ticks(ticks)) >= 1.1
