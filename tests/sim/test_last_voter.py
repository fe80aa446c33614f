"""Two voters become one, and the one that stays loses power just after the commit."""

from __future__ import annotations

import pytest

from kvnode.raft.configuration import Change, ChangeType
from tests.sim.simulation import Simulation
from tests.sim.world import SECOND, SafetyError

POLL_US = 50


def run(leader_leaves: bool) -> None:
    sim = Simulation(1, founders=2, faulty_us=8 * SECOND)

    def remove() -> None:
        leader = sim.leader()
        assert leader is not None
        [follower] = (member for member in sim.members.values() if member is not leader)
        leaving, staying = (leader, follower) if leader_leaves else (follower, leader)

        def cut_power_after_commit() -> None:
            if leaving.id in leader.node.configuration.voters:
                sim.world.after(POLL_US, cut_power_after_commit)
            else:
                staying.crash(power=True)  # it starts again at the end of the run

        staying.slow_disk = True
        leader.node.propose_configuration(Change(ChangeType.REMOVE, leaving.id))
        leader.turn()
        cut_power_after_commit()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sim.faults, "plan", lambda: sim.world.after(4 * SECOND, remove))
        sim.run()
    assert sim.converged


def test_the_leader_removes_the_follower() -> None:
    run(leader_leaves=False)


@pytest.mark.xfail(
    raises=SafetyError, strict=True, reason="it exits while the follower still needs its vote"
)
def test_the_leader_removes_itself() -> None:
    run(leader_leaves=True)
