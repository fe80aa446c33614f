"""Tests snapshot transfers, with crashes, to a member that cannot catch up from the Raft log."""

import os
import random
import shutil
import signal
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.client.client import Client
from tests.faults.history import Writers
from tests.support.servers.catch_up import (
    BOOTSTRAP_ENTRIES,
    WAIT_SECONDS_MAX,
    cut_logs,
    durable,
    fill,
    first_index,
    generation,
    left_over,
    received,
    resume_offset,
    short_log_cluster,
)
from tests.support.servers.cluster import Cluster, serving
from tests.support.waiting import wait_until

RANDOM_ROUNDS = 8


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with serving(short_log_cluster(tmp_path)) as made:
        yield made


@pytest.mark.slow(seconds=20)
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


@pytest.mark.smoke
def test_wiped_member_receives_a_snapshot(cluster: Cluster) -> None:
    fill(cluster.leader())
    cluster.settle()
    wiped, *others = cluster.nodes
    wait_until(
        lambda: min(first_index(node) for node in others) > BOOTSTRAP_ENTRIES
    )  # either may lead
    cluster.kill()
    shutil.rmtree(wiped.data_dir / "member" / "state")
    shutil.rmtree(wiped.data_dir / "member" / "wal")
    # With this file, it would know that it has lost its log, and would refuse to start.
    (wiped.data_dir / "member" / "known-starts").unlink(missing_ok=True)
    cluster.start()
    cluster.settle()
    assert generation(wiped) == 2 and not left_over(wiped)


POINTS = (
    "applier:snapshot-copy",
    "applier:snapshot-copied",
    "consensus:snapshot-chunk",
    "consensus:snapshot-received",
    "consensus:snapshot-checked",
    "consensus:snapshot-sealed",
    "consensus:snapshot-sent",
    "consensus:snapshot-saved",
    "consensus:snapshot-durable",
    "consensus:snapshot-install",
    "applier:install",
    "applier:install-renamed",
    "applier:installed",
    "copier:copy-chunk",
)


@pytest.mark.slow
def test_processes_crash_at_every_step_of_a_transfer(tmp_path: Path) -> None:
    """Each failpoint fires once, on the first member that reaches it."""
    fired = tmp_path / "fired"
    fired.mkdir()
    made = short_log_cluster(
        tmp_path,
        KVNODE_FAILPOINT=",".join(f"{point}:1" for point in POINTS),
        KVNODE_FAILPOINT_DIR=str(fired),
    )
    try:
        made.start()
        follower = made.followers()[0]
        follower.kill()
        fill(made.leader())
        writers = Writers(made.endpoints, count=2, timeout=WAIT_SECONDS_MAX, pause=0.02)
        writers.start()
        follower.begin()
        wait_until(lambda: len(os.listdir(fired)) == len(POINTS))
        writers.wait_answered(50, WAIT_SECONDS_MAX)
        writers.finish()
        made.settle()
        wait_until(lambda: not left_over(follower))
        verdict = writers.check()
        assert verdict.ok, f"{verdict}\n{verdict.notes}"
        made.stop()
    finally:
        made.kill()
        print(sorted(os.listdir(fired)))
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
    for _ in range(3):
        before = generation(follower)
        follower.kill()
        # The leader may keep extra log for the last receiver, so no fixed amount is enough.
        leader = cluster.leader()
        with Client(leader.endpoint, timeout=60) as client:
            cut_logs(cluster, [leader], client)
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
