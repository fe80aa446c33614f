"""Checks that a leader that was suspended past the end of its read lease serves no stale reads.

A read that started before the suspension proves little. So these tests send reads to the suspended
member after the others have acknowledged newer writes, and add them to the checked history.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvnode.client.messages import range_request
from kvnode.proto import rpc_pb2 as rpcpb
from tests.cluster.nemesis import Trial, trial
from tests.support.cluster import Cluster
from tests.support.linear import KEYS, OK, OPTIONS, blank, shown, wait_until
from tests.support.node import Node

FLAGS = ("--flush-interval", "200ms", "--read-lease")
ANSWER_SECONDS = 20
PAUSES = (0.3, 0.7, 0.85, 1.0, 1.3)   # around the lease's end and the first elections


class Reader:
    """Reads from one member over an established connection and adds the results to the history."""

    numbers = itertools.count(100)   # client ids that the load does not use

    def __init__(self, made: Trial, node: Node) -> None:
        self.history = made.load.history
        self.channel = grpc.insecure_channel(node.address, OPTIONS)
        grpc.channel_ready_future(self.channel).result(ANSWER_SECONDS)
        self.open: list[tuple[dict[str, Any], Any]] = []
        self.answered = 0

    def ask(self) -> None:
        """Starts one read of each key without waiting for the responses."""
        call = self.channel.unary_unary("/etcdserverpb.KV/Range")
        for key in (f"r/{number}" for number in range(KEYS)):
            note = blank("get", next(self.numbers), key)
            note["call"] = time.monotonic_ns()
            future = call.future(range_request(key), timeout=ANSWER_SECONDS)
            future.add_done_callback(
                lambda _, note=note: note.update({"return": time.monotonic_ns()})
            )
            self.open.append((note, future))

    def close(self) -> None:
        """Waits for all reads and records the successful ones."""
        for note, future in self.open:
            if future.exception() is not None:
                continue
            answer = rpcpb.RangeResponse.FromString(future.result())
            wait_until("the callback", lambda: "return" in note)  # noqa: B023
            note |= {"result": OK, "revision": answer.header.revision, "shown": True,
                     "found": shown(answer.kvs)}
            self.history.lines.append(note)
            self.answered += 1
        self.channel.close()


def long_pause(made: Trial, role: str) -> int:
    """Suspends the leader, or one of its processes, until the others have accepted writes.

    Returns how many of the reads sent during the suspension succeeded.
    """
    leader = made.cluster.leader()
    others = [node for node in made.cluster.nodes if node is not leader]
    reader = Reader(made, leader)
    with made.stopped(leader, role):
        if role != "gateway":
            wait_until("another leader", lambda: made.leads(others))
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
def test_leader_is_suspended_past_its_lease(tmp_path: Path, count: int) -> None:
    name = f"read leases, sleep, {count}"
    with trial(name, lambda: Cluster(tmp_path, count, *FLAGS), pinned=True) as made:
        answered = [long_pause(made, role)
                    for role in ("", "consensus", "", "consensus", "applier", "gateway")]
        answered += short_pauses(made)
    print(f"successful reads from a suspended leader: {answered}")
    assert min(answered[:4]) > 0


@pytest.mark.slow
def test_leaders_with_leases_are_killed(tmp_path: Path) -> None:
    """A restarted member must honor a lease that it no longer remembers (`guard_until`)."""
    with trial("read leases, kills", lambda: Cluster(tmp_path, 3, *FLAGS), pinned=True) as made:
        for turn in range(6):
            if turn % 2:
                leader = made.kill_leader()
            else:
                leader = made.cluster.leader()
                made.kill_process(leader, "consensus")
            made.wait_ops()
            if turn % 2:
                leader.start()
            made.wait_ops(60)
