"""Tests that unanswered proposals are resent at bounded intervals."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from kvnode.server.gateway.open_proposals import REPEAT_SECONDS_MAX, OpenProposals

HOUR = 3600


def test_lost_proposal_is_resent_with_bounded_backoff() -> None:
    now = [0.0]
    sent: list[float] = []
    proposer: Any = SimpleNamespace(
        own_open_count=0, take_proposals=lambda: [(5, b"")], give_up=lambda *_: None
    )
    consensus: Any = SimpleNamespace(send=lambda *_: sent.append(now[0]))
    cluster: Any = SimpleNamespace(
        several=True, timeout=7.0, reported_leader=2, leads_elsewhere=lambda: True
    )
    loop = SimpleNamespace(time=lambda: now[0])
    turns: Any = SimpleNamespace(loop=loop, soon=lambda: None)
    nobody: Any = None
    proposals = OpenProposals(proposer, nobody, consensus, cluster, turns, "")
    proposals.send_queued()
    for second in range(1, HOUR):
        now[0] = float(second)
        proposals.tick(True)
    pauses = [b - a for a, b in zip(sent, [*sent[1:], HOUR], strict=True)]
    assert pauses[0] <= 3 and max(pauses) <= REPEAT_SECONDS_MAX + 1
