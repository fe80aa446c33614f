"""What a member reports and decides while databases are unverified, as large ones are for long."""

from unittest.mock import MagicMock, Mock

import pytest

from kvnode._core.shared.counters import GENERATION, QUARANTINE_PENDING
from kvnode.net.frames import Frame, StateHashes
from kvnode.net.peers.peer_frames import HashReport, PeerFrame
from kvnode.raft.types import Role
from kvnode.server.consensus.safeguards.integrity import IntegrityMonitor

SAME = {7: 100}
OTHER = {7: 200}


class Member:
    """Member 1 of three, with the hashes SAME."""

    def __init__(self, leader: int) -> None:
        self.seconds = 0
        self.counters: dict[int, int] = {}
        self.parts = parts = MagicMock()
        parts.loop.clock_us = lambda: self.seconds * 1_000_000
        parts.node = Mock(leader=leader, term=1, role=Role.LEADER if leader == 1 else Role.FOLLOWER)
        parts.node.configuration = Mock(voters=(1, 2, 3), members=lambda: (1, 2, 3))
        parts.members.net.reached = lambda: (2, 3)
        parts.applier = Mock(quarantined=False, floor=0, can_feed=bool)
        self.monitor = IntegrityMonitor(
            1, parts.loop, parts.node, parts.members, parts.applier, parts.proposals,
            parts.leadership_transfer, parts.outgoing, parts.incoming,
            Mock(get=self.counters.get, set=self.counters.__setitem__),
        )  # fmt: skip

    def exchange(self, *others: dict[int, int], verified: bool = True, after: int = 1) -> bool:
        """Runs one round of reports. Returns whether this member's had hashes."""
        self.seconds += after
        for sender, hashes in enumerate(others, start=2):
            self.monitor.on_report(sender, HashReport(False, 7, hashes))
        self.monitor.on_tick()
        self.monitor.on_state_hashes(StateHashes(verified, [], SAME).encode())
        sent = [call.args for call in self.parts.members.send.call_args_list]
        *_, report = (data for _, kind, data in sent if kind == PeerFrame.REPORT)
        return bool(HashReport.decode(report).hashes)

    def has_asked_for(self, frame: Frame) -> bool:
        return any(call.args[0] == frame for call in self.parts.applier.send.call_args_list)


def test_an_unverified_member_reports_no_hashes() -> None:
    member = Member(leader=2)
    assert not member.exchange(SAME, SAME, verified=False)
    assert member.exchange(SAME, SAME)


def test_a_new_copy_does_not_settle_a_dispute_of_its_sender() -> None:
    member = Member(leader=2)
    member.monitor.on_installed()
    assert not member.exchange(SAME, OTHER)
    assert member.exchange(SAME, {})


@pytest.mark.parametrize("verified", [False, True])
def test_only_a_verified_majority_causes_a_quarantine(verified: bool) -> None:
    member = Member(leader=2)
    member.exchange(OTHER, {}, verified=verified)
    assert not member.has_asked_for(Frame.QUARANTINE)
    member.exchange(OTHER, OTHER, verified=verified)
    assert member.has_asked_for(Frame.QUARANTINE)


def test_a_report_shows_0_8_that_it_is_verified() -> None:
    member = Member(leader=2)
    member.exchange(SAME, SAME)
    assert member.monitor.reported_hashes() == SAME


def test_a_corrupt_follower_waits_until_the_leader_is_verified() -> None:
    member = Member(leader=2)
    member.monitor.on_corruption("a wrong CRC")
    assert not member.exchange({}, SAME)
    assert member.counters[QUARANTINE_PENDING] and not member.has_asked_for(Frame.QUARANTINE)
    member.exchange(SAME, SAME)
    assert member.has_asked_for(Frame.QUARANTINE)


@pytest.mark.parametrize(("others", "seconds"), [([OTHER], 10), ([OTHER, {}], 600)])
def test_a_split_waits_for_a_voter_that_verifies(
    others: list[dict[int, int]], seconds: int
) -> None:
    member = Member(leader=1)
    member.exchange(*others)
    member.parts.outgoing.set_suspended.assert_called_with(True)
    member.exchange(*others, after=seconds)
    assert member.has_asked_for(Frame.SCRUB) and not member.monitor.alarmed
    member.exchange(*others)
    assert member.monitor.alarmed


@pytest.mark.parametrize("leader", [1, 2])
@pytest.mark.parametrize(("voters", "seconds"), [((1, 2), 10), ((1, 2, 3), 600)])
def test_a_split_that_only_a_new_copy_sees_raises_the_alarm(
    leader: int, voters: tuple[int, ...], seconds: int
) -> None:
    member = Member(leader)
    member.parts.node.configuration.voters = voters
    member.monitor.on_installed()
    assert not member.exchange(OTHER)
    member.exchange(OTHER, after=seconds)
    assert not member.monitor.alarmed
    assert not member.exchange(OTHER)
    assert member.monitor.alarmed


def test_a_split_waits_for_the_scrubber_and_ends_with_its_finding() -> None:
    member = Member(leader=2)
    member.parts.node.configuration.voters = (1, 2)
    member.exchange(OTHER, verified=False)
    member.exchange(OTHER, verified=False, after=600)
    member.monitor.on_corruption("a wrong CRC")
    member.exchange(OTHER, verified=False, after=600)
    assert not member.monitor.alarmed


def test_snapshots_that_crash_the_applier_are_refused_until_the_next_term() -> None:
    member = Member(leader=2)
    parts = member.parts
    parts.applier.quarantined = True
    for start, generation in enumerate([1, 1, 1, 2, 2, 3]):
        member.counters[GENERATION] = generation
        member.monitor.on_applier(Mock(), was_quarantined=start > 0)
        parts.incoming.set_accepts_repair.assert_called_with(generation < 3)
    parts.node.term = 2
    member.monitor.on_tick()
    parts.incoming.set_accepts_repair.assert_called_with(True)
