"""Tests what consensus reports to the peer network when the member table changes."""

from copy import deepcopy
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from kvnode.base.errors import PeerError
from kvnode.base.integer_types import MemberID
from kvnode.config.node_config import Config
from kvnode.net.frames import Members
from kvnode.net.members import Member
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.raft.configuration import Configuration
from kvnode.server.consensus.membership.membership import Membership
from kvnode.server.consensus.safeguards.stale_copy_detector import StaleCopyDetector
from kvnode.server.process import InitialMember
from kvnode.state.members import MemberTable

IDS = tuple(map(MemberID, (1, 2, 3)))


def test_start_count_of_a_member_is_kept_until_it_is_removed() -> None:
    reported: list[Any] = []
    net = SimpleNamespace(set_known=lambda *known: reported.append(deepcopy(known)))
    links: Any = SimpleNamespace(handlers={}, net=net, set_members=lambda urls, listen: None)
    node: Any = SimpleNamespace(configuration=Configuration(IDS), config=Mock())
    start = Mock(config=Config(), member=9, initial_members=())
    guard = StaleCopyDetector(start, Mock(), node, links, Mock(load=dict))
    membership = Membership(
        start, Mock(), node, Mock(), [], Mock(), links, Mock(), guard, Mock(), Mock()
    )

    def learn(*members: int) -> None:
        rows = [Member(member, "", (), incarnation=member << 32) for member in members]
        removed = frozenset(IDS) - {*members}
        table = MemberTable.of(rows)._replace(removed=removed)
        membership.on_table(Members(1, table.encode()).encode())

    learn(1, 2, 3)
    node.configuration = Configuration(IDS[:2])
    learn(1, 2)
    assert [(removed, starts) for removed, starts, _ in reported] == [
        (frozenset(), {1: 1 << 32, 2: 2 << 32, 3: 3 << 32}),
        (frozenset({3}), {1: 1 << 32, 2: 2 << 32}),
    ]


def restarted(*configuration: int) -> Any:
    """Returns the membership of initial member 3 before its applier has reported a table."""
    links = Mock(handlers={}, admitted=set())
    node = Mock(
        configuration=Configuration(tuple(map(MemberID, configuration))), configuration_index=7
    )
    start = Mock(
        config=Config(), member=3, initial_members=[InitialMember(id, "", ()) for id in IDS]
    )
    return Membership(
        start, Mock(), node, Mock(), [], Mock(), links, Mock(), Mock(known={}), Mock(), Mock()
    )


def refuse(membership: Any, sender: int, kind: PeerFrame) -> None:
    membership.applied.members.handlers[kind](ReceivedFrame(sender, kind, b"why", b""))


def test_a_recovered_member_connects_only_when_it_knows_whom_it_has_removed() -> None:
    """The old members may have a leader of their own, whose entries must not reach this log."""
    membership = restarted(3)
    membership.applied.connect()
    membership.applied.members.set_members.assert_not_called()
    table = MemberTable.of([Member(3, "", ())])._replace(removed=frozenset(IDS[:2]), format=2)
    membership.on_table(Members(7, table.encode()).encode())
    membership.applied.members.set_members.assert_called_once_with({3: ()}, listen=True)


@pytest.mark.parametrize("kind", [PeerFrame.REMOVED, PeerFrame.OLD_COPY])
def test_a_former_member_cannot_fence_off_a_member_that_replays_its_log(kind: PeerFrame) -> None:
    membership = restarted(3, 4)
    refuse(membership, 1, kind)
    assert not membership.exclusion.exit_reason
    refuse(membership, 4, kind)
    assert membership.exclusion.exit_reason


def test_a_member_that_has_recorded_this_start_cannot_call_it_a_copy() -> None:
    membership = restarted(*IDS)
    membership.applied.members.admitted.add(1)
    with pytest.raises(PeerError, match="has recorded this start"):
        refuse(membership, 1, PeerFrame.OLD_COPY)
    assert not membership.exclusion.exit_reason
    refuse(membership, 1, PeerFrame.REMOVED)
    assert membership.exclusion.exit_reason
