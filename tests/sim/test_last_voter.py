"""Two voters become one, and members lose power meanwhile. The one that stays must recover."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from kvnode.raft.configuration import Change, ChangeType
from tests.sim.member import Member
from tests.sim.simulation import Simulation
from tests.sim.world import MS, SECOND

POLL_US = 50
either_leaves = pytest.mark.parametrize("leader_leaves", [False, True])


def run(
    seed: int, leader_leaves: bool, attack: Callable[[Simulation, Member, Member], None]
) -> None:
    """Proposes the removal, and calls `attack` with the member that leaves and the other one."""
    sim = Simulation(seed, founders=2, faulty_us=8 * SECOND)

    def remove() -> None:
        leader = sim.leader()
        if leader is None or leader.node.pending_configuration_index > leader.node.log.committed:
            sim.world.after(10 * MS, remove)
            return
        [follower] = (member for member in sim.members.values() if member is not leader)
        leaving, staying = (leader, follower) if leader_leaves else (follower, leader)
        leader.node.propose_configuration(Change(ChangeType.REMOVE, leaving.id))
        sim.changes += 1
        attack(sim, leaving, staying)
        leader.turn()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sim.faults, "plan", lambda: sim.world.after(4 * SECOND, remove))
        sim.run()
    assert sim.changes and sim.converged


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
