"""Tests that a follower's gateway resends the proposals that are lost, and no others."""

import itertools
from math import inf
from types import SimpleNamespace
from typing import Any

import pytest

from kvnode.server.gateway.context.deadlines import Deadlines
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.writes.open_proposals import OVERDUE, OWN_OPEN_MAX, OpenProposals

HOUR = 3600


class Follower:
    """Stands in for the rest of a gateway, with the time in whole seconds."""

    def __init__(self) -> None:
        self.now = 0
        self.sent: list[tuple[int, bytes]] = []
        self.numbers = itertools.count(1)
        self.proposer: Any = SimpleNamespace(
            own_open_count=0,
            deadlines=Deadlines(lambda: self.now, lambda *_: None, timeout=inf),
            open_writes=SimpleNamespace(
                is_wanted=lambda _: True, take_finished=list, give_up=lambda *_: None
            ),
            take_empty=lambda: (next(self.numbers), b"empty"),
        )
        consensus: Any = SimpleNamespace(
            send=lambda _, deadline, batch: self.sent.append((self.now, batch))
        )
        cluster: Any = SimpleNamespace(
            has_peers=True,
            timeout=7.0,
            reported_leader=2,
            leader=lambda: 2,
            leads_elsewhere=lambda: True,
        )
        loop: Any = SimpleNamespace(time=lambda: self.now, call_soon=lambda _: None)
        turns = TurnScheduler(loop, lambda: None)
        nobody: Any = None
        self.proposals = OpenProposals(nobody, self.proposer, nobody, consensus, cluster, turns, "")

    def propose(self, batch: bytes, deadline: float = inf) -> int:
        number = next(self.numbers)
        self.proposer.take_proposals = lambda: [(number, batch, deadline)]
        self.proposals.send_queued()
        return number

    def finish(self, *numbers: int | None) -> None:
        self.proposer.open_writes.take_finished = lambda: numbers
        self.proposals.forget_finished()
        self.proposals.check()

    def wait(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            self.proposals.tick(serving=True)
            self.proposals.check()

    def times_of(self, batch: bytes) -> list[int]:
        return [now for now, sent in self.sent if sent == batch]


def test_lost_proposal_is_resent_with_bounded_backoff() -> None:
    follower = Follower()
    follower.propose(b"lost")
    for _ in range(HOUR):
        follower.wait(1)
        if follower.proposals.empty_number:
            follower.finish(follower.proposals.empty_number)
    sent = follower.times_of(b"lost")
    pauses = [b - a for a, b in itertools.pairwise([*sent, HOUR])]
    assert pauses[0] <= 3 and max(pauses) <= OVERDUE.longest + 1


def test_slow_proposal_is_sent_once(caplog: pytest.LogCaptureFixture) -> None:
    follower = Follower()
    slow = follower.propose(b"slow")
    follower.wait(100)
    follower.propose(b"later")
    follower.finish(slow, follower.proposals.empty_number)
    assert follower.times_of(b"slow") == [0] and follower.times_of(b"later") == [100]
    times = follower.times_of(b"empty")  # they may be lost too
    assert max(b - a for a, b in itertools.pairwise([*times, 100])) <= OVERDUE.longest + 1
    assert "slow link" in caplog.text and "disk" not in caplog.text


def test_a_leader_that_is_back_gets_only_what_it_has_missed() -> None:
    follower = Follower()
    slow = follower.propose(b"slow")
    follower.propose(b"lost")
    follower.proposals.on_leader(is_new=False)
    follower.finish(slow, follower.proposals.empty_number)
    assert [batch for _, batch in follower.sent] == [b"slow", b"lost", b"empty", b"lost"]


@pytest.mark.parametrize(("open_count", "deadline"), [(OWN_OPEN_MAX, 7), (OWN_OPEN_MAX + 1, 12)])
def test_a_result_extends_only_a_write_that_has_waited_for_the_window(
    open_count: int, deadline: float
) -> None:
    """Otherwise the write has waited because its gateway was paused, and not for other writes."""
    follower = Follower()
    proposals, deadlines = follower.proposals, follower.proposer.deadlines
    deadlines.set_timeout(7)
    follower.propose(b"earlier")
    follower.proposer.own_open_count, follower.proposer.take_proposals = open_count, list
    proposals.send_queued()
    follower.now = 5
    deadlines.on_result(follower.now)
    follower.proposer.own_open_count = 0
    assert proposals.open[follower.propose(b"first", deadline=7)].deadline == deadline
    assert proposals.open[follower.propose(b"next", deadline=7)].deadline == 7
