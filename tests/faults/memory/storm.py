"""Attacks on a gateway's memory that use many connections and need no login."""

import gzip
import itertools
import selectors
import socket
import ssl
import struct
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from kvnode.base.codes import Kind
from kvnode.proto import rpc_pb2 as pb
from tests.faults.memory import greedy_client
from tests.faults.memory.greedy_client import MIB, PREFACE, h2_frame, head, literal
from tests.support.clients.http_requests import ask
from tests.support.clients.websocket import upgrade
from tests.support.clients.zmtp import COMMAND, GREETING, MORE, Raw, frame
from tests.support.metrics import values
from tests.support.servers.node import Node

LOGIN = "/etcdserverpb.Auth/Authenticate"


def metric(port: int, name: str) -> float:
    return values(ask(port, "GET", "/metrics")[1].decode())[name, ""]


def plain(node: Node) -> socket.socket:
    return socket.create_connection(("127.0.0.1", node.port), timeout=30)


def tls(node: Node) -> socket.socket:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context.wrap_socket(plain(node))


def websocket(node: Node, path: str = "/v3/watch") -> socket.socket:
    sock = plain(node)
    sock.sendall(upgrade(path))
    assert b" 101 " in sock.recv(4096)
    return sock


def native(node: Node) -> socket.socket:
    raw = Raw(node.zmq_port, timeout=30)
    raw.hello()
    return raw.sock


def before_zmtp(node: Node) -> socket.socket:
    return Raw(node.zmq_port, handshake=False, timeout=30).sock


def message(opcode: int, body: bytes, count: int = 0) -> bytes:
    return frame(struct.pack("<4sII20x", b"KVN1", opcode, count) + body)


def items(kind: int, body: bytes, count: int) -> bytes:
    return message(3, (struct.pack("<IIB15x", 1, len(body), kind) + body) * count, count)


def gzip_logins() -> Iterator[bytes]:
    packed = gzip.compress(pb.AuthenticateRequest(password="x" * 2_000_000).SerializeToString())
    yield PREFACE
    for stream in range(1, 1000, 2):
        yield head(stream, LOGIN, (b"grpc-encoding", b"gzip"))
        yield h2_frame(0, 1, stream, struct.pack(">BI", 1, len(packed)) + packed)


def indexed_headers() -> Iterator[bytes]:
    """Each call repeats a header of 4 KB from the HPACK table, for one byte each time."""
    block = head(1, LOGIN)[9:]
    yield PREFACE + h2_frame(1, 4, 1, block + b"\x40" + literal(b"x", b"y" * 4000)[1:])
    for stream in range(3, 4000, 2):
        yield h2_frame(1, 4, stream, block + b"\xbe" * 15)


def many_properties() -> bytes:
    names = b"".join(b"\3%s\0\0\0\0" % n.to_bytes(3, "big") for n in range(4_000_000))
    return GREETING + frame(b"\5READY\x0bSocket-Type\0\0\0\6DEALER" + names, COMMAND)


def post(body: bytes, headers: bytes = b"", missing: int = 0) -> bytes:
    return b"POST /v3/auth/authenticate HTTP/1.1\r\nHost: x\r\n%sContent-Length: %d\r\n\r\n%s" % (
        headers,
        len(body) + missing,
        body,
    )


def first(chunks: Iterable[bytes], count: int) -> bytes:
    return b"".join(itertools.islice(chunks, count))


class Storm(NamedTuple):
    """`connections` sockets from `connect` that each send `data()` and never read."""

    connections: int
    connect: Callable[[Node], socket.socket]
    data: Callable[[], bytes]

    def attack(self, node: Node, stack: ExitStack, seconds: float) -> None:
        """Sends until all is sent or `seconds` have passed. The sockets stay open in `stack`."""
        data = memoryview(self.data())
        sent = {stack.enter_context(self.connect(node)): 0 for _ in range(self.connections)}
        selector = stack.enter_context(selectors.DefaultSelector())
        for sock in sent:
            sock.setblocking(False)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 128 << 10)
            selector.register(sock, selectors.EVENT_WRITE, sock)
        until = time.monotonic() + seconds
        while selector.get_map() and time.monotonic() < until:
            for key, _ in selector.select(0.1):
                try:
                    sent[key.data] += key.data.send(data[sent[key.data] :])
                except BlockingIOError, ssl.SSLWantWriteError:
                    continue
                except OSError:
                    sent[key.data] = len(data)
                if sent[key.data] == len(data):
                    selector.unregister(key.data)


ETCD_PORT = {
    "gzip logins": Storm(1, plain, lambda: b"".join(gzip_logins())),
    "gzip logins, many clients": Storm(30, plain, lambda: b"".join(gzip_logins())),
    "indexed headers": Storm(200, plain, lambda: b"".join(indexed_headers())),
    "unfinished puts": Storm(400, plain, lambda: first(greedy_client.half_sent(), 5)),
    "calls without a message": Storm(
        100,
        plain,
        lambda: PREFACE + b"".join(head(stream, LOGIN) for stream in range(1, 30_000, 2)),
    ),
    "unfinished bodies": Storm(400, plain, lambda: post(bytes(4_000_000), missing=1)),
    "many JSON values": Storm(100, plain, lambda: post(b'{"x":[%s1]}' % (b"{}," * 1_300_000))),
    "many headers": Storm(400, plain, lambda: post(b"", b"ab:cd\r\n" * 8000, 1)),
    "pipelined requests": Storm(30, plain, lambda: post(b"{}") * 800_000),
    "unfinished WebSocket messages": Storm(
        200,
        partial(websocket, path="/v3/kv/put"),
        lambda: struct.pack(">BBQI", 0x82, 0xFF, 4_000_001, 0) + bytes(4_000_000),
    ),
    "WebSocket pings": Storm(30, websocket, lambda: (b"\x89\xfd" + bytes(129)) * 400_000),
    "empty WebSocket messages": Storm(100, websocket, lambda: b"\x82\x80\0\0\0\0" * MIB),
}
NATIVE_PORT = {
    "unread pings": Storm(1, native, lambda: message(5, bytes(32 * MIB)) * 8),
    "unfinished frames": Storm(16, native, lambda: frame(bytes(60 * MIB))[:-1]),
    "unfinished pieces": Storm(16, native, lambda: message(14, bytes(16384), 64 * MIB) * 4000),
    "unfinished pieces, many clients": Storm(
        400, native, lambda: message(14, bytes(16384), 64 * MIB) * 130
    ),
    "endless empty frames": Storm(16, native, lambda: frame(b"", MORE) * 16 * MIB),
    "endless empty messages": Storm(16, native, lambda: frame(b"") * 16 * MIB),
    "empty messages, many clients": Storm(400, native, lambda: frame(b"") * MIB),
    "endless pings": Storm(16, native, lambda: message(5, b"") * 4 * MIB),
    "handshake properties": Storm(16, before_zmtp, many_properties),
    "repeated HELLOs": Storm(16, native, lambda: message(1, b"\x08\1\x10\1\x3a\1u") * MIB),
    "many tiny requests": Storm(8, native, lambda: items(Kind.STATUS, b"", 2_000_000)),
}
