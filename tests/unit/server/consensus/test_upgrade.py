"""Tests the rounds of `upgrade finish`, with members that downgrade or fail meanwhile."""

from collections import deque
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from kvnode.base import versions
from kvnode.net.members import Member
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.server.consensus.upgrade import UpgradeDecision, UpgradeRounds
from kvnode.state.members import MemberTable

OLD, NEW = versions.FORMAT, versions.FORMAT + 1
TABLE = MemberTable.of(Member(n, f"n{n}", (), format=NEW, version="9") for n in (1, 2, 3))


@dataclass
class Files:
    recorded: int = OLD
    is_full: bool = False

    def format(self) -> int:
        return self.recorded

    def set_format(self, format: int) -> None:
        self.recorded = self.recorded if self.is_full else format


class Three:
    """Three members that have all published the new format. Member 1 leads."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.patch = patch
        self.reads = dict.fromkeys(TABLE.members, NEW)  # 0: it is down
        self.loop: Any = SimpleNamespace(now=0.0)
        self.frames: deque[tuple[int, ReceivedFrame]] = deque()
        self.files: dict[int, Any] = {n: Files() for n in self.reads}
        self.members: dict[int, Any] = {}
        for n in self.reads:
            node: Any = SimpleNamespace(id=n, leader=1, term=5)
            links: Any = SimpleNamespace(
                handlers={}, last_seen=self.reads, send=partial(self.send, n)
            )
            self.members[n] = UpgradeRounds(self.loop, node, links, self.files[n])

    def send(self, sender: int, to: int, kind: int, payload: bytes, urgent: bool) -> None:
        self.frames.append((to, ReceivedFrame(sender, kind, payload, b"", self.reads[sender])))

    def step(self, request: str = "first") -> UpgradeDecision | None:
        """Lets the leader take a turn, and delivers all frames."""
        self.patch.setattr(versions, "FORMAT", self.reads[1])
        verdict: UpgradeDecision | None = self.members[1].advance(
            request, TABLE._replace(format=OLD)
        )
        while self.frames:
            to, frame = self.frames.popleft()
            if self.reads[to]:
                self.patch.setattr(versions, "FORMAT", self.reads[to])
                self.members[to].members.handlers[frame.kind](frame)
        self.loop.now += 0.25
        return verdict

    def finish(self, request: str = "first") -> UpgradeDecision:
        return next(filter(None, (self.step(request) for _ in range(40))))

    def recorded(self) -> list[int]:
        return [files.recorded for files in self.files.values()]


@pytest.fixture
def three(monkeypatch: pytest.MonkeyPatch) -> Three:
    return Three(monkeypatch)


def test_every_member_records_the_format_before_it_is_proposed(three: Three) -> None:
    assert three.finish() == UpgradeDecision(NEW) and three.recorded() == [NEW] * 3


@pytest.mark.parametrize("steps", [0, 1])
@pytest.mark.parametrize(("reads", "why"), [(OLD, "reads formats up to"), (0, "does not respond")])
def test_a_member_that_downgrades_or_fails_stops_it(
    three: Three, steps: int, reads: int, why: str
) -> None:
    for _ in range(steps):
        assert three.step() is None  # it has passed the check
    three.reads[3] = reads
    assert three.finish().refusal.startswith(f"member n3 (3) {why}")
    assert three.recorded() == [OLD] * 3


def test_a_member_that_cannot_record_stops_it(three: Three) -> None:
    three.files[2].is_full = True
    assert "member n2 " in three.finish().refusal and three.recorded() == [OLD] * 3


def test_an_old_leader_names_itself(three: Three) -> None:
    three.reads[1] = OLD
    assert three.finish() == UpgradeDecision(
        NEW, f"member n1 (1) reads formats up to {OLD}, not {NEW}"
    )


def test_responses_of_an_earlier_term_do_not_count(three: Three) -> None:
    assert three.finish() == UpgradeDecision(NEW)
    for member in three.members.values():
        member.node.term += 2  # another leader may have taken the records back
    three.reads[2] = OLD
    assert "member n2 " in three.finish().refusal


def test_only_the_leader_takes_a_record_back_and_never_below_the_format(three: Three) -> None:
    three.finish()
    three.members[2].node.term += 1
    three.members[3].on_format(NEW)
    three.step("second")
    assert three.recorded() == [OLD, NEW, NEW]
