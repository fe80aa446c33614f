"""Links deliver complete frames in order and report a dead peer."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable

import pytest

from kvnode._core.net.unixlink import UnixEndpoint
from kvnode.net.link import GONE, Endpoint, Message, Peer


def wait(endpoint: Endpoint, done: Callable[[list[Message]], bool]) -> list[Message]:
    """Receives messages until `done` returns true. Fails after ten seconds."""
    got: list[Message] = []
    for _ in range(2000):
        got += endpoint.receive()
        if done(got):
            return got
        if not endpoint.pending():
            select.select([endpoint.fileno()], [], [], 0.005)
    raise AssertionError(f"only {[(m.kind, len(m.payload)) for m in got]}")


@pytest.fixture
def pair(tmp_path):  # type: ignore[no-untyped-def]
    """Yields a connected (server, server's peer, client, client's peer)."""
    path = str(tmp_path / "s")
    assert UnixEndpoint.connect(path) is None
    server = UnixEndpoint.listen(path)
    made = UnixEndpoint.connect(path)
    assert made is not None
    client, to_server = made
    client.send(to_server, 1, b"hello")
    hello = wait(server, lambda got: len(got) == 1)[0]
    assert hello.kind == 1 and hello.payload == b"hello"
    yield server, hello.peer, client, to_server
    client.close()
    server.close()


def test_frames_arrive_intact_and_in_order(pair) -> None:  # type: ignore[no-untyped-def]
    server, to_client, client, to_server = pair
    sizes = [0, 1, 7, 4096, 4097, 262_144, 262_145, 3_000_000, 5]
    for number, size in enumerate(sizes):
        client.send(to_server, 10 + number, bytes([number]) * size)
    total = 0
    got: list[Message] = []

    def done(received: list[Message]) -> bool:
        client.receive()  # resumes sending after the socket was full
        return len(received) >= len(sizes)

    got = wait(server, done)
    assert [m.kind for m in got] == [10 + n for n in range(len(sizes))]
    for number, (message, size) in enumerate(zip(got, sizes, strict=True)):
        assert message.payload == bytes([number]) * size
        total += len(message.payload)
    server.send(to_client, 5, b"a", b"", memoryview(b"bc"))
    assert wait(client, lambda got: bool(got))[0].payload == b"abc"
    assert total == sum(sizes)


def test_many_small_frames(pair) -> None:  # type: ignore[no-untyped-def]
    server, _, client, to_server = pair
    count = 20_000
    for number in range(count):
        client.send(to_server, 3, number.to_bytes(4, "little") * 5)

    def done(got: list[Message]) -> bool:
        client.receive()
        return len(got) >= count

    got = wait(server, done)
    assert [int.from_bytes(m.payload[:4], "little") for m in got] == list(range(count))


def test_peer_death_is_reported_once(tmp_path) -> None:  # type: ignore[no-untyped-def]
    path = str(tmp_path / "s")
    server = UnixEndpoint.listen(path)
    code = (
        "import sys, select\n"
        "from kvnode._core.net.unixlink import UnixEndpoint\n"
        f"e, p = UnixEndpoint.connect({path!r})\n"
        "e.send(p, 1, b'hi')\n"
        "while True:\n"
        "    e.receive(); select.select([e.fileno()], [], [], 1)\n"
    )
    process = subprocess.Popen([sys.executable, "-c", code])
    try:
        peer: Peer = wait(server, lambda got: bool(got))[0].peer
        server.send(peer, 2, b"still there")
        os.kill(process.pid, signal.SIGKILL)
        process.wait()
        got = wait(server, lambda got: any(m.kind == GONE for m in got))
        assert [m.peer for m in got if m.kind == GONE] == [peer]
        server.send(peer, 2, b"to nobody")
        assert not [m for m in server.receive() if m.kind == GONE]
    finally:
        process.kill()
        process.wait()
        server.close()


def test_death_of_a_listener_that_never_sent_anything(tmp_path) -> None:  # type: ignore[no-untyped-def]
    path = str(tmp_path / "s")
    code = (
        "import time\n"
        "from kvnode._core.net.unixlink import UnixEndpoint\n"
        f"e = UnixEndpoint.listen({path!r})\n"
        "print('listens', flush=True)\n"
        "time.sleep(100)\n"
    )
    process = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE)
    try:
        assert process.stdout is not None and process.stdout.readline() == b"listens\n"
        made = UnixEndpoint.connect(path)
        assert made is not None
        client, to_server = made
        client.send(to_server, 1, b"is anybody there?")
        process.kill()
        process.wait()
        got = wait(client, lambda got: bool(got))
        assert [(m.peer, m.kind) for m in got] == [(to_server, GONE)]
        assert UnixEndpoint.connect(path) is None
        client.close()
    finally:
        process.kill()
        process.wait()


def test_garbage_disconnects_the_peer(tmp_path) -> None:  # type: ignore[no-untyped-def]
    import socket

    path = str(tmp_path / "s")
    server = UnixEndpoint.listen(path)
    sock = socket.socket(socket.AF_UNIX)
    sock.connect(path)
    sock.send(b"\xff" * 64)
    assert wait(server, lambda got: bool(got))[0].kind == GONE
    sock.close()
    server.close()
