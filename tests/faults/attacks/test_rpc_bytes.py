"""Every RPC returns the same status as etcd for a bad body, and the node keeps running.

Garbage, truncated, oversized and deeply nested bodies are sent over gRPC to kvnode, and to real
etcd if it has the RPC. tests/unit/server/gateway/grpc/test_connection covers errors at the HTTP/2
level.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.handlers.rpc_table import RPCS
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node

SECONDS = 20
MIB = 1 << 20


def nested(depth: int) -> bytes:
    """Encodes a TxnRequest nested `depth` levels deep."""
    body = b""
    for _ in range(depth):
        op = b"\x22" + varint(len(body)) + body
        body = b"\x12" + varint(len(op)) + op
    return body


def varint(n: int) -> bytes:
    return bytes([n]) if n < 128 else bytes([n & 127 | 128]) + varint(n >> 7)


BODIES = {
    "garbage": b"\xff" * 40,
    "cut off": b"\x0a\x40abc",
    "group": b"\x0b" * 200,
    "large": b"\x0a" + varint(3 * MIB) + b"x" * (3 * MIB),
    "deep": nested(3000),
}
# Some bodies are valid requests: they name a user who does not exist, or the time 0.
VALID_REFUSALS = {
    "/kvnodepb.Sessions/End": "FAILED_PRECONDITION",
    "/kvnodepb.LeaseOwners/Purge": "NOT_FOUND",
    "/kvnodepb.History/RevisionAt": "OUT_OF_RANGE",
}


class Server:
    """A channel to one server."""

    def __init__(self, port: str) -> None:
        options = [("grpc.max_send_message_length", 64 * MIB)]
        self.channel = grpc.insecure_channel(port, options=options)

    def status(self, path: str, body: bytes) -> str:
        """Sends one message. Returns the name of the final status, or OPEN for a live stream."""
        rpc = RPCS[path]
        name = {(False, False): "unary_unary", (False, True): "unary_stream",
                (True, False): "stream_unary", (True, True): "stream_stream"}[
            rpc.client_streams, rpc.server_streams]  # fmt: skip
        method: Any = getattr(self.channel, name)(path)
        sent = iter([body]) if rpc.client_streams else body
        # On both servers, three calls block until the deadline. Watch parses the body as a no-op
        # cancellation, Campaign waits for the lock of the same name, and Observe waits for a
        # leader.
        waits = path.endswith(("/Watch", "/Campaign", "/Observe"))
        quiet = waits and body == BODIES["deep"]
        try:
            call = method(sent, timeout=2 if quiet else SECONDS, wait_for_ready=True)
            if rpc.server_streams:
                if not rpc.client_streams:
                    next(call)
                    call.cancel()
                    return "OPEN"
                list(call)
            return "OK"
        except grpc.RpcError as error:
            # Both ends enforce the deadline, and the status depends on which one is first.
            ended = quiet and error.code() is grpc.StatusCode.CANCELLED
            return "DEADLINE_EXCEEDED" if ended else error.code().name
        except StopIteration:
            return "OK"


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Server, Server]]:
    """Yields (kvnode, etcd)."""
    if find("etcd") is None:
        pytest.skip(why_missing())
    folder: Path = tmp_path_factory.mktemp("bytes")
    with Etcd(folder / "etcd") as etcd, Node(folder / "kvnode") as node:
        assert isinstance(etcd, Etcd) and isinstance(node, Node)
        pids = node.process_ids()
        yield Server(f"127.0.0.1:{node.port}"), Server(etcd.endpoint)
        assert node.process_ids() == pids, "a process died"


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("name", sorted(BODIES))
def test_every_rpc(pair: tuple[Server, Server], name: str) -> None:
    ours, theirs = pair
    differ = {}
    for path in RPCS:
        got = ours.status(path, BODIES[name])
        if "reflection" in path or "kvnodepb" in path:  # etcd has none of these
            # Publish accepts larger messages, so it gets as far as their content.
            refusal = "INVALID_ARGUMENT" if path.endswith("/Publish") else "RESOURCE_EXHAUSTED"
            valid = VALID_REFUSALS.get(path, "OK")
            assert got in ("INTERNAL", refusal, valid, "OK"), path
        elif got != (expected := theirs.status(path, BODIES[name])):
            differ[path] = (got, expected)
    assert differ == {}
    put = pb.PutRequest(key=b"a").SerializeToString()
    assert ours.status("/etcdserverpb.KV/Put", put) == "OK"
