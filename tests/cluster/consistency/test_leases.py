"""Checks that leases survive a leader failure, never expire early, and do expire eventually."""

import itertools
import json
import math
import os
import queue
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import grpc
import pytest

from kvnode._core.codec.messages import encode_lease
from kvnode.base.codes import Kind
from kvnode.client.client import Client
from kvnode.client.results import KeepAliveResult
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.consensus.leases.expiry import LIST_STEPS
from tests.oracle.requests import LeaseGrant
from tests.support.clients.binding import Binding
from tests.support.clients.outcomes import start
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.etcd import find, why_missing
from tests.support.servers.node import Node
from tests.support.servers.process import send_signal
from tests.support.waiting import wait_until

FLAGS = ("--flush-interval", "200ms")
WAIT_SECONDS_MAX = 240.0


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    env = {"KVNODE_TEST_LEASE_CHECKPOINT_SECONDS": "1"}
    with serving(Cluster(tmp_path, 3, *FLAGS, env=env)) as made:
        yield made


class Keeper(threading.Thread):
    """Keeps leases alive over a gRPC stream, and switches to the next member when it breaks.

    `lost` holds the leases reported as expired, and `rounds` counts the completed rounds. `gap` is
    the longest time from the start of one round to the end of the next. On a machine so slow that
    `gap` reaches the TTL, leases may legitimately expire.
    """

    def __init__(self, ports: list[int], leases: list[int], seconds: float) -> None:
        super().__init__(daemon=True)
        self.ports = ports
        self.leases = leases
        self.seconds = seconds
        self.lost: set[int] = set()
        self.rounds = self.broken = 0
        self.gap = 0.0
        self.sent = time.monotonic()
        self.ending = threading.Event()

    def run(self) -> None:
        for port in itertools.cycle(self.ports):
            if self.ending.is_set():
                return
            with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
                try:
                    self.keep(channel)
                except grpc.RpcError:
                    self.broken += 1
                    self.ending.wait(0.05)

    def keep(self, channel: grpc.Channel) -> None:
        """Sends keep-alives until the stream breaks or `ending` is set."""
        asked: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        call = channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")
        answers = call(iter(asked.get, None))
        while not self.ending.is_set():
            sending = time.monotonic()
            for lease in self.leases:
                asked.put(rpcpb.LeaseKeepAliveRequest(ID=lease).SerializeToString())
            for _ in self.leases:
                kept = rpcpb.LeaseKeepAliveResponse.FromString(next(answers))
                if kept.TTL <= 0:
                    self.lost.add(kept.ID)
            self.rounds += 1
            self.gap = max(self.gap, time.monotonic() - self.sent)
            self.sent = sending
            self.ending.wait(self.seconds)
        asked.put(None)


def grant_all(node: Node, count: int, ttl: int) -> list[int]:
    """Grants `count` leases through one member and returns their ids."""
    with Client(node.endpoint, timeout=WAIT_SECONDS_MAX) as client:
        return [client.grant(ttl).id for _ in range(count)]


def grant_at_once(node: Node, leases: range, ttl: int) -> None:
    with closing(Binding(node.endpoint)) as binding:
        binding.hello()
        binding.request(*((n, Kind.LEASE_GRANT, 0, LeaseGrant(n, ttl).encode()) for n in leases))
        binding.answer(leases[-1])


def listed(node: Node) -> set[int]:
    with Client(node.endpoint, timeout=WAIT_SECONDS_MAX) as client:
        return {found.id for found in client.leases().leases}


@pytest.mark.slow(seconds=8)
def test_all_members_list_more_leases_than_fit_into_a_turn(cluster: Cluster) -> None:
    leases = range(1, LIST_STEPS + 1)
    grant_at_once(cluster.leader(), leases, ttl=600)
    with ThreadPoolExecutor() as pool:
        assert all(found == set(leases) for found in pool.map(listed, cluster.nodes))


@pytest.mark.slow
def test_a_thousand_leases_outlive_the_leader_and_end_without_keep_alives(
    cluster: Cluster,
) -> None:
    ttl, leader = 8, cluster.leader()
    followers = [node for node in cluster.nodes if node is not leader]
    keepers = []
    for number, node in enumerate(cluster.nodes):
        ports = [n.port for n in cluster.nodes[number:] + cluster.nodes[:number]]
        granting = time.monotonic()
        keepers.append(Keeper(ports, grant_all(node, 333, ttl), ttl / 4))
        keepers[-1].sent = granting  # the first lease has been running since then
        keepers[-1].start()
    wait_until(lambda: all(keeper.rounds for keeper in keepers))
    leader.kill()
    before = [keeper.rounds for keeper in keepers]
    wait_until(lambda: all(k.rounds > b for k, b in zip(keepers, before, strict=True)))
    # Wait long enough that any lease that was not renewed would have expired.
    time.sleep(ttl + 2)
    there = [listed(node) for node in followers]
    for keeper in keepers:
        keeper.ending.set()
    for keeper in keepers:
        keeper.join(WAIT_SECONDS_MAX)
        assert not keeper.is_alive()
        print(
            f"\n{len(keeper.leases)} leases, longest without a keep-alive {keeper.gap:.2f} s, "
            f"streams broken {keeper.broken}, lost {len(keeper.lost)}"
        )
        if keeper.gap < ttl:
            assert not keeper.lost and all(set(keeper.leases) <= found for found in there)
    assert any(keeper.broken for keeper in keepers)
    wait_until(lambda: not listed(followers[0]))
    leader.start()


@pytest.mark.slow
def test_a_deposed_leader_renews_nothing(cluster: Cluster) -> None:
    """The leader's consensus process is suspended until it is deposed. The keep-alives queued in it
    must not succeed when it resumes."""
    deposed = cluster.leader()
    other = next(node for node in cluster.nodes if node is not deposed)
    with (
        Client(other.endpoint, timeout=WAIT_SECONDS_MAX) as client,
        Client(deposed.endpoint, timeout=WAIT_SECONDS_MAX) as waiting,
    ):
        leases = [client.grant(2).id for _ in range(20)]
        assert waiting.keep_alive(leases[0]).ttl == 2
        pid = deposed.process_ids()["consensus"]
        send_signal(pid, signal.SIGSTOP)
        try:
            asked = [
                start(waiting, Kind.LEASE_KEEP_ALIVE, encode_lease(lease, False))
                for lease in leases
            ]
            wait_until(lambda: not client.leases().leases)
        finally:
            os.kill(pid, signal.SIGCONT)
        times = []
        for pending in asked:
            times.append(KeepAliveResult.decode(pending.result()).ttl)
        assert times == [0] * len(leases)
        assert not client.leases().leases and not waiting.leases().leases


@pytest.mark.slow
def test_new_leader_preserves_the_remaining_ttl(cluster: Cluster) -> None:
    """The new leader uses the TTL checkpointed in the log (every second here), minus the time that
    has passed since."""
    granted = 600
    leader = cluster.leader()
    other = next(node for node in cluster.nodes if node is not leader)
    with Client(other.endpoint, timeout=WAIT_SECONDS_MAX) as client:
        lease = client.grant(granted).id
        wait_until(lambda: granted - 5 >= client.time_to_live(lease).ttl)
        before, asked = client.time_to_live(lease).ttl, time.monotonic()
        leader.kill()
        after = client.time_to_live(lease).ttl
        passed = time.monotonic() - asked
        print(f"\nTTL {before} of {granted} s; {after} on the new leader {passed:.2f} s later")
        assert before - math.ceil(passed) - 1 <= after <= before + 2
    leader.start()


def renew_each_once(node: Node, leases: list[int], stopped: threading.Event) -> dict[int, float]:
    """Sends a keep-alive every millisecond, until the `leases` are used up or `stopped` is set.

    Returns until when each renewed lease must live. A second keep-alive would hide a lost first.
    """
    sent_at: dict[int, float] = {}

    def requests() -> Iterator[bytes]:
        while leases and not stopped.wait(0.001):
            lease = leases.pop()
            sent_at[lease] = time.monotonic()
            yield rpcpb.LeaseKeepAliveRequest(ID=lease).SerializeToString()

    with grpc.insecure_channel(node.address) as channel:
        call = channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")
        answers = map(rpcpb.LeaseKeepAliveResponse.FromString, call(requests(), WAIT_SECONDS_MAX))
        return {kept.ID: sent_at[kept.ID] + kept.TTL for kept in answers if kept.TTL}


@pytest.mark.slow(seconds=45)
def test_no_lease_ends_early_in_rolling_restarts(tmp_path: Path) -> None:
    """A slow machine can only notice an end later, so it can't fail this test."""
    ttl, restarts, leases_per_restart = 20, 6, 500
    leases = range(1, restarts * leases_per_restart + 1)
    promised = dict.fromkeys(leases, time.monotonic() + ttl)
    with serving(Cluster(tmp_path, 3)) as cluster, ThreadPoolExecutor(1) as pool:
        grant_at_once(cluster.leader(), leases, ttl)
        time.sleep(ttl / 4)  # a lost keep-alive costs its lease at least this long
        renewed: dict[int, float] = {}
        for restart in range(restarts):
            leader, stopped = cluster.leader(), threading.Event()
            follower = next(node for node in cluster.nodes if node is not leader)
            renewing = pool.submit(renew_each_once, follower, [*leases[restart::restarts]], stopped)
            leader.stop()
            stopped.set()
            renewed |= renewing.result()
            leader.start()
        assert renewed
        promised |= renewed

        def have_all_ended() -> bool:
            living = listed(cluster.nodes[0])
            now = time.monotonic()
            early = {n: end - now for n, end in promised.items() if n not in living and now < end}
            assert not early, "these leases have ended so many seconds early"
            return not living

        wait_until(have_all_ended, "all leases expire", WAIT_SECONDS_MAX, pause=0.25)


@pytest.mark.slow(seconds=180)  # expiry alone takes 100 s, at 1,000 leases per second
def test_a_hundred_thousand_leases_are_kept_alive_through_the_leaders_death(
    tmp_path: Path,
) -> None:
    program = find("keeper")
    if program is None:
        pytest.skip(why_missing())
    made = Cluster(tmp_path, 3)
    try:
        made.start()
        endpoints = ",".join(f"127.0.0.1:{node.port}" for node in made.nodes)
        keeper = subprocess.Popen(
            [
                str(program),
                "-endpoints",
                endpoints,
                "-leases",
                "100000",
                "-ttl",
                "10",
                "-seconds",
                "40",
                "-conns",
                "21",
            ],
            stdout=subprocess.PIPE,
            text=True,
        )
        try:
            assert keeper.stdout is not None and keeper.stdout.readline() == "granted\n"
            leader = made.leader()
            with Client(made.endpoints, timeout=WAIT_SECONDS_MAX) as client:
                for _ in range(3):
                    client.put(b"the keeper has been at it")
                leader.kill()
                client.put(b"another leads")
            figures = json.loads(keeper.stdout.read())
        finally:
            keeper.kill()
            keeper.wait()
        print(f"\n{figures}")
        left = next(node for node in made.nodes if node is not leader)
        assert figures["lost"] == 0 and figures["left"] == 100_000 and figures["broken"] > 0
        wait_until(lambda: not listed(left), "all leases expire", WAIT_SECONDS_MAX, pause=1)
        leader.start()
        made.settle()
        made.stop()
    finally:
        made.kill()
    made.fsck()
