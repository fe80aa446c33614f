"""Tests the native client while members crash, stall or lose their quorum."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.errors import UnavailableError, UncertainError
from kvnode.base.wire.protocol import Opcode
from kvnode.client.client import Client
from kvnode.proto.kvnodepb_pb2 import PublishRequest
from tests.support.clients.binding import Binding, put
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import Node
from tests.support.servers.process import send_signal
from tests.support.waiting import wait_until

WAIT_SECONDS = 60.0


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with serving(Cluster(tmp_path, 3)) as made:
        yield made


def endpoints_from(cluster: Cluster, first: Node) -> list[str]:
    """Returns all endpoints, starting with `first`, which the client uses until it fails."""
    others = [node for node in cluster.nodes if node is not first]
    return [node.endpoint for node in (first, *others)]


@pytest.mark.slow(seconds=15)
def test_a_large_write_becomes_late_only_without_a_leader(tmp_path: Path) -> None:
    """The follower is stopped, so the leader holds the write until it steps down.

    Stepping down and the next election each take up to two election timeouts. Together they must
    be shorter than the request timeout, which is 5 s plus two election timeouts.
    """
    with serving(Cluster(tmp_path, 2, "--election-timeout=1500")) as cluster:
        leader, (follower,) = cluster.leader(), cluster.followers()
        with closing(Binding(leader.endpoint)) as client:
            client.hello()
            follower.signal_processes(signal.SIGSTOP, "consensus")
            client.request((1, Kind.PUT, 0, put(b"k", bytes(300_000))))
            client.send(Opcode.PING)
            assert client.receive()[0] == Opcode.RECEIVING
            wait_until(lambda: not cluster.status(leader).leader, "no leader")
            client.send(Opcode.PING)
            assert client.receive()[0] == Opcode.PONG
            follower.signal_processes(signal.SIGCONT, "consensus")
            assert client.answer(1).code == Code.OK


@pytest.mark.slow(seconds=15)
def test_writes_that_are_large_together_do_not_become_late(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 2, "--election-timeout=3000")) as cluster, ExitStack() as stack:
        leader, (follower,) = cluster.leader(), cluster.followers()
        clients = [stack.enter_context(closing(Binding(leader.endpoint))) for _ in range(3)]
        for client in clients:
            client.hello()
        follower.signal_processes(signal.SIGSTOP, "consensus")
        stack.callback(follower.signal_processes, signal.SIGCONT, "consensus")
        responses = Opcode.PONG, Opcode.RECEIVING, Opcode.PONG
        for client, size, response in zip(clients, (150_000, 150_000, 10), responses, strict=True):
            client.request((1, Kind.PUT, 0, put(b"k", bytes(size))))
            client.send(Opcode.PING)
            assert client.receive()[0] == response


@pytest.mark.slow(seconds=15)
def test_a_gateway_that_reads_nobody_keeps_its_large_writers(tmp_path: Path) -> None:
    """With so little memory, one write of 6 MB stops the reading until it has been replicated."""
    flags = "--election-timeout=3000", "--memory-limit-bytes=160MiB", "--gateways=1"
    large = PublishRequest(puts=[{"key": b"%d" % n, "value": bytes(10**6)} for n in range(6)])
    with serving(Cluster(tmp_path, 2, *flags)) as cluster:
        leader, (follower,) = cluster.leader(), cluster.followers()
        with (
            closing(Binding(leader.endpoint)) as first,
            closing(Binding(leader.endpoint)) as unread,
        ):
            first.hello()
            unread.hello()
            follower.signal_processes(signal.SIGSTOP, "consensus")
            try:
                first.request((1, Kind.PUBLISH, 0, large.SerializeToString()))
                assert first.receive()[0] == Opcode.RECEIVING
                unread.request((1, Kind.PUT, 0, put(b"k", bytes(300_000))))
                assert unread.receive()[0] == Opcode.RECEIVING
            finally:
                follower.signal_processes(signal.SIGCONT, "consensus")


@pytest.mark.slow(seconds=20)
def test_client_survives_failover_and_reports_a_lost_quorum(
    cluster: Cluster,
) -> None:
    leader = cluster.leader()
    with Client(endpoints_from(cluster, leader), timeout=WAIT_SECONDS) as client:
        client.put("k", "1")
        killed = time.monotonic()
        leader.kill()
        client.put("k", "2")
        print(f"\nkilled leader: the next write took {time.monotonic() - killed:.2f} s")
        assert client.get("k").version == 2
    leader.start()
    cluster.settle()

    alone, *others = cluster.nodes
    for node in others:
        node.kill()
    with Client(alone.endpoint) as client:
        # No session can be opened now, but serializable reads do not need one.
        assert client.get("k", serializable=True).value == b"2"
        wait_until(lambda: not client.status().leader)
        message = r"nothing was changed.*this member sees no leader"
        with pytest.raises(UnavailableError, match=message):
            client.get("k")
        with pytest.raises((UnavailableError, UncertainError)):
            client.put("k", "3", timeout=0.5)
        assert client.get("k", serializable=True).value == b"2"
        assert len(client.member_list(serializable=True).members) == 3
        with pytest.raises(UnavailableError):
            client.member_list(timeout=0.5)
    cluster.start(others)


@pytest.mark.slow
def test_client_fails_over_from_a_stalled_leader(cluster: Cluster) -> None:
    for role in ("gateway", "consensus", "applier", "all"):
        leader = cluster.leader()
        pids = leader.pids() if role == "all" else [
            pid for name, pid in leader.process_ids().items() if name.startswith(role)
        ]  # fmt: skip
        with Client(endpoints_from(cluster, leader), timeout=WAIT_SECONDS) as client:
            client.put(role, "1")
            for pid in pids:
                send_signal(pid, signal.SIGSTOP)
            stopped = time.monotonic()
            try:
                client.put(role, "2")
                took = time.monotonic() - stopped
                assert client.get(role).version == 2
            finally:
                for pid in pids:
                    os.kill(pid, signal.SIGCONT)
        print(f"\nstopped {role} of the leader: the next write took {took:.2f} s")
        cluster.settle()


@pytest.mark.slow(seconds=60)
def test_watch_fails_over_from_a_stalled_applier(cluster: Cluster) -> None:
    """That member still answers PINGs."""
    leader = cluster.leader()
    follower = next(node for node in cluster.nodes if node is not leader)
    with (
        Client(endpoints_from(cluster, follower)) as client,
        Client(leader.endpoint) as writer,
        client.watch("k") as events,
    ):
        writer.put("k", "1")
        assert next(events).kv.value == b"1"
        follower.signal_processes(signal.SIGSTOP, "applier")
        try:
            writer.put("k", "2")
            assert next(events).kv.value == b"2"
        finally:
            follower.signal_processes(signal.SIGCONT, "applier")
