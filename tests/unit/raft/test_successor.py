"""A leader picks the same successor whether it transfers its leadership or gives it up."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvnode.base.integer_types import MemberID
from kvnode.raft.election import check_quorum
from kvnode.raft.node import RaftNode
from kvnode.raft.transitions import set_configuration
from kvnode.raft.types import TIMEOUT_NOW
from tests.unit.raft.cluster import Cluster

LAGGING, AHEAD = MemberID(2), MemberID(3)
FLAWS: dict[str, Callable[[RaftNode, MemberID], object]] = {
    "silent": lambda node, member: setattr(node.progress[member], "recent_active", False),
    "quarantined": lambda node, member: node.report_quarantined({*node.quarantined_peers, member}),
    "waiting for a snapshot": lambda node, member: node.offer_snapshot(member),
    "learner": lambda node, member: set_configuration(
        node,
        node.configuration._replace(
            voters=tuple(voter for voter in node.configuration.voters if voter != member),
            learners=(*node.configuration.learners, member),
        ),
        node.configuration_index,
    ),
}


@pytest.fixture
def leader() -> RaftNode:
    cluster = Cluster(3, 1)
    node = cluster.elect(MemberID(1))
    cluster.cut.add((node.id, LAGGING))
    node.propose(b"a")
    cluster.stabilize()
    return node


def asked_to_take_over(leader: RaftNode) -> list[MemberID]:
    leader.set_quarantine(True)
    return [message.to for message in leader.messages if message.type == TIMEOUT_NOW]


def test_the_longest_log_wins(leader: RaftNode) -> None:
    assert leader.maybe_successor() == AHEAD
    assert leader.maybe_successor(excluded=[AHEAD]) == LAGGING
    assert asked_to_take_over(leader) == [AHEAD]
    assert leader.maybe_successor() is None, "a follower has no successor"


@pytest.mark.parametrize("flaw", FLAWS)
def test_a_member_that_cannot_lead_is_passed_over(leader: RaftNode, flaw: str) -> None:
    FLAWS[flaw](leader, AHEAD)
    assert leader.maybe_successor() == LAGGING
    assert asked_to_take_over(leader) == [LAGGING]


def test_a_quorum_check_makes_no_voter_silent(leader: RaftNode) -> None:
    """Their next responses take a round trip, and the leader may stop meanwhile."""
    check_quorum(leader)
    assert leader.maybe_successor() == AHEAD
    for progress in leader.progress.values():
        progress.on_quorum_check()  # now a whole election timeout has passed without a response
    assert leader.maybe_successor() is None


def test_there_may_be_no_successor(leader: RaftNode) -> None:
    leader.report_quarantined({LAGGING, AHEAD})
    assert leader.maybe_successor() is None
    assert asked_to_take_over(leader) == []
