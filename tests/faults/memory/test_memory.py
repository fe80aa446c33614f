"""A connection storm never takes a gateway past its memory limit. Well-behaved clients wait."""

import base64
import json
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import grpc
import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.limits import CLIENT_BYTES_DEFAULT, CLIENTS_BYTES_DEFAULT, MIB
from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as pb
from tests.faults.memory import greedy_client, storm
from tests.faults.memory.storm import ETCD_PORT, NATIVE_PORT, metric
from tests.oracle.requests import Put, Range, Txn
from tests.support.clients import users
from tests.support.clients.binding import Binding
from tests.support.clients.zmtp import COMMAND, GREETING, MORE, Raw, frame
from tests.support.faults.stalled_log import overloaded
from tests.support.servers.authority import Authority
from tests.support.servers.etcd import find, why_missing
from tests.support.servers.node import Node
from tests.support.servers.process import GATEWAYS, peak_bytes
from tests.support.waiting import wait_until

ATTACKS = ETCD_PORT | NATIVE_PORT
ONE_SMALL_GATEWAY = ("--gateways=1", f"--max-all-clients-bytes={64 * MIB}")


@contextmanager
def bounded(folder: Path, limit: int = CLIENTS_BYTES_DEFAULT, tls: bool = False) -> Iterator[Node]:
    """Runs a node, and checks that its gateways survive and stay within the limit plus 20%."""
    limit = max(limit, GATEWAYS * CLIENT_BYTES_DEFAULT)  # each gateway has room for one client
    node = Node(folder / "data", f"--max-all-clients-bytes={limit}", "--bcrypt-cost=8")
    if tls:
        own = Authority(folder).server()
        node.argv[node.argv.index(f"http://{node.address}")] = f"https://{node.address}"
        node.argv += [f"--cert-file={own.cert}", f"--key-file={own.key}"]
    node.start()
    try:
        pids = node.process_ids()
        before = sum(map(peak_bytes, node.gateway_pids()))
        yield node
        assert node.process_ids() == pids
        growth = sum(map(peak_bytes, node.gateway_pids())) - before
        print(f"the gateways grew by {growth // MIB} MiB")
        assert growth <= 1.2 * limit
    finally:
        node.stop()


def attack(node: Node, name: str, seconds: float) -> None:
    """Attacks a node that has users. A client that was connected before is still served."""
    root = users.Server(node.port)
    root.call("Auth/UserAdd", pb.AuthUserAddRequest(name="root", password="secret"))
    root.call("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root"))
    root.call("Auth/AuthEnable", pb.AuthEnableRequest())
    login = pb.AuthenticateRequest(name="root", password="secret")
    root.tokens["root"] = root.call("Auth/Authenticate", login).token
    with ExitStack() as stack:
        ATTACKS[name].attack(node, stack, seconds)
        for revision in range(2, 7):
            answer = root.call("KV/Put", pb.PutRequest(key=b"k"), "root")
            assert isinstance(answer, pb.PutResponse) and answer.header.revision == revision, answer


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("name", ["gzip logins", "unfinished WebSocket messages", "unread pings"])
def test_an_attack_stays_within_a_small_limit(tmp_path: Path, name: str) -> None:
    with bounded(tmp_path, 192 * MIB) as node:
        attack(node, name, 2)


@pytest.mark.slow(seconds=30)
@pytest.mark.parametrize("name", ATTACKS)
def test_an_attack_stays_within_the_default_limit(tmp_path: Path, name: str) -> None:
    with bounded(tmp_path) as node:
        attack(node, name, 6)


@pytest.mark.slow(seconds=15)
@pytest.mark.parametrize("name", ["unfinished bodies", "unfinished puts", "indexed headers"])
def test_an_attack_over_tls_stays_within_a_small_limit(tmp_path: Path, name: str) -> None:
    with bounded(tmp_path, 64 * MIB, tls=True) as node, ExitStack() as stack:
        ETCD_PORT[name]._replace(connect=storm.tls).attack(node, stack, 6)


@pytest.mark.slow(seconds=10)
def test_watchers_that_do_not_read_only_wait(tmp_path: Path) -> None:
    """An event exists once, but each transport keeps a copy of its last write."""
    window = (256 * MIB).to_bytes(4)
    request = (
        greedy_client.PREFACE
        + greedy_client.h2_frame(4, 0, 0, b"\0\4" + window)  # SETTINGS, with the streams' window
        + greedy_client.h2_frame(8, 0, 0, window)  # WINDOW_UPDATE
        + greedy_client.head(1, "/etcdserverpb.Watch/Watch")
        + greedy_client.data(1, greedy_client.watch_create(b"k"), end=False)
    )
    with bounded(tmp_path, 64 * MIB) as node, ExitStack() as stack:
        client = stack.enter_context(Client(node.endpoint, timeout=60))
        storm.Storm(800, storm.plain, lambda: request).attack(node, stack, 60)
        wait_until(lambda: metric(node.port, "etcd_debugging_mvcc_watcher_total") == 800)
        client.put("k", bytes(1_000_000))
        wait_until(lambda: metric(node.port, "etcd_debugging_mvcc_events_total") == 800)
        for _ in range(50):  # each takes a turn, in which the connections are written
            client.get("other")
        assert metric(node.port, "kvnode_clients_ended_total") == 0


@pytest.mark.slow(seconds=20)
def test_large_puts_on_one_connection_wait(tmp_path: Path) -> None:
    request = pb.PutRequest(key=b"k", value=bytes(1_000_000)).SerializeToString()
    with bounded(tmp_path) as node, grpc.insecure_channel(node.address) as channel:
        put = channel.unary_unary("/etcdserverpb.KV/Put", None, pb.PutResponse.FromString)
        calls = [put.future(request, timeout=300) for _ in range(100)]
        assert sorted(call.result().header.revision for call in calls) == list(range(2, 102))


@pytest.mark.slow(seconds=30)
@pytest.mark.parametrize(
    ("connections", "clients", "size"),
    [
        (1, 200, 1_000_000),
        (1, 4000, 50_000),
        (60, 600, 1_000_000),
        (700, 700, 1_000_000),
    ],
)
def test_etcds_benchmark_gets_no_errors(
    tmp_path: Path, connections: int, clients: int, size: int
) -> None:
    benchmark = find("benchmark") or pytest.skip(why_missing())
    with bounded(tmp_path) as node:
        output = subprocess.check_output(
            [
                benchmark,
                f"--endpoints={node.address}",
                f"--conns={connections}",
                f"--clients={clients}",
                "put",
                f"--total={clients}",
                f"--val-size={size}",
            ],
            text=True,
            timeout=300,
            stderr=subprocess.DEVNULL,
        )
        assert "Requests/sec" in output and "Error distribution" not in output, output


@pytest.mark.slow(seconds=90)
def test_large_json_puts_wait(tmp_path: Path) -> None:
    body = b'{"key":"aw==","value":"%s"}' % base64.b64encode(bytes(1_000_000))
    with bounded(tmp_path) as node, ThreadPoolExecutor(400) as threads:

        def put(_: int) -> int:
            with urllib.request.urlopen(f"http://{node.address}/v3/kv/put", body, 300) as response:
                return int(json.load(response)["header"]["revision"])

        assert sorted(threads.map(put, range(400))) == list(range(2, 402))


@pytest.mark.slow(seconds=30)
def test_large_puts_over_tls_wait(tmp_path: Path) -> None:
    benchmark = find("benchmark") or pytest.skip(why_missing())
    with bounded(tmp_path, 128 * MIB, tls=True) as node:
        output = subprocess.check_output(
            [
                benchmark,
                f"--endpoints=https://{node.address}",
                f"--cacert={tmp_path / 'ca.pem'}",
                "--conns=200",
                "--clients=200",
                "put",
                "--total=200",
                "--val-size=1000000",
            ],
            text=True,
            timeout=300,
            stderr=subprocess.DEVNULL,
        )
        assert "Requests/sec" in output and "Error distribution" not in output, output


def test_a_native_read_that_cannot_fit_is_refused(tmp_path: Path) -> None:
    with bounded(tmp_path, 64 * MIB) as node, closing(Binding(node.endpoint)) as client:
        client.hello()
        client.ask(Kind.PUT, Put(b"k", bytes(MIB)).encode())
        for copies, code in ((50, Code.REQUEST_TOO_LARGE), (20, Code.OK)):
            assert client.ask(Kind.TXN, Txn((), (Range(b"k"),) * copies).encode()).code == code


def send_and_close(node: Node, data: bytes) -> None:
    with Raw(node.zmq_port, timeout=30) as raw:
        raw.send(data)
        raw.sock.shutdown(socket.SHUT_WR)
        assert "closed" in (raw.ended(), raw.ended())  # its own ERROR may arrive first


def test_a_closed_connections_error_reaches_nobody_else(tmp_path: Path) -> None:
    with Node(tmp_path / "data", *ONE_SMALL_GATEWAY) as node:
        with overloaded(node):
            send_and_close(node, frame(b"", MORE) + frame(b"as from a REQ socket"))
            second = Raw(node.zmq_port, timeout=30)
            second.send(storm.message(5, b"ping"))
            for _ in range(3):  # the ROUTER may start with its newest connections
                send_and_close(node, frame(b"x"))
        with second:
            assert second.read_frame().endswith(b"must be HELLO")


def test_a_closed_connections_message_lifts_no_limit(tmp_path: Path) -> None:
    """The message is read when its descriptor belongs to a connection without a handshake."""
    with Node(tmp_path / "data", *ONE_SMALL_GATEWAY) as node:
        with overloaded(node):
            send_and_close(node, frame(b"x"))
            second = storm.before_zmtp(node)
            second.recv(1)
        storm.native(node).close()
        with second, pytest.raises(ConnectionError):
            second.sendall(GREETING + frame(bytes(MIB), COMMAND)[:-1])
            while second.recv(4096):  # the handshake's timeout would close it without a reset
                pass


def test_a_small_native_client_survives_a_greedy_client(tmp_path: Path) -> None:
    with (
        Node(tmp_path / "data", *ONE_SMALL_GATEWAY) as node,
        Raw(node.zmq_port, timeout=30) as small,
        storm.native(node) as greedy_client,
    ):
        small.hello()
        with overloaded(node):
            small.send(storm.message(5, b"ping"))
            greedy_client.settimeout(0.5)
            with pytest.raises(TimeoutError):  # it is no longer read
                for _ in range(100):
                    greedy_client.sendall(frame(bytes(MIB)))
        assert small.read_frame().endswith(b"ping")
