"""Lets a new member join slowly, so that a test can interrupt each step."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import grpc

from tests.faults.history import Writers
from tests.support.servers.catch_up import (
    BOOTSTRAP_ENTRIES,
    WAIT_SECONDS_MAX,
    fill,
    first_index,
    generation,
    left_over,
    received,
    short_log_cluster,
)
from tests.support.servers.cluster import Cluster, MemberNode
from tests.support.servers.membership import add, members, voter
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

RATE = 1 << 20
FILLED = 1500  # entries of 4 KB, which take a few seconds at RATE
STEP = 768 * 1024
PAUSE = 0.5  # between writes, so the log can hold those made during a transfer
KEPT_BYTES = 1 << 20


def throttled_cluster(path: Path, hosts: Sequence[tuple[str, Sequence[str]]] = ()) -> Cluster:
    """Returns a cluster that retains little log and sends snapshots at RATE."""
    return short_log_cluster(
        path,
        "--snapshot-send-rate-bytes",
        str(RATE),
        hosts=hosts,
        KVNODE_TEST_LOG_KEPT_BYTES=str(KEPT_BYTES),
    )


@contextlib.contextmanager
def joining(made: Cluster) -> Iterator[tuple[MemberNode, int]]:
    """Adds a member under write load, and yields it with its id once its snapshot starts to arrive.

    Afterwards, checks that it becomes a voter and that all members have the same state.
    """
    try:
        made.start()
        fill(made.leader(), FILLED)
        initial_members = list(made.nodes)
        wait_until(lambda: min(first_index(node) for node in initial_members) > BOOTSTRAP_ENTRIES)
        writers = Writers(made.endpoints, count=2, timeout=WAIT_SECONDS_MAX, pause=PAUSE)
        writers.start()
        late = made.new_node("late")
        ident = add(made.leader(), late.peer_url).member.ID
        late.begin()
        wait_until(lambda: received(late) > 0)
        yield late, ident
        wait_until(lambda: voter(made.leader(), ident))
        wait_until(lambda: not learns(made, late))
        assert generation(late) > 1 and not made.status(late).errors
        writers.wait_answered(50, WAIT_SECONDS_MAX)
        writers.finish()
        made.settle()
        wait_until(lambda: not left_over(late))
        verdict = writers.check()
        print(f"\n{verdict}")
        assert verdict.ok, f"{verdict}\n{verdict.notes}"
        made.stop()
    finally:
        made.kill()
    made.fsck()


def learns(made: Cluster, node: Node) -> bool:
    with contextlib.suppress(grpc.RpcError):
        return made.status(node).isLearner
    return True


def learner(node: Node, ident: int) -> bool:
    return any(ident == m.ID and m.isLearner for m in members(node))


def next_chunk(late: Node) -> Callable[[], bool]:
    """Returns a condition that holds once STEP more bytes of the snapshot have arrived."""
    goal = received(late) + STEP
    return lambda: received(late) >= goal
