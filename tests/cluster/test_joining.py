"""Tests a new member that needs a snapshot to catch up.

The transfer must survive faults, and the member must then be promoted automatically.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import grpc
import pytest

from tests.cluster.test_membership import add, members
from tests.cluster.test_nemesis import voter
from tests.cluster.test_snapshots import (
    FOUNDING,
    WAIT_SECONDS_MAX,
    durable,
    fill,
    first_index,
    generation,
    left_over,
    received,
    resume_offset,
    short_log_cluster,
    wait_until,
)
from tests.faults.history import Writers
from tests.support.cluster import Cluster, MemberNode
from tests.support.node import Node

RATE = 1 << 20
FILLED = 1500              # entries of 4 KB, which take a few seconds at RATE
STEP = 768 * 1024
PAUSE = 0.5                # between writes, so the log can hold those made during a transfer
KEPT_BYTES = 1 << 20


def throttled_cluster(path: Path, hosts: Sequence[tuple[str, Sequence[str]]] = ()) -> Cluster:
    """Returns a cluster that retains little log and sends snapshots at RATE."""
    return short_log_cluster(
        path, "--snapshot-send-rate-bytes", str(RATE), hosts=hosts,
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
        founders = list(made.nodes)
        wait_until(lambda: min(first_index(node) for node in founders) > FOUNDING)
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


@pytest.mark.slow
def test_learner_is_killed_during_a_snapshot_transfer(tmp_path: Path) -> None:
    """Kills the learner, then some of its processes, and then the sending leader."""
    made = throttled_cluster(tmp_path)
    with joining(made) as (late, ident):
        wait_until(lambda: durable(late) > 0)
        late.kill()
        assert learner(made.leader(), ident)
        had = received(late)
        late.begin()
        wait_until(lambda: resume_offset(late) > 0)
        print(f"\n{had} bytes received, resumed at {resume_offset(late)}")
        for role in ("consensus", "applier"):
            wait_until(next_chunk(late))
            late.kill_process(role)
        wait_until(next_chunk(late))
        assert learner(made.leader(), ident) and generation(late) == 1
        leader = made.leader()
        leader.kill()
        wait_until(lambda: voter(made.leader(), ident))
        leader.start()
