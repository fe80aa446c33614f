"""On a real node, a small call does not wait for the other calls of its connection."""

import signal
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from google.protobuf.message import Message

from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as pb
from tests.support.clients.http_requests import ask
from tests.support.metrics import values
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=10)

ALL = {"key": b"k", "range_end": b"l"}
TXN = pb.TxnRequest(
    success=[{"request_put": {"key": b"a"}}], failure=[{"request_range": {"key": b"a"}}]
)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with Node(tmp_path) as node:
        yield node


@pytest.fixture
def channel(node: Node) -> Iterator[grpc.Channel]:
    """Its flow-control windows stay small, so unread data stays in the node."""
    options = [("grpc.max_receive_message_length", -1), ("grpc.http2.bdp_probe", 0)]
    with grpc.insecure_channel(node.address, options) as channel:
        yield channel


def call(channel: grpc.Channel, method: str, request: Message, seconds: float = 20) -> bytes:
    return channel.unary_unary(f"/etcdserverpb.KV/{method}")(request.SerializeToString(), seconds)


def fill(node: Node, megabytes: int) -> None:
    with Client(node.endpoint, timeout=60) as client:
        for number in range(megabytes):
            client.put(b"k%d" % number, bytes(1_000_000))


def sent_bytes(node: Node) -> float:
    page = ask(node.port, "GET", "/metrics")[1].decode()
    return values(page)["etcd_network_client_grpc_sent_bytes_total", ""]


def test_a_read_passes_writes_that_cannot_commit(node: Node, channel: grpc.Channel) -> None:
    call(channel, "Put", pb.PutRequest(key=b"a"))
    node.signal_processes(signal.SIGSTOP, "consensus")
    try:
        for _ in range(3):
            with pytest.raises(grpc.RpcError):
                call(channel, "Txn", TXN, seconds=0.2)
        fourth = channel.unary_unary("/etcdserverpb.KV/Txn").future(TXN.SerializeToString(), 60)
        for _ in range(3):  # the first might overtake it inside the client
            assert call(channel, "Range", pb.RangeRequest(key=b"a", serializable=True))
        assert not fourth.done()
    finally:
        node.signal_processes(signal.SIGCONT, "consensus")
    assert fourth.result()


@pytest.mark.parametrize(("megabytes", "watches"), [(36, 1), (80, 2)])
def test_calls_pass_an_unread_revision(
    node: Node, channel: grpc.Channel, megabytes: int, watches: int
) -> None:
    def watch() -> Iterator[bytes]:
        create = pb.WatchRequest(create_request={**ALL, "prev_kv": True}).SerializeToString()
        responses = channel.stream_stream("/etcdserverpb.Watch/Watch")(iter([create]), 60)
        assert pb.WatchResponse.FromString(next(responses)).created
        return responses

    fill(node, megabytes)
    unread = [watch() for _ in range(watches)]
    call(channel, "DeleteRange", pb.DeleteRangeRequest(**ALL))
    wait_until(lambda: sent_bytes(node) > megabytes * 1_000_000)
    assert call(channel, "Txn", TXN)
    watch()
    for responses in unread:
        assert len(pb.WatchResponse.FromString(next(responses)).events) == megabytes


def test_calls_pass_unread_range_streams(node: Node, channel: grpc.Channel) -> None:
    fill(node, 3)
    start = channel.unary_stream("/etcdserverpb.KV/RangeStream")
    streams = [start(pb.RangeRequest(**ALL).SerializeToString(), 60) for _ in range(150)]
    wait_until(lambda: sent_bytes(node) > 300_000_000)  # a message counts when it begins
    assert call(channel, "Put", pb.PutRequest(key=b"a"))
    assert call(channel, "Txn", TXN)
    for stream in reversed(streams):
        assert sum(map(len, stream)) > 3_000_000
