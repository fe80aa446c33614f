"""Tests snapshot transfers to a member that cannot catch up from the log, including crashes."""

from __future__ import annotations

import json
import os
import random
import shutil
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from kvnode.base.codes import Kind
from kvnode.client.client import Client
from kvnode.client.messages import put_batch
from kvnode.storage.layout import RECEIVED
from kvnode.storage.log.state import parse_name
from tests.faults.history import Writers
from tests.support.cluster import Cluster, applied, serving
from tests.support.node import Node

KEPT_BYTES = 256 * 1024
FLAGS = ("--flush-interval", "200ms", "--wal-segment-bytes", "65536")
VALUE = b"v" * 4000
RANDOM_ROUNDS = 8
FOUNDING = 5               # once the log starts after this index, an empty member needs a snapshot
WAIT_SECONDS_MAX = 240.0   # a process restart takes seconds on a busy machine


def short_log_cluster(
    path: Path, *flags: str, hosts: Sequence[tuple[str, Sequence[str]]] = (), **env: str
) -> Cluster:
    kept = {"KVNODE_TEST_LOG_KEPT_BYTES": str(KEPT_BYTES), **env}
    return Cluster(path, 3, *FLAGS, *flags, env=kept, hosts=hosts)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with serving(short_log_cluster(tmp_path)) as made:
        yield made


def fill(node: Node, count: int = 600, name: bytes = b"fill") -> None:
    """Writes enough data to push all previously applied entries out of the node's log."""
    before, _ = applied(node)
    with Client(node.endpoint, timeout=60) as client:
        for at in range(0, count, 20):
            items = [(b"%s/%06d" % (name, at + i), VALUE) for i in range(20)]
            client.wait(client.submit(Kind.PUT_BATCH, put_batch(items)))
    wait_until(lambda: first_index(node) > before + 1)


def first_index(node: Node) -> int:
    """Returns the index of the oldest entry in the log's files."""
    folder = node.data_dir / "member" / "wal"
    segments = [parse_name(str(folder), name) for name in os.listdir(folder)]
    return min(segment.first for segment in segments if segment is not None)


def generation(node: Node) -> int:
    return int((node.data_dir / "member" / "state" / "CURRENT").read_text())


def wait_until(done: Callable[[], bool]) -> None:
    until = time.monotonic() + WAIT_SECONDS_MAX
    while not done():
        assert time.monotonic() < until
        time.sleep(0.01)


def received(node: Node) -> int:
    """Returns how many bytes of an incoming snapshot have arrived, or 0 if there is none."""
    state = node.data_dir / "member" / "state"
    try:
        return sum(f.stat().st_size for p in left_over(node) for f in (state / p).glob("data.mdb"))
    except FileNotFoundError:
        return 0


def durable(node: Node) -> int:
    """Returns how many bytes of the incoming snapshot would survive a restart."""
    marks = [node.data_dir / "member" / "state" / p / RECEIVED for p in left_over(node)]
    return sum(int(mark.read_text().split()[2]) for mark in marks if mark.exists())


def resume_offset(node: Node) -> int:
    """Returns the offset at which the latest transfer started or resumed."""
    lines = [line for line in node.tail if '"here"' in line]
    return int(json.loads(lines[-1])["here"]) if lines else 0


def left_over(node: Node) -> list[str]:
    state = node.data_dir / "member" / "state"
    return [p.name for p in state.iterdir() if p.name.endswith(".incoming")]


def test_follower_that_was_down_too_long_receives_a_snapshot(cluster: Cluster) -> None:
    follower = cluster.followers()[0]
    follower.kill()
    fill(cluster.leader())
    assert generation(follower) == 1
    writers = Writers(cluster.endpoints, count=2, timeout=WAIT_SECONDS_MAX, pause=0.01)
    writers.start()
    follower.begin()
    wait_until(lambda: generation(follower) > 1)
    writers.wait_answered(200, WAIT_SECONDS_MAX)
    writers.finish()
    cluster.settle()
    assert not left_over(follower)
    verdict = writers.check()
    assert verdict.ok, f"{verdict}\n{verdict.notes}"


def test_wiped_member_receives_a_snapshot(cluster: Cluster) -> None:
    fill(cluster.leader())
    cluster.settle()
    wiped, *others = cluster.nodes
    wait_until(lambda: min(first_index(node) for node in others) > FOUNDING)   # either may lead
    cluster.kill()
    shutil.rmtree(wiped.data_dir / "member" / "state")
    shutil.rmtree(wiped.data_dir / "member" / "wal")
    cluster.start()
    cluster.settle()
    assert generation(wiped) == 2 and not left_over(wiped)


POINTS = (
    "applier:snapshot-copy", "applier:snapshot-copied", "consensus:snapshot-chunk",
    "consensus:snapshot-received", "consensus:snapshot-checked", "consensus:snapshot-sealed",
    "consensus:snapshot-sent", "consensus:snapshot-saved", "consensus:snapshot-durable",
    "consensus:snapshot-install", "applier:install", "applier:install-renamed",
    "applier:installed", "copier:copy-chunk",
)


@pytest.mark.slow
def test_processes_crash_at_every_step_of_a_transfer(tmp_path: Path) -> None:
    """Each failpoint fires once, on the first member that reaches it."""
    marks = tmp_path / "marks"
    marks.mkdir()
    made = short_log_cluster(
        tmp_path, KVNODE_FAILPOINT=",".join(f"{point}:1" for point in POINTS),
        KVNODE_FAILPOINT_DIR=str(marks),
    )
    try:
        made.start()
        follower = made.followers()[0]
        follower.kill()
        fill(made.leader())
        writers = Writers(made.endpoints, count=2, timeout=WAIT_SECONDS_MAX, pause=0.02)
        writers.start()
        follower.begin()
        wait_until(lambda: len(os.listdir(marks)) == len(POINTS))
        writers.wait_answered(50, WAIT_SECONDS_MAX)
        writers.finish()
        made.settle()
        wait_until(lambda: not left_over(follower))
        verdict = writers.check()
        assert verdict.ok, f"{verdict}\n{verdict.notes}"
        made.stop()
    finally:
        made.kill()
        print(sorted(os.listdir(marks)))
    made.fsck()


@pytest.mark.slow
def test_a_killed_receiver_resumes_and_a_new_leader_takes_over(tmp_path: Path) -> None:
    made = short_log_cluster(tmp_path, "--snapshot-send-rate-bytes", "1MiB")
    try:
        made.start()
        follower = made.followers()[0]
        follower.kill()
        fill(made.leader(), 1500)
        follower.begin()
        wait_until(lambda: durable(follower) >= 1 << 20)
        follower.kill()
        follower.begin()
        wait_until(lambda: resume_offset(follower) >= 1 << 20)
        wait_until(lambda: received(follower) > 4 << 20 or generation(follower) > 1)
        leader = made.leader()
        leader.kill()
        wait_until(lambda: generation(follower) > 1)
        leader.start()
        made.settle()
        wait_until(lambda: not left_over(follower))
        made.stop()
    finally:
        made.kill()
    made.fsck()


@pytest.mark.slow
def test_sender_stalls_and_resumes(tmp_path: Path) -> None:
    """The sender's consensus process is suspended during a transfer. It resumes after a new leader
    has sent its own snapshot."""
    made = short_log_cluster(tmp_path, "--snapshot-send-rate-bytes", "1MiB")
    try:
        made.start()
        follower = made.followers()[0]
        follower.kill()
        fill(made.leader(), 1500)
        follower.begin()
        wait_until(lambda: received(follower) > 1 << 20)
        stopped = made.leader()
        pid = stopped.process_ids()["consensus"]
        os.kill(pid, signal.SIGSTOP)
        try:
            wait_until(lambda: generation(follower) > 1)
            with Client(follower.endpoint, timeout=WAIT_SECONDS_MAX) as client:
                client.put(b"without it")
        finally:
            os.kill(pid, signal.SIGCONT)
        made.settle()
        wait_until(lambda: not left_over(follower))
        made.stop()
    finally:
        made.kill()
    made.fsck()


@pytest.mark.slow
def test_two_snapshots_close_together(cluster: Cluster) -> None:
    """The member is killed as soon as it installs a snapshot, and then needs another one."""
    follower = cluster.followers()[0]
    for number in range(3):
        before = generation(follower)
        follower.kill()
        fill(cluster.leader(), 300, b"close%d" % number)
        follower.begin()
        wait_until(lambda: generation(follower) > before)  # noqa: B023
    cluster.settle()
    wait_until(lambda: not left_over(follower))


@pytest.mark.slow
def test_sender_and_receiver_are_killed_at_random(tmp_path: Path) -> None:
    """Kills nodes and single processes on both sides at random points in repeated transfers."""
    seed = int(os.environ.get("KVNODE_SEED", "5"))
    rng = random.Random(seed)
    made = short_log_cluster(tmp_path, "--snapshot-send-rate-bytes", "2MiB")
    kills: Counter[str] = Counter()
    try:
        made.start()
        writers = Writers(made.endpoints, count=2, timeout=WAIT_SECONDS_MAX, pause=0.05)
        writers.start()
        for number in range(RANDOM_ROUNDS):
            follower = rng.choice(made.followers())
            before = generation(follower)
            follower.kill()
            fill(made.leader(), 300, b"random%d" % (number % 3))
            follower.begin()
            for _ in range(rng.randint(1, 3)):
                goal = rng.randint(0, 3 << 20)
                wait_until(lambda: received(follower) >= goal or generation(follower) > before)  # noqa: B023
                end = rng.choice(("sender", "receiver"))
                what = rng.choice(("node", "consensus", "applier"))
                node = made.leader() if end == "sender" else follower
                if what == "node":
                    node.kill()
                    node.begin()
                else:
                    wait_until(lambda: what in node.process_ids())  # noqa: B023
                    node.kill_process(what)
                kills[f"{end}'s {what}"] += 1
            wait_until(lambda: generation(follower) > before)  # noqa: B023
        writers.wait_answered(50, WAIT_SECONDS_MAX)
        writers.finish()
        made.settle()
        verdict = writers.check()
        print(f"\nseed {seed}: {RANDOM_ROUNDS} transfers, killed: {dict(kills)}; {verdict}")
        assert verdict.ok, f"{verdict}\n{verdict.notes}"
        made.stop()
    finally:
        made.kill()
    made.fsck()
