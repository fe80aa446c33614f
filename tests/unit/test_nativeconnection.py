"""Tests that a native connection reassembles messages and closes on invalid input."""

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


def serve(listener: socket.socket, data: bytes, chunk: int) -> bytes:
    """Sends `data` to one client in chunks, and returns the bytes received from it."""
    connection, _ = listener.accept()
    with connection:
        for at in range(0, len(data), chunk):
            connection.sendall(data[at : at + chunk])
        connection.shutdown(socket.SHUT_WR)
        return b"".join(iter(lambda: connection.recv(65536), b""))


def exchange(data: bytes, chunk: int = 1 << 20) -> tuple[list[bytes], str, bytes]:
    """Serves `data` to a client. Returns (messages received, close reason, bytes sent)."""
    loop, got = BlockingLoop(), list[bytes]()
    ended = loop.create_future()
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        sent = pool.submit(serve, listener, data, chunk)
        client = NativeConnection(
            loop, Endpoint("tcp", "127.0.0.1", listener.getsockname()[1]), got.append,
            lambda error: resolve(ended, error))
        client.send(b"hello")

        async def wait() -> ConnectionLost:
            return await ended      # type: ignore[no-any-return]

        why = str(loop.run(wait()))
        loop.close()
        return got, why, sent.result(20)


@pytest.mark.parametrize("chunk", [1, 100_000])
def test_messages_are_reassembled(chunk: int) -> None:
    frames = b"".join(zmtp.frame(len(one)) + one for one in MESSAGES)
    got, why, sent = exchange(zmtp.GREETING + READY + frames, chunk)
    assert got == MESSAGES
    assert why.endswith("connection closed by the server")
    assert sent in (zmtp.OPENING + HELLO, zmtp.OPENING)     # it may close before sending HELLO


@pytest.mark.parametrize(("data", "why"), [
    (b"HTTP/1.1 400 Bad Request\r\n" * 3, "does not speak ZeroMQ's protocol"),
    (zmtp.GREETING.replace(b"NULL\0", b"CURVE"), "asks for keys (CURVE)"),
    (zmtp.GREETING + zmtp.frame(6, zmtp.COMMAND) + b"\x05ERROR", "was refused"),
    (zmtp.GREETING + READY + b"\1\1x", "several frames"),
])
def test_invalid_input_closes_the_connection(data: bytes, why: str) -> None:
    got, reason, sent = exchange(data)
    assert not got and sent.startswith(zmtp.OPENING) and why in reason


def test_dialing_an_unreachable_address_fails() -> None:
    """Covers an error that connect() returns immediately."""
    loop = BlockingLoop()
    with pytest.raises(OSError, match=r"unreachable|denied"):
        loop.run(dial(loop, Endpoint("tcp", "255.255.255.255", 9)))
    loop.close()
