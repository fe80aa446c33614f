"""A node with four gateways keeps the limits of one, also while a gateway is frozen or dead."""

import os
import signal
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import grpc
import pytest

from kvnode.base.limits import OPEN_SCANS_MAX
from kvnode.client.client import Client
from kvnode.proto.rpc_pb2 import TxnResponse
from tests.cluster.nemesis import suspended
from tests.faults.processes.health import is_blamed, is_live, metric
from tests.oracle.requests import Delete, Put, Txn
from tests.support.clients.http_requests import ask
from tests.support.servers.node import Node
from tests.support.servers.process import cpu_seconds
from tests.support.waiting import wait_until

GATEWAYS = range(4)
PENDING = "etcd_server_proposals_pending"
pytestmark = pytest.mark.slow(seconds=15)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with Node(tmp_path / "data", "--gateways=4") as made:
        yield made
    made.fsck()


@pytest.fixture
def txns(node: Node) -> Iterator[list[grpc.UnaryUnaryMultiCallable]]:
    """Yields the method Txn on a connection to each gateway."""
    with ExitStack() as stack:
        methods = []
        for number in GATEWAYS:
            channel = grpc.insecure_channel(node.address, [("grpc.use_local_subchannel_pool", 1)])
            stack.enter_context(channel)
            methods.append(
                channel.unary_unary("/etcdserverpb.KV/Txn", Txn.encode, TxnResponse.FromString)
            )
            with node.only_gateway(number):
                methods[-1](Txn(), 60)
        yield methods


def put_with_scans(count: int) -> Txn:
    return Txn(success=(Put(b"k"), *[Delete(b"a", b"b")] * count))


def connection_counts(node: Node) -> list[int]:
    """Returns the number of each gateway's connections to the client port, in ascending order."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    established = {
        f"socket:[{row[9]}]"
        for row in rows
        if row[1].endswith(f":{node.port:04X}") and row[3] == "01"
    }
    pids = node.process_ids()
    counts = [0 for _ in GATEWAYS]
    for number in GATEWAYS:
        for link in Path(f"/proc/{pids[f'gateway-{number}']}/fd").iterdir():
            with suppress(FileNotFoundError):
                counts[number] += os.readlink(link) in established
    return sorted(counts)


def test_connections_are_spread_evenly(tmp_path: Path) -> None:
    def connect(count: int) -> list[int]:
        total = sum(connection_counts(node)) + count
        for _ in range(count):
            stack.enter_context(socket.create_connection(("127.0.0.1", node.port)))
        wait_until(lambda: sum(connection_counts(node)) == total, "all are accepted")
        return connection_counts(node)

    patient = {"KVNODE_TEST_DEFERRALS_MAX": "60000"}  # a busy machine can look like a freeze
    with Node(tmp_path / "data", "--gateways=4", env=patient) as node, ExitStack() as stack:
        assert [max(connect(1)) for _ in range(8)] == [1, 1, 1, 1, 2, 2, 2, 2]
        assert connect(12) == [5, 5, 5, 5]


def test_a_frozen_gateway_fails_only_readiness(node: Node) -> None:
    with suspended(node, "gateway-2"):
        wait_until(lambda: is_blamed(node, "gateway-2", "/readyz"), "/readyz fails", pause=0.2)
        assert is_live(node) and ask(node.port, "GET", "/health")[0] == 200
    wait_until(lambda: ask(node.port, "GET", "/readyz")[0] == 200, "it recovers")


def test_metrics_cover_each_process(node: Node, txns: list[grpc.UnaryUnaryMultiCallable]) -> None:
    with suspended(node, "applier"):
        calls = [txn.future(put_with_scans(0), 60) for txn in txns]
        wait_until(lambda: metric(node, PENDING) == len(calls), "all are pending", pause=0.1)
    for title, pid in (node.process_ids() | {"supervisor": node.pid}).items():
        before = cpu_seconds(pid)
        exported = metric(node, f'kvnode_process_cpu_seconds_total{{process="{title}"}}')
        assert before <= exported <= cpu_seconds(pid)


def wait_received(node: Node, method: str, count: int) -> None:
    labels = f'grpc_method="{method}",grpc_service="etcdserverpb.KV",grpc_type="unary"'
    series = f"grpc_server_msg_received_total{{{labels}}}"
    wait_until(lambda: metric(node, series) == count, "the requests have arrived")


def test_a_put_waits_behind_no_more_scans_than_with_one_gateway(
    node: Node, txns: list[grpc.UnaryUnaryMultiCallable]
) -> None:
    with Client(f"http://{node.address}", 60) as client, ThreadPoolExecutor() as pool:
        before = client.put("k", "").header.revision
        with suspended(node, "applier"):
            scans = [txn.future(put_with_scans(1), 60) for txn in txns * OPEN_SCANS_MAX]
            wait_received(node, "Txn", len(txns) + len(scans))
            put = pool.submit(client.put, "k", "")
            wait_received(node, "Put", 2)
        assert put.result().header.revision - before <= OPEN_SCANS_MAX + 1
        assert all(scan.result().succeeded for scan in scans)


@pytest.mark.parametrize("fault", [signal.SIGSTOP, signal.SIGKILL], ids=["frozen", "killed"])
def test_a_failed_gateway_does_not_keep_the_scans(
    node: Node, txns: list[grpc.UnaryUnaryMultiCallable], fault: int
) -> None:
    """No request or frame wakes the gateways that wait."""
    with suspended(node, "applier"):
        calls = [txns[0].future(put_with_scans(OPEN_SCANS_MAX), 60)]
        wait_until(lambda: metric(node, PENDING), "it has all scans", pause=0.1)
        calls += [txn.future(put_with_scans(OPEN_SCANS_MAX), 60) for txn in txns[1:]]
        wait_received(node, "Txn", 2 * len(txns))
        node.signal_processes(fault, "gateway-0")
    assert all(call.result().succeeded for call in calls[1:])
    node.signal_processes(signal.SIGCONT, "gateway-0")


def test_a_native_client_continues_on_another_gateway(node: Node) -> None:
    """Its gateway dies after a write has been committed, and before the response."""
    committed = "etcd_server_proposals_committed_total"
    with ExitStack() as stack:
        with node.only_gateway(0):
            client = stack.enter_context(Client(node.endpoint, timeout=60))
            revision = client.put("k", "first").header.revision
            watch = stack.enter_context(client.watch("k", start_revision=revision + 1))
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.enter_context(suspended(node, "supervisor"))  # it would restart the gateway
        before = metric(node, committed)
        with suspended(node, "applier"):
            put = pool.submit(client.put, "k", "second")
            wait_until(lambda: metric(node, committed) > before, "the write is committed")
            node.kill_process("gateway-0")
        assert put.result().header.revision == revision + 1
        assert client.get("k").version == 2
        assert [event.kv.value for event in watch.take(timeout=60)] == [b"second"]
