"""Checks that a leader that was suspended until it had a successor serves no stale reads.

A read that started before the suspension proves little. So these tests send reads to the suspended
member after the others have acknowledged newer writes, and add them to the checked history.
"""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.consistency.stale_reads import Reader
from tests.cluster.nemesis import Trial, trial
from tests.support.servers.cluster import Cluster
from tests.support.waiting import wait_until

FLAGS = ("--flush-interval", "200ms")
PAUSES = (0.3, 0.7, 0.85, 1.0, 1.3)  # around the first elections


def long_pause(made: Trial, role: str) -> int:
    """Suspends the leader, or one of its processes, until the others have accepted writes.

    Returns how many of the reads sent during the suspension succeeded.
    """
    leader = made.cluster.leader()
    others = [node for node in made.cluster.nodes if node is not leader]
    reader = Reader(made, leader)
    with made.stopped(leader, role):
        if role != "gateway":
            wait_until(lambda: made.leads(others), "another leader")
        made.wait_ops(40)
        reader.ask()
    reader.close()
    made.wait_ops(60)
    return reader.answered


def short_pauses(made: Trial) -> Iterator[int]:
    """Suspends the leader briefly while reading from it. Yields the counts of successful reads."""
    for seconds in PAUSES:
        leader = made.cluster.leader()
        reader = Reader(made, leader)
        with made.stopped(leader):
            until = time.monotonic() + seconds
            while time.monotonic() < until:
                made.hold(0.1)
                reader.ask()
        reader.close()
        made.wait_ops(40)
        yield reader.answered


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 5])
def test_a_suspended_leader_serves_no_stale_reads(tmp_path: Path, count: int) -> None:
    name = f"suspended leader, {count}"
    with trial(name, lambda: Cluster(tmp_path, count, *FLAGS), pinned=True) as made:
        answered = [
            long_pause(made, role)
            for role in ("", "consensus", "", "consensus", "applier", "gateway")
        ]
        answered += short_pauses(made)
    print(f"successful reads from a suspended leader: {answered}")
    assert min(answered[:4]) > 0
