"""Injects faults into a cluster while clients record a history, and then checks the result.

A `Trial` holds a running cluster, its load (tests/support/checkers/linear) and a count of the
faults. At the end, the history is checked, the members' states are compared, and `fsck` runs. The
fault tests in this folder are built on it.
"""

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import grpc

from tests.support.checkers.linear import Load, Verdict
from tests.support.servers.cluster import PROBE_SECONDS, Cluster
from tests.support.servers.node import Node
from tests.support.servers.process import send_signal

ELECTION_SECONDS = 1.0  # the default
LONG_SECONDS = 2.5 * ELECTION_SECONDS


@dataclass
class Totals:
    """Totals over all trials in a test run."""

    trials: int = 0
    faults: int = 0
    operations: int = 0
    acknowledged: int = 0
    lost: int = 0
    stale: int = 0
    doubled: int = 0
    outages: list[float] = field(default_factory=list)

    def add(self, faults: int, verdict: Verdict, outages: list[float]) -> None:
        self.trials += 1
        self.faults += faults
        self.operations += verdict.operations
        self.acknowledged += verdict.acknowledged
        self.lost += verdict.lost
        self.stale += verdict.stale
        self.doubled += verdict.doubled
        self.outages += outages

    def __str__(self) -> str:
        longest = f"{max(self.outages):.2f} s of {len(self.outages)}" if self.outages else "-"
        return (
            f"{self.trials} trials so far: {self.faults} faults, {self.operations} operations, "
            f"{self.acknowledged} writes acknowledged, lost {self.lost}, stale reads {self.stale}, "
            f"doubled {self.doubled}, longest write outage after a leader kill {longest}"
        )


TOTALS = Totals()


@contextlib.contextmanager
def suspended(node: Node, role: str = "") -> Iterator[None]:
    """Suspends a node during the block, or only the process `role` (may be "supervisor")."""
    if role == "supervisor":
        pids = [node.pid]
    elif role:
        pids = [pid for name, pid in node.process_ids().items() if name.startswith(role)]
    else:
        pids = node.pids()
    for pid in pids:
        send_signal(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


@dataclass
class Trial:
    """One cluster under faults."""

    name: str
    cluster: Cluster
    load: Load
    faults: int = 0
    kills_of_leaders: list[int] = field(default_factory=list)

    def wait_ops(self, more: int = 100) -> None:
        """Waits for the clients to complete `more` operations."""
        self.load.wait(more)

    def kill_leader(self) -> Node:
        """Kills all of the leader's processes and returns the node, without restarting it."""
        leader = self.cluster.leader()
        self.faults += 1
        self.kills_of_leaders.append(time.monotonic_ns())
        leader.kill()
        return leader

    def kill_process(self, node: Node, role: str) -> None:
        self.faults += 1
        node.kill_process(role)

    def stopped(self, node: Node, role: str = "") -> contextlib.AbstractContextManager[None]:
        """Counts a fault, and returns `suspended(node, role)`."""
        self.faults += 1
        return suspended(node, role)

    def leads(self, nodes: Sequence[Node]) -> bool:
        """Returns whether any reachable node in `nodes` reports that it is the leader."""
        for node in nodes:
            with contextlib.suppress(grpc.RpcError):
                status = self.cluster.status(node, PROBE_SECONDS)
                if status.leader and status.leader == status.header.member_id:
                    return True
        return False

    @staticmethod
    def hold(seconds: float = LONG_SECONDS) -> None:
        """Lets a fault persist, by default beyond an election timeout. Not for synchronization."""
        time.sleep(seconds)

    def judge(self) -> None:
        """Checks the history and the members' states. All members must be running again."""
        self.load.finish()
        self.cluster.settle()
        verdict = self.load.verdict()
        index, digest = self.cluster.settle()
        history, kills = self.load.history, self.kills_of_leaders
        text = f"{self.name}: {self.faults} faults, {verdict}; states equal at {index}"
        for name, protocol in (("all", None), ("gRPC", 0), ("native", 1)):
            if outages := [history.outage(since, protocol) for since in kills]:
                text += f"; write outages ({name}): " + ", ".join(f"{o:.2f}" for o in outages)
        TOTALS.add(self.faults, verdict, [history.outage(since) for since in kills])
        print(f"\n{text}")
        assert digest and verdict.ok, "\n".join([text, *verdict.notes])


@contextlib.contextmanager
def trial(
    name: str,
    make: Callable[[], Cluster],
    clients: int = 2,
    timeout: float = 12,
    pinned: bool = False,
) -> Iterator[Trial]:
    """Starts a cluster under load and yields the trial. Then checks it, stops it and runs fsck."""
    cluster = make()
    try:
        cluster.start()
        with under_load(name, cluster, count=clients, timeout=timeout, pinned=pinned) as made:
            yield made
        cluster.stop()
    finally:
        cluster.kill()
    cluster.fsck()


@contextlib.contextmanager
def under_load(name: str, cluster: Cluster, **options: Any) -> Iterator[Trial]:
    """Yields the trial of a running cluster, and then checks it. `options` are those of `Load`."""
    hosts = [node.address for node in cluster.nodes]
    load = Load(hosts, [node.endpoint for node in cluster.nodes], **options).start()
    try:
        made = Trial(name, cluster, load)
        made.wait_ops()
        yield made
        made.judge()
    finally:
        for thread in (*load.threads, *load.event_readers):
            thread.ending.set()
