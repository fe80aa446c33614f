"""Tests what consensus reports to the peer network when the member table changes."""

from __future__ import annotations

from copy import deepcopy
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from kvnode._core.raft.configuration import Configuration
from kvnode.base.config import Config
from kvnode.base.ids import MemberID
from kvnode.net.frames import Members
from kvnode.net.members import Member
from kvnode.server.consensus.membership import Membership
from kvnode.server.consensus.starts import Starts
from kvnode.state.members import MemberTable

IDS = tuple(map(MemberID, (1, 2, 3)))


def test_start_count_of_a_leaving_member_is_kept_until_the_joint_change_ends() -> None:
    """The member still votes until then, so peers must be able to detect a stale copy of it."""
    reported: list[Any] = []
    net = SimpleNamespace(set_known=lambda *known: reported.append(deepcopy(known)))
    links: Any = SimpleNamespace(handlers={}, net=net, set_members=lambda urls, listen: None)
    node: Any = SimpleNamespace(configuration=Configuration(IDS))
    start: Any = SimpleNamespace(config=Config(), member=9, founders=())
    starts = Starts(start, Mock(), node, links, Mock(load=dict))
    membership = Membership(start, Mock(), node, Mock(), [], links, starts, Mock())

    def learn(*members: int) -> None:
        rows = [Member(member, "", (), starts=10 * member) for member in members]
        removed = frozenset(IDS) - {*members}
        table = MemberTable.of(rows)._replace(removed=removed)
        membership.on_table(Members(1, table.encode()).encode())

    learn(1, 2, 3)
    node.configuration = Configuration(IDS[:2], outgoing=IDS)
    learn(1, 2)
    node.configuration = Configuration(IDS[:2])
    learn(1, 2)
    assert [(removed, starts) for removed, starts, _ in reported] == [
        (frozenset(), {1: 10, 2: 20, 3: 30}),
        (frozenset(), {1: 10, 2: 20, 3: 30}),
        (frozenset({3}), {1: 10, 2: 20}),
    ]
