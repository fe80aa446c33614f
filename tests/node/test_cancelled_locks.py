"""A Lock or Campaign that is cancelled leaves the queue, at any stage and over any protocol."""

import asyncio
import signal
import socket
import subprocess
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from json import dumps
from pathlib import Path
from urllib.request import urlopen

import grpc
import pytest

from kvnode.client.client import AsyncClient, Client
from kvnode.client.credentials import Credentials
from kvnode.client.reads.metrics_page import read_metrics
from kvnode.proto.v3lock_pb2 import LockRequest
from tests.support.clients import websocket
from tests.support.servers.node import CLI, Node
from tests.support.waiting import wait_until

PATHS = {
    "lock": ("/v3lockpb.Lock/Lock", "/v3/lock/lock"),
    "campaign": ("/v3electionpb.Election/Campaign", "/v3/election/campaign"),
}
Cancel = Callable[[], object]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    made = Node(tmp_path_factory.mktemp("locks") / "data")
    with made:
        yield made


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(node.endpoint, timeout=60) as made:
        yield made


@pytest.fixture
def name(tmp_path: Path) -> bytes:
    return tmp_path.name.encode()


def over_grpc(node: Node, kind: str, name: bytes, lease: int) -> Cancel:
    channel = grpc.insecure_channel(node.address)
    request = LockRequest(name=name, lease=lease)  # a CampaignRequest has the same fields
    call = channel.unary_unary(PATHS[kind][0]).future(request.SerializeToString())
    return lambda: (call.cancel(), channel.close())


def as_json(name: bytes, lease: int) -> bytes:
    return dumps({"name": b64encode(name).decode(), "lease": lease}).encode()


def over_json(node: Node, kind: str, name: bytes, lease: int) -> Cancel:
    link, body = socket.create_connection(("127.0.0.1", node.port)), as_json(name, lease)
    head = f"POST {PATHS[kind][1]} HTTP/1.1\r\nHost: a\r\nContent-Length: {len(body)}\r\n\r\n"
    link.sendall(head.encode() + body)
    return link.close


def over_websocket(node: Node, kind: str, name: bytes, lease: int) -> Cancel:
    link = socket.create_connection(("127.0.0.1", node.port))
    link.sendall(websocket.upgrade(PATHS[kind][1]))
    assert b" 101 " in link.recv(4096)
    link.sendall(websocket.frame(as_json(name, lease)))
    return link.close


def is_proposing(node: Node) -> bool:
    with urlopen(f"http://{node.address}/metrics", timeout=60) as page:
        return b"\netcd_server_proposals_pending 0" not in page.read()


@contextmanager
def stalled(node: Node) -> Iterator[None]:
    node.signal_processes(signal.SIGSTOP, "applier")
    try:
        yield
    finally:
        node.signal_processes(signal.SIGCONT, "applier")


def cancel_while_writing(node: Node, start: Callable[[], Cancel]) -> None:
    with stalled(node):
        cancel = start()
        wait_until(lambda: is_proposing(node), "the proposal")
        cancel()
        is_proposing(node)  # gives the gateway time to notice


def count(client: Client, name: bytes) -> int:
    return client.range(name + b"/", prefix=True, count_only=True).count


@pytest.mark.parametrize("stage", ["grant", "put", "wait"])
@pytest.mark.parametrize("kind", PATHS)
@pytest.mark.parametrize("start", [over_grpc, over_json, over_websocket])
def test_a_waiter_leaves(
    node: Node, client: Client, name: bytes, start: Callable[..., Cancel], kind: str, stage: str
) -> None:
    with client.lock(name), client.lease(600) as lease:
        revision, own = client.put(b"now").header.revision, 0 if stage == "grant" else lease.id
        if stage == "wait":
            cancel = start(node, kind, name, own)
            wait_until(lambda: count(client, name) == 2, "the key")
            cancel()
        else:
            cancel_while_writing(node, lambda: start(node, kind, name, own))
        wait_until(lambda: client.status().header.revision == revision + 2, "a put and a delete")
        assert count(client, name) == 1


@pytest.mark.parametrize("kind", PATHS)
def test_a_cancelled_call_never_releases_what_a_retry_holds(
    node: Node, client: Client, name: bytes, kind: str
) -> None:
    with client.lease(600) as lease, grpc.insecure_channel(node.address) as channel:
        request = LockRequest(name=name, lease=lease.id).SerializeToString()
        revision = client.put(b"now").header.revision
        for _ in range(2):  # it creates the key, and then it finds the key
            cancel_while_writing(node, lambda: over_grpc(node, kind, name, lease.id))
            channel.unary_unary(PATHS[kind][0])(request, timeout=60)
            client.put(b"later")
            (key,) = client.range(name + b"/", prefix=True).kvs
            assert key.create_revision == revision + 1


@pytest.mark.slow(seconds=15)
def test_the_python_client_leaves_at_every_step(node: Node, client: Client, name: bytes) -> None:
    async def cancel_each_step(url: str) -> None:
        async with AsyncClient(url, timeout=60) as other:
            for steps in range(1, 40):
                task = asyncio.create_task(other.lock(name, ttl=600).acquire())
                for _ in range(steps):
                    await asyncio.sleep(0.0001)
                task.cancel()
                with suppress(asyncio.CancelledError):
                    await task
                assert count(client, name) == 1

    with client.lock(name):
        for url in (node.endpoint, f"http://{node.address}"):
            asyncio.run(cancel_each_step(url))


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("kind", [signal.SIGTERM, signal.SIGHUP])
def test_the_command_leaves_at_a_signal(node: Node, client: Client, name: bytes, kind: int) -> None:
    words = [
        "env",
        "--default-signal=HUP",  # the tests may run under nohup
        *CLI,
        "lock",
        name.decode(),
        "--ttl=600",
        "--endpoints",
        node.endpoint,
    ]
    with client.lock(name), subprocess.Popen(words, env=node.env) as command:
        wait_until(lambda: count(client, name) == 2, "the key")
        command.send_signal(kind)
        command.wait(60)
        assert count(client, name) == 1


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("kind", PATHS)
def test_a_shutdown_ends_a_waiting_call_as_unavailable(tmp_path: Path, kind: str) -> None:
    node, request = Node(tmp_path / "data"), LockRequest(name=b"l").SerializeToString()
    with node, Client(node.endpoint, 60) as client, grpc.insecure_channel(node.address) as channel:
        client.put("l/holder", "")
        waiting = channel.unary_unary(PATHS[kind][0]).future(request)
        metric = f"http://{node.address}", Credentials(), 60, "etcd_debugging_mvcc_watcher_total"
        wait_until(lambda: float(read_metrics(*metric).split()[-1]), "the call watches the holder")
        node.stop()
        assert waiting.exception(60).code() == grpc.StatusCode.UNAVAILABLE
        node.start()
        assert client.range("l/", prefix=True).count == 1
