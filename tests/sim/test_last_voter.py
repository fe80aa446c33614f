"""Two voters become one, despite power cuts and slow disks. The one that stays must lead."""

from collections.abc import Callable
from functools import partial

import pytest

from kvnode.base.codes import Code
from kvnode.net.frames import MemberChanged
from kvnode.net.members import MemberOp
from kvnode.raft.configuration import Change, ChangeType
from kvnode.server.consensus.membership.proposer import MemberRequest
from tests.sim.fault_free import fault_free_cluster
from tests.sim.member import Member
from tests.sim.simulation import Simulation
from tests.sim.world import MS, SECOND

POLL_US = 50
either_leaves = pytest.mark.parametrize("leader_leaves", [False, True])


def run(
    seed: int, leader_leaves: bool, attack: Callable[[Simulation, Member, Member], None]
) -> None:
    """Proposes the removal, and calls `attack` with the member that leaves and the other one."""
    sim = Simulation(seed, initial_members=2, faulty_us=8 * SECOND)

    def remove() -> None:
        leader = sim.leader()
        if leader is None or leader.node.pending_configuration_index > leader.node.log.committed:
            sim.world.after(10 * MS, remove)
            return
        [follower] = (member for member in sim.members.values() if member is not leader)
        leaving, staying = (leader, follower) if leader_leaves else (follower, leader)
        leader.node.propose_configuration(Change(ChangeType.REMOVE, leaving.id))
        sim.faults.count("removal")
        attack(sim, leaving, staying)
        leader.turn()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sim.faults, "plan", lambda: sim.world.after(4 * SECOND, remove))
        sim.run()
    assert sim.world.faults["removal"] and sim.converged


def cut_power(member: Member) -> None:
    """The member starts again at the end of the run."""
    if member.up:
        member.crash(power=True)


@either_leaves
def test_a_power_cut_just_after_the_commit(leader_leaves: bool) -> None:
    def attack(sim: Simulation, leaving: Member, staying: Member) -> None:
        staying.slow_disk = True
        if leaving.node.removed or staying.node.sole:
            cut_power(staying)
        else:
            sim.world.after(POLL_US, partial(attack, sim, leaving, staying))

    run(1, leader_leaves, attack)


@pytest.mark.slow(seconds=60)
@either_leaves
def test_power_cuts_at_any_time(leader_leaves: bool) -> None:
    def attack(sim: Simulation, leaving: Member, staying: Member) -> None:
        random = sim.world.random
        for member in random.choice([[staying], [leaving], [leaving, staying]]):
            delay = random.randrange(random.choice([3, 10, 30]) * MS)
            sim.world.after(delay, partial(cut_power, member))

    for seed in range(60):
        run(seed, leader_leaves, attack)


@pytest.mark.parametrize(("leader_ms", "follower_ms"), [(400, 400), (1100, 1100), (3000, 0)])
def test_the_leader_is_removed_although_fsyncs_are_slow(leader_ms: int, follower_ms: int) -> None:
    with fault_free_cluster(initial_members=2) as sim:
        sim.network.delay_us = (100, 101)  # a vote that is overtaken would cost another election
        sim.wait(3)
        leader, [follower] = sim.first, sim.others
        leader.sync_us, follower.sync_us = leader_ms * MS, follower_ms * MS
        replies: list[bytes] = []
        follower.consensus.member_requests.queue.append(
            MemberRequest(MemberOp.REMOVE, leader.id, follower.loop.now, send=replies.append)
        )
        sim.until(lambda: replies, 10)
        assert MemberChanged.decode(replies[0]).code == Code.OK
        assert follower.node.sole_voter and follower.node.term == sim.term + 1
