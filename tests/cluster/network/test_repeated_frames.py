"""Checks that duplicated, delayed and reordered peer messages do no harm."""

import os
import time
from pathlib import Path

import pytest

from kvnode.client.client import Client
from tests.cluster.nemesis import Trial, trial
from tests.cluster.network.peer_proxy import PeerProxy
from tests.faults.history import Writers
from tests.support.servers.catch_up import (
    WAIT_SECONDS_MAX,
    fill,
    generation,
    left_over,
    short_log_cluster,
)
from tests.support.servers.cluster import Cluster
from tests.support.waiting import wait_until

FLAGS = ("--flush-interval", "200ms")
SEED = int(os.environ.get("KVNODE_SEED", "1"))
ALWAYS = (
    "append", "append-response", "heartbeat", "heartbeat-response", "propose", "read-index",
    "read-index-response",
)  # fmt: skip
VOTES = ("pre-vote", "pre-vote-response", "vote", "vote-response")  # rare, so repeat them all
SECONDS = 20


def under(proxy: PeerProxy, path: Path, **env: str) -> Cluster:
    made = Cluster(path, 3, *FLAGS, env=env)
    proxy.between(made)
    return made


def leader_and_process(made: Trial) -> None:
    """Forces two elections, so that messages from old terms arrive late."""
    leader = made.kill_leader()
    made.wait_ops()
    leader.start()
    made.kill_process(made.cluster.leader(), "consensus")
    made.wait_ops()


@pytest.mark.slow
def test_frames_are_duplicated_delayed_and_reordered(tmp_path: Path) -> None:
    proxy = PeerProxy(SEED, always=VOTES)
    with proxy, trial("repeated frames", lambda: under(proxy, tmp_path), pinned=True) as made:
        leader_and_process(made)
        made.wait_ops(200)
    print(proxy)
    proxy.seen(*ALWAYS, *VOTES)


@pytest.mark.slow
def test_duplicates_are_detected_when_deduplication_is_off(tmp_path: Path) -> None:
    """Proves that the check can fail, by disabling the window that deduplicates proposals."""
    proxy = PeerProxy(SEED)
    with (
        proxy,
        pytest.raises(AssertionError, match=r"doubled [1-9]"),
        trial("no window", lambda: under(proxy, tmp_path, KVNODE_TEST_NO_WINDOW="1")) as made,
    ):
        made.wait_ops(300)


@pytest.mark.slow
def test_repeated_frames_for_longer(tmp_path: Path) -> None:
    """Affects half of all messages while leaders are killed, suspended and shut down."""
    proxy = PeerProxy(SEED + 1, share=0.5, always=VOTES)
    with proxy, trial("repeated frames, long", lambda: under(proxy, tmp_path), pinned=True) as made:
        until = time.monotonic() + SECONDS
        while time.monotonic() < until:
            leader_and_process(made)
            with made.stopped(made.cluster.leader()):
                made.hold()
                made.wait_ops(20)
            made.cluster.leader().stop()  # it transfers leadership first
            made.wait_ops(20)
            made.cluster.start([n for n in made.cluster.nodes if not n.running()])
            made.wait_ops()
    print(proxy)
    proxy.seen(*ALWAYS, *VOTES)


@pytest.mark.slow
def test_snapshot_chunks_are_duplicated_delayed_and_reordered(tmp_path: Path) -> None:
    proxy = PeerProxy(SEED, always=("snapshot", "chunk", "chunk_ack"))
    made = short_log_cluster(tmp_path, "--snapshot-send-rate-bytes", "4MiB")
    proxy.between(made)
    with proxy:
        try:
            made.start()
            writers = Writers(made.endpoints, count=2, timeout=WAIT_SECONDS_MAX, pause=0.02)
            writers.start()
            for number in range(2):  # late chunks of the first transfer arrive during the second
                follower = made.followers()[number]
                before = generation(follower)
                follower.kill()
                fill(made.leader(), 900, b"repeated%d" % number)
                follower.begin()
                wait_until(lambda: generation(follower) > before)  # noqa: B023
                with Client(follower.endpoint, timeout=WAIT_SECONDS_MAX) as client:
                    client.put(b"fed", b"%d" % number)
            writers.wait_answered(100, WAIT_SECONDS_MAX)
            writers.finish()
            made.settle()
            wait_until(lambda: not any(left_over(node) for node in made.nodes))
            verdict = writers.check()
            print(f"\n{verdict}\n{proxy}")
            assert verdict.ok, verdict.notes
            made.stop()
        finally:
            made.kill()
    made.fsck()
    proxy.seen("chunk", "chunk_ack", "snapshot", "append")
