"""An error while serving one connection ends only that connection."""

import contextlib
import logging
import re
import socket
import time
import urllib.request
from collections.abc import Iterator

import pytest
from websockets.frames import Opcode

from kvnode._core.shared.connection_errors import LINES_MAX, PERIOD_SECONDS, log
from kvnode.net import native
from tests.support.clients import websocket
from tests.support.clients.zmtp import Raw
from tests.support.servers.node import Node


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    folder = tmp_path_factory.mktemp("errors") / "data"
    with Node(folder, env={"KVNODE_TEST_CONNECTION_BUG": "trigger"}) as node:
        yield node


@contextlib.contextmanager
def surviving(node: Node, errors: int) -> Iterator[None]:
    """Checks that the block causes this many errors, and that no process exits."""

    def counted() -> float:
        with urllib.request.urlopen(f"http://{node.address}/metrics", timeout=30) as page:
            return float(re.findall(rb"\nkvnode_connection_errors_total (.*)", page.read())[0])

    before, processes = counted(), node.process_ids()
    yield
    assert (counted() - before, node.process_ids()) == (errors, processes)


def send_until_closed(node: Node, *packets: bytes, gap_seconds: float = 0.001) -> None:
    with (
        socket.create_connection(("127.0.0.1", node.port), 30) as sock,
        contextlib.suppress(ConnectionError),
    ):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for packet in packets:
            sock.sendall(packet)
            time.sleep(gap_seconds)
        while sock.recv(4096):
            pass


@pytest.mark.parametrize(
    "frames",
    [
        b"\x81\x00",
        websocket.frame(b"\xff"),
        websocket.frame(b"\xff") + websocket.frame(b"", Opcode.CLOSE),
    ],
)
def test_bad_frames_right_after_a_websocket_upgrade(node: Node, frames: bytes) -> None:
    with surviving(node, errors=0):
        for step in range(20, 0, -1):
            send_until_closed(node, websocket.upgrade(), frames, gap_seconds=step**2 / 50_000)


def test_a_malformed_body_before_100_continue(node: Node) -> None:
    with surviving(node, errors=0):
        send_until_closed(
            node,
            b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\n"
            b"Transfer-Encoding: chunked\r\n\r\nx\r\n",
        )


def test_a_bug_closes_only_its_connection(node: Node) -> None:
    with surviving(node, errors=3):
        send_until_closed(node, b"GET /trigger")
        with Raw(node.port, handshake=False, timeout=30) as http:
            http.send(b"OPTIONS / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert b"200 OK" in http.sock.recv(4096)
            http.send(b"trigger")
            assert http.ended() == "closed"
        with Raw(node.zmq_port, timeout=30) as client:
            client.message(native.encode_hello(native.Hello(1, 1, "", "", 0, False, "trigger")))
            assert "internal error" in client.ended()
    node.wait_line("an injected bug")


def test_the_rate_of_log_lines_is_bounded(caplog: pytest.LogCaptureFixture) -> None:
    for text, seconds in [("flood", 0)] * 1000 + [("other", 1), ("flood", PERIOD_SECONDS)]:
        record = {"msg": text, "created": seconds, "levelno": logging.ERROR}
        log.handle(logging.makeLogRecord(record))
    assert caplog.messages == ["flood"] * LINES_MAX + ["other", "flood"]
