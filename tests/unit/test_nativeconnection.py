"""A native connection: messages come whole, however their bytes are cut; what is none ends it."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvnode.client.connection import dial
from kvnode.client.endpoints import Endpoint
from kvnode.client.link import ConnectionLost
from kvnode.client.loop import BlockingLoop, resolve
from kvnode.client.nativeconnection import NativeConnection
from kvnode.net import zmtp

HELLO = b"\0\5hello"
READY = zmtp.frame(12, zmtp.COMMAND) + b"\x05READY......"
MESSAGES = [b"", b"a", b"b" * 255, b"c" * 256, b"d" * 3000]


def serve(listener: socket.socket, data: bytes, piece: int) -> bytes:
    """Sends data in pieces to one client; what came from it."""
    connection, _ = listener.accept()
    with connection:
        for at in range(0, len(data), piece):
            connection.sendall(data[at : at + piece])
        connection.shutdown(socket.SHUT_WR)
        return b"".join(iter(lambda: connection.recv(65536), b""))


def talk(data: bytes, piece: int = 1 << 20) -> tuple[list[bytes], str, bytes]:
    """(the messages that a client got, why it ended, what it sent)"""
    loop, got = BlockingLoop(), list[bytes]()
    ended = loop.create_future()
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        sent = pool.submit(serve, listener, data, piece)
        client = NativeConnection(
            loop, Endpoint("tcp", "127.0.0.1", listener.getsockname()[1]), got.append,
            lambda error: resolve(ended, error))
        client.send(b"hello")

        async def wait() -> ConnectionLost:
            return await ended      # type: ignore[no-any-return]

        why = str(loop.run(wait()))
        loop.close()
        return got, why, sent.result(20)


@pytest.mark.parametrize("piece", [1, 100_000])
def test_messages_come_whole(piece: int) -> None:
    frames = b"".join(zmtp.frame(len(one)) + one for one in MESSAGES)
    got, why, sent = talk(zmtp.GREETING + READY + frames, piece)
    assert got == MESSAGES
    assert why.endswith("connection closed by the server")
    assert sent in (zmtp.OPENING + HELLO, zmtp.OPENING)     # the end may come before the writing


@pytest.mark.parametrize(("data", "why"), [
    (b"HTTP/1.1 400 Bad Request\r\n" * 3, "does not speak ZeroMQ's protocol"),
    (zmtp.GREETING.replace(b"NULL\0", b"CURVE"), "asks for keys (CURVE)"),
    (zmtp.GREETING + zmtp.frame(6, zmtp.COMMAND) + b"\x05ERROR", "was refused"),
    (zmtp.GREETING + READY + b"\1\1x", "several frames"),
])
def test_what_is_no_message_ends_it(data: bytes, why: str) -> None:
    got, said, sent = talk(data)
    assert not got and sent.startswith(zmtp.OPENING) and why in said


def test_an_address_without_a_way_to_it_is_no_connection() -> None:
    """connect() itself says so, and not the socket afterwards."""
    loop = BlockingLoop()
    with pytest.raises(OSError, match=r"unreachable|denied"):
        loop.run(dial(loop, Endpoint("tcp", "255.255.255.255", 9)))
    loop.close()
