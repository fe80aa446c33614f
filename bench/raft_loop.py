"""Measures one turn of the Ready loop, without any I/O.

For a sole voter, a turn is propose -> ready -> on_persisted -> ready -> on_applied. For a leader of
three it also includes handling the followers' responses, but not the followers' own work. Prints
microseconds per turn. Divide by the batch size to get the cost per put.
"""

from __future__ import annotations

import argparse
import platform
import sys
import time
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from kvnode.base.ids import MemberID
from kvnode.raft.config import NodeConfig
from kvnode.raft.configuration import Configuration
from kvnode.raft.node import Node
from tests.raft.cluster import Cluster
from tests.raft.memory import MemoryStorage


def sole_leader() -> Node:
    """Returns a sole voter that is leader and has committed its first entry."""
    configuration = Configuration((MemberID(1),))
    storage = MemoryStorage(configuration)
    node = Node(
        NodeConfig(
            id=MemberID(1), random=Random(1), storage=storage, configuration=configuration
        )
    )
    node.campaign()
    while (ready := node.ready()) is not None:
        if ready.needs_persist:
            node.on_persisted(ready.number)
    return node


def measure(turns: int, proposals: int) -> float:
    """Returns the seconds per turn of a sole voter, with `proposals` proposals per turn."""
    node = sole_leader()
    data = b"x" * 4096
    began = time.perf_counter()
    for _ in range(turns):
        for _ in range(proposals):
            node.propose(data)
        ready = node.ready()
        node.on_persisted(ready.number)
        ready = node.ready()
        node.on_applied(ready.committed.last)
    return (time.perf_counter() - began) / turns


def measure_three(turns: int) -> float:
    """Returns the seconds per turn of a leader with two followers, with one proposal per turn."""
    cluster = Cluster(3, 1)
    leader = cluster.members[MemberID(1)]
    cluster.stabilize()
    leader.node.campaign()
    cluster.stabilize()
    node, data, spent = leader.node, b"x" * 4096, 0.0
    followers = [cluster.members[MemberID(2)].node, cluster.members[MemberID(3)].node]
    for _ in range(turns):
        responses = []
        began = time.perf_counter()
        node.propose(data)
        written = node.ready()
        spent += time.perf_counter() - began
        for follower in followers:
            for message in written.messages:
                if message.to == follower.id:
                    follower.step(message)
            while (ready := follower.ready()) is not None:
                responses += ready.messages + ready.messages_after_persist
                follower.on_persisted(ready.number)
        began = time.perf_counter()
        node.on_persisted(written.number)
        for message in responses:
            node.step(message)
        ready = node.ready()
        node.on_applied(ready.committed.last)
        spent += time.perf_counter() - began
    return spent / turns


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=50_000)
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    print(f"python {platform.python_version()} {platform.machine()}")
    for proposals in (1, 4):
        best = sorted(measure(arguments.turns, proposals) for _ in range(arguments.rounds))
        print(
            f"{proposals} proposals per turn: median {best[len(best) // 2] * 1e6:.2f} us,"
            f" best {best[0] * 1e6:.2f} us"
        )
    best = sorted(measure_three(arguments.turns // 4) for _ in range(arguments.rounds))
    print(
        f"leader of three, 1 proposal per turn: median {best[len(best) // 2] * 1e6:.2f} us,"
        f" best {best[0] * 1e6:.2f} us"
    )


if __name__ == "__main__":
    main()
