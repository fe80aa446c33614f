"""The table of native connections keeps its invariants while clients come, fail and go."""

import random
import socket
from pathlib import Path

import pytest
import uvloop
import zmq

from kvnode.base.codes import Kind
from kvnode.net.native import Opcode, encode_message, encode_requests, encode_stream
from kvnode.net.zeromq.router import binding
from kvnode.net.zeromq.zmq_library import functions
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.native.connector import RouterConnector
from kvnode.server.gateway.native.native_connections import NativeConnections
from kvnode.server.gateway.native.native_requests import NativeRequests
from kvnode.server.gateway.native.native_sockets import NativeSockets
from kvnode.server.gateway.native.native_streams import NativeStreams
from tests.support.in_memory.native_client import run_until
from tests.unit.server.gateway.one_member import OneMember

CREDIT_BYTES = 30_000
PUT = pb.PutRequest(key=b"a", value=bytes(20_000)).SerializeToString()
RANGE = pb.RangeRequest(key=b"a").SerializeToString()
HELLO = encode_message(Opcode.HELLO)
GOODBYE = encode_message(Opcode.GOODBYE)


def requests(kind: Kind, body: bytes, count: int) -> bytes:
    return encode_requests(0, 0, [(number, kind, 0, body) for number in range(count)])


MESSAGES = [
    *[HELLO] * 4,
    requests(Kind.PUT, PUT, count=1),
    requests(Kind.PUT, PUT, count=2),  # more than the credit
    requests(Kind.RANGE, RANGE, count=1),
    requests(Kind.RANGE, RANGE, count=5),
    encode_stream(99, Kind.RANGE_STREAM, window=0, body=RANGE),
    encode_message(Opcode.PIECE, bytes(100), count=1000),
    b"no header",
    GOODBYE,
]


class NativeMember(OneMember):
    """Serves the native protocol on a loopback port, and accepts every HELLO."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], path: str) -> None:
        super().__init__()
        self.loop = uvloop.new_event_loop()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port = self.listener.getsockname()[1]
        self.router = context.socket(zmq.ROUTER)
        with binding(self.router):
            self.router.bind(f"ipc://{path}")
        self.sockets = NativeSockets(self.sinks.accounts, self.loop, False, lambda: None)
        self.connector = RouterConnector(self.sockets, path, pytest.fail)
        self.conns = NativeConnections(functions(), self.router.underlying, self.sockets)
        streams = NativeStreams(self.http2, self.conns)
        self.sinks.add(self.conns)
        self.sinks.add(streams)
        self.requests = NativeRequests(
            self.conns,
            streams,
            self.dispatcher,
            max_request_bytes=CREDIT_BYTES,
            leader=lambda: 1,
            is_moving=lambda: True,
        )

    def accept(self) -> None:
        self.loop.run_until_complete(self.connector.open(*self.listener.accept()))

    def check(self) -> None:
        super().check()
        self.conns.check()

    def receive(self) -> None:
        run_until(self.loop, lambda: self.requests.drain(now_us=1))
        for _, number, reuse_count, *_ in self.conns.take_events():
            self.conns.accept_hello(
                number, reuse_count, session=0, user=0, login=None, credit=CREDIT_BYTES, body=b""
            )
        self.check()


def test_random_messages_keep_the_invariants(tmp_path: Path) -> None:
    source = random.Random(1)
    context = zmq.Context()
    member = NativeMember(context, str(tmp_path / "router"))
    clients = [context.socket(zmq.DEALER) for _ in range(3)]
    try:
        for client in clients:
            client.connect(f"tcp://127.0.0.1:{member.port}")
            member.accept()
            client.send(HELLO)  # until then, it may send only a few bytes
            member.receive()
        for _ in range(300):
            source.choice(clients).send(source.choice(MESSAGES))
            member.receive()
            if source.random() < 0.5:
                member.turn()
        for client in clients:
            client.send(GOODBYE)
            member.receive()
        member.run()
        assert member.proposals > 5
        assert member.conns.connections == member.http2.open_streams == 0
        assert member.sinks.accounts.out_bytes == 0
    finally:
        context.destroy(linger=0)
        run_until(
            member.loop, lambda: not (member.requests.drain(now_us=1) or member.sockets.count)
        )
        member.loop.close()
        member.listener.close()
    assert member.sinks.accounts.fixed_bytes == member.sinks.accounts.in_bytes == 0
