"""Clients that hold shared memory delay only large messages, and make no write run late."""

import asyncio
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import grpc
import pytest

from kvnode import Client
from kvnode.base.codes import Code, Kind
from kvnode.base.limits import CLIENTS_BYTES_DEFAULT, MIB
from kvnode.proto import rpc_pb2 as pb
from tests.faults.memory import crowd, stalled
from tests.faults.memory.bounded_node import bounded
from tests.faults.memory.crowd import Plan, Request, request_of
from tests.faults.memory.storm import metric
from tests.support.clients.binding import Binding
from tests.support.clients.watch_stream import Kv
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=20)

MB = 1_000_000
LIMIT = 128 * MIB
LARGE_RESPONSE = request_of("txn with list", 8 * MB)  # oversized, so one fills its pool
LARGE_REQUEST = request_of("put", crowd.PUT_BYTES)
CAP_SECONDS = 11


def ended(node: Node) -> float:
    return metric(node.port, "kvnode_clients_ended_total")


def answered(node: Node, protocol: str, request: Request) -> bool:
    return asyncio.run(crowd.run(node, [Plan(protocol, [request])])) == {"answered": 1}


@pytest.mark.parametrize("protocol", stalled.PROTOCOLS)
def test_stalled_clients_make_way(tmp_path: Path, protocol: str) -> None:
    is_json = protocol in ("json", "websocket")  # then the request is oversized too
    uploads = {"grpc": 4, "native": 20}.get(protocol, 1)
    with bounded(tmp_path, LIMIT, 8 * MB, frozen=1 + uploads) as node, ExitStack() as stack:
        stack.enter_context(stalled.freeze(node, protocol, LARGE_RESPONSE))
        time.sleep(CAP_SECONDS + 2)
        assert ended(node) == 0, "nobody has waited"
        assert answered(node, "grpc", LARGE_RESPONSE)
        assert ended(node) == 1
        for _ in range(uploads):
            stack.enter_context(stalled.freeze(node, protocol, LARGE_REQUEST))
        wait_until(
            lambda: answered(node, "json" if is_json else "grpc", LARGE_REQUEST) and ended(node) > 1
        )


def test_paused_streams_outlast_stalled_responses(tmp_path: Path) -> None:
    options = [("grpc.max_receive_message_length", -1), ("grpc.http2.bdp_probe", 0)]
    requests = [request_of(name, 8 * MB, "grpc") for name in ("stream", "watch")]
    with (
        bounded(tmp_path, LIMIT, 8 * MB, frozen=1) as node,
        grpc.insecure_channel(node.address, options) as channel,
        stalled.freeze(node, "grpc", LARGE_RESPONSE),
    ):
        calls = [
            channel.stream_stream(kind.request.rpc)(iter([message.SerializeToString()]), 120)
            for kind, message, _ in requests
        ]
        wait_until(lambda: answered(node, "grpc", LARGE_RESPONSE) and ended(node))
        for call, request in zip(calls, requests, strict=True):
            keys = 0
            while keys < request.keys:
                keys += crowd.count_keys(request.kind, next(call))


@pytest.fixture
def blocked(tmp_path: Path) -> Iterator[tuple[Node, ExitStack]]:
    """A node whose pools are held by clients on slow links, until the stack is closed."""
    with bounded(tmp_path, LIMIT, 8 * MB) as node, ExitStack() as slow_clients:
        slow_clients.enter_context(stalled.crawling(node, LARGE_RESPONSE))
        for _ in range(3):  # the last one waits, so all later ones must
            slow_clients.enter_context(stalled.crawling(node, request_of("put", MB)))
        time.sleep(1)
        yield node, slow_clients


def test_small_calls_pass_a_waiting_upload(blocked: tuple[Node, ExitStack]) -> None:
    node, slow_clients = blocked
    with grpc.insecure_channel(node.address) as channel, ThreadPoolExecutor(1) as thread:
        kv = Kv(channel)
        grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
        grant(pb.LeaseGrantRequest(ID=1, TTL=5).SerializeToString(), 20)
        renew = channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")
        upload = thread.submit(kv.put, b"large", bytes(MB), 120)
        for _ in range(CAP_SECONDS + 2):
            (renewal,) = renew(iter([pb.LeaseKeepAliveRequest(ID=1).SerializeToString()]), 20)
            assert pb.LeaseKeepAliveResponse.FromString(renewal).TTL == 5
            kv.put(b"small", bytes(60_000))
            time.sleep(1)
        assert not upload.done()
        slow_clients.close()
        assert upload.result()


def write_of(wait: str, key: bytes, size: int = 400_000) -> Request:
    """Returns a write that must wait for the memory of its request, or of its response."""
    if wait == "request":
        return Request(Kind.PUT, pb.PutRequest(key=key, value=bytes(size)))
    operations = [{"request_put": {"key": key}}, LARGE_RESPONSE.message.success[1]]
    return Request(Kind.TXN, pb.TxnRequest(success=operations), LARGE_RESPONSE.keys)


@pytest.mark.parametrize("wait", ["request", "response"])
def test_no_write_runs_after_its_caller_may_have_left(
    blocked: tuple[Node, ExitStack], wait: str
) -> None:
    node, slow_clients = blocked
    with ExitStack() as stack:

        def send(name: str, protocol: str, before: bytes = b"") -> socket.socket:
            request = write_of(wait, name.encode())
            sock = stack.enter_context(stalled.connect(node, protocol, request))
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MIB)
            sock.sendall(before + stalled.encode(protocol, request))
            return sock

        patient = send("patient", "json")
        send("closed", "json").close()
        send("websocket", "websocket").close()
        half_closed = send("half closed", "json")
        half_closed.shutdown(socket.SHUT_WR)
        earlier = stalled.encode("json", write_of(wait, b"earlier"))
        send("pipelined", "json", earlier).shutdown(socket.SHUT_WR)
        client = stack.enter_context(Client(node.endpoint, timeout=60))
        if wait == "request":  # native uploads wait only once the general memory is a quarter full
            for _ in range(16):
                slow_clients.enter_context(stalled.freeze(node, "native", LARGE_REQUEST))
            for _ in range(200):  # each takes a turn, in which those uploads are read
                client.put("other", "")
        binding = stack.enter_context(closing(Binding(node.endpoint)))
        binding.hello()
        kind, message, _ = write_of(wait, b"native", 1_500_000)  # larger than those
        small = pb.PutRequest(key=b"behind native").SerializeToString()
        binding.request((1, kind, 0, message.SerializeToString()))
        binding.request((2, Kind.PUT, 0, small))
        keys = ["closed", "websocket", "half closed", "pipelined", "native", "behind native"]
        for _ in range(CAP_SECONDS + 3):
            time.sleep(1)
            client.put("other", "its results show that the node is only busy")
        revisions = [client.put(key, "new").header.revision for key in keys]
        slow_clients.close()

        assert b" 503 " in half_closed.recv(100)
        assert binding.answer(1).code == binding.answer(2).code == Code.TIMEOUT
        assert b" 200 " in patient.recv(100)
        patient.close()
        assert answered(node, "grpc", write_of(wait, b"last"))
        assert [client.get(key).mod_revision for key in keys] == revisions


def test_frozen_writers_stay_within_the_limit(tmp_path: Path) -> None:
    with bounded(tmp_path, CLIENTS_BYTES_DEFAULT, 8 * MB, frozen=150) as node, ExitStack() as stack:
        for _ in range(150):
            stack.enter_context(stalled.freeze(node, "grpc", LARGE_RESPONSE))
        assert answered(node, "grpc", LARGE_REQUEST)
        wait_until(lambda: ended(node))
        stack.close()
        assert answered(node, "grpc", LARGE_RESPONSE)
