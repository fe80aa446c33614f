"""After a leader's exit, the others rarely split their votes, whichever of them lag."""

import pytest

from kvnode.base.integer_types import MemberID
from tests.unit.raft.cluster import Cluster

SEEDS = 200


def ticks_without_leader(size: int, seed: int) -> int:
    """Crash a leader whose last entry reached only a quorum, and count the ticks until the next."""
    cluster = Cluster(size, seed)
    random = cluster.random
    old, *others = random.sample(list(cluster.members.values()), size)
    cluster.stabilize()
    old.node.campaign()
    cluster.stabilize()
    cluster.cut = {(old.id, member.id) for member in others[: random.randint(0, size // 2)]}
    cluster.propose(old, b"last")
    cluster.stabilize()
    cluster.crash(old, 0)
    unaware = {member.id for member in others}
    for ticks in range(100):
        # Connections are picked at random, but each keeps the order of its messages.
        while cluster.network or unaware:
            links: set[tuple[MemberID, MemberID]] = {(m.sender, m.to) for m in cluster.network}
            sender, to = random.choice(sorted(links | {(old.id, member) for member in unaware}))
            if sender == old.id:
                unaware.remove(to)
                cluster.members[to].node.report_gone(old.id)
            else:
                message = next(m for m in cluster.network if (m.sender, m.to) == (sender, to))
                cluster.network.remove(message)
                cluster.deliver(message)
            cluster.settle(cluster.members[to])
            cluster.check()
        if cluster.leader():
            return ticks
        for member in others:
            member.node.tick()
            cluster.settle(member)
    raise AssertionError("no leader was elected")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("size", [3, 5, 7])
def test_failover_rarely_waits_for_an_election_timeout(size: int) -> None:
    slow = [seed for seed in range(SEEDS) if ticks_without_leader(size, seed) >= 10]
    assert len(slow) <= SEEDS // 50
