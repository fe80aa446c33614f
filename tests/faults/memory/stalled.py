"""Clients that stop, or crawl, in the middle of a large request or response, on every port."""

import select
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from google.protobuf import json_format

from kvnode.net import native
from tests.faults.memory import storm
from tests.faults.memory.crowd import JSON_PATHS, Request
from tests.faults.memory.greedy_client import PREFACE, data, head
from tests.support.clients import websocket, zmtp
from tests.support.servers.node import Node

PROTOCOLS = ("grpc", "json", "websocket", "native")
FIRST_BYTES = 90_000  # of a large request; they show that it is large
CRAWL_BYTES_PER_SECOND = 8000


def encode(protocol: str, request: Request) -> bytes:
    body = request.message.SerializeToString()
    if protocol == "grpc":
        return PREFACE + head(1, request.kind.request.rpc) + data(1, body)
    if protocol == "native":
        message = native.encode_requests(0, 0, [(1, request.kind, 0, body)])
        return b"".join(map(zmtp.frame, native.split(message)))
    text = json_format.MessageToJson(request.message).encode()
    if protocol == "websocket":
        return websocket.frame(text)
    start = f"POST /v3/{JSON_PATHS[request.kind]} HTTP/1.1\r\nHost: node\r\n"
    return f"{start}Content-Length: {len(text)}\r\n\r\n".encode() + text


def connect(node: Node, protocol: str, request: Request) -> socket.socket:
    if protocol == "websocket":
        return storm.websocket(node, f"/v3/{JSON_PATHS[request.kind]}")
    return storm.native(node) if protocol == "native" else storm.plain(node)


def freeze(node: Node, protocol: str, request: Request) -> socket.socket:
    """Sends a small request whole, or the start of a large one. Nothing is read."""
    sock = connect(node, protocol, request)
    sent = encode(protocol, request)
    if request.message.ByteSize() > FIRST_BYTES:
        # Over gRPC, the smallest window allows only one frame, which has a header of 9 bytes.
        first_frame = len(PREFACE + head(1, request.kind.request.rpc)) + 9 + 16384
        sent = sent[: {"grpc": first_frame, "native": -1}.get(protocol, FIRST_BYTES)]
    sock.sendall(sent)
    return sock


@contextmanager
def crawling(node: Node, request: Request) -> Iterator[None]:
    """Runs a JSON client on a slow link. Fails if the node disconnects it."""
    has_ended = threading.Event()
    step = CRAWL_BYTES_PER_SECOND // 4

    def crawl(unsent: bytes) -> None:
        while not has_ended.wait(0.25):
            with suppress(BlockingIOError):
                if unsent:
                    unsent = unsent[sock.send(unsent[:step]) :]
                else:
                    sock.recv(step)

    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, step)  # a window like a slow link's
        sock.connect(("127.0.0.1", node.port))
        whole = encode("json", request)
        sock.sendall(whole[:step])
        sock.setblocking(False)
        thread = threading.Thread(target=crawl, args=[whole[step:]])
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()
        hangups = select.poll()
        hangups.register(sock, select.POLLRDHUP)
        assert not hangups.poll(0), "a slow client was disconnected"
