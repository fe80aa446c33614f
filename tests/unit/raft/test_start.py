"""After a start, a member waits for the previous leader only if it may have had one."""

from __future__ import annotations

import pytest

from kvnode.base.integer_types import MemberID, Term
from tests.unit.raft.cluster import Cluster


@pytest.mark.parametrize(
    ("skipped_terms", "vote", "waits"),
    [(100, 0, False), (100, 2, True), (0, 0, True)],
    ids=["imported", "has voted in its term", "has an entry of its term"],
)
def test_the_first_election(skipped_terms: int, vote: int, waits: bool) -> None:
    cluster = Cluster(3, 0)
    first, second, _ = members = list(cluster.members.values())
    cluster.stabilize()
    second.node.campaign()
    cluster.stabilize()
    for member in members:
        cluster.crash(member, 0)
        state = member.storage.hard_state
        term = Term(state.term + skipped_terms)
        member.storage.hard_state = state._replace(term=term, vote=MemberID(vote))
        member.start(0)
    cluster.stabilize()
    assert first.node.report_reached([second.id])
    cluster.stabilize()
    assert (cluster.leader() is None) == waits
