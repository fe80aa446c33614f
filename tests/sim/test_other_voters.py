"""Asks the supervisor's question: do the other voters work without this member?"""

from collections.abc import Callable

import pytest

from kvnode.raft.quorum import VoteResult
from kvnode.server.supervisor.quorum_question import POLL_SECONDS, QuorumQuestion
from tests.sim.fault_free import FaultFreeCluster, fault_free_cluster
from tests.sim.member import Member


def end_applier(member: Member) -> None:
    """Unlike `lose_applier`, this starts no new one."""
    member.lose(member.applier)
    member.server.gone(member.applier.connection)


def ask(sim: FaultFreeCluster, member: Member) -> VoteResult:
    end_applier(member)
    question = QuorumQuestion(member.counters)
    question.ask(member.loop.clock_us() / 1e6)
    while question.is_open:
        sim.wait(POLL_SECONDS)
        answer = question.poll(member.loop.clock_us() / 1e6)
    return answer


FAULTS: dict[str, Callable[[Member, Member], object]] = {
    "none": lambda member, _: None,
    "killed": lambda member, _: member.crash(power=False),
    "frozen": lambda member, _: setattr(member, "frozen", True),
    "frozen applier": lambda member, _: setattr(member.applier, "frozen", True),
    "crashes too": lambda member, _: end_applier(member),
    "lacks entries": lambda member, _: setattr(
        member.consensus.integrity, "applied_for", lambda _: 1
    ),
    "cut off from the third": lambda member, third: member.sim.network.isolate(
        member.id, [third.id], inward=True, outward=True
    ),
}


@pytest.mark.parametrize("leads", [True, False], ids=["leader", "follower"])
@pytest.mark.parametrize("fault", FAULTS)
def test_only_working_voters_count(fault: str, leads: bool) -> None:
    """The fault begins together with the question, so all earlier reports are good."""
    with fault_free_cluster() as sim:
        sim.wait(1.2)
        faulty, follower = sim.others
        asking, third = (sim.first, follower) if leads else (follower, sim.first)
        FAULTS[fault](faulty, third)
        assert ask(sim, asking) == (VoteResult.WON if fault == "none" else VoteResult.LOST)


def test_the_restart_does_not_wait_for_a_member_that_is_down() -> None:
    with fault_free_cluster() as sim:
        sim.others[0].crash(power=False)
        asked_us = sim.world.now
        assert ask(sim, sim.first) == VoteResult.LOST
        assert sim.world.now - asked_us < 200_000
