"""Tests that unary calls slower than --warning-unary-request-duration are recorded."""

from typing import Any

import pytest

from kvnode.config.memory_plan import GatewayBudget
from kvnode.server.gateway.grpc.connection import Http2
from kvnode.server.gateway.memory.accounts import MemoryAccounts

UNARY, STREAM = "/x.S/Unary", "/x.S/Stream"
RECORDED_MAX = 64


class Server:
    """A server with a fake clock and two methods whose calls the test finishes."""

    def __init__(self) -> None:
        self.http2 = Http2(accounts=MemoryAccounts(GatewayBudget()))
        self.now = 1_000_000
        self.http2.set_clock(self.now)
        self.calls: list[Any] = []
        self.http2.route_python(UNARY, self.calls.append, False, False)
        self.http2.route_python(STREAM, self.calls.append, False, True)

    def run(self, path: str, took_us: int, status: int = 0) -> None:
        self.http2.open_local(path, lambda data: None, lambda code, text: None)
        self.http2.flush()
        self.now += took_us
        self.http2.set_clock(self.now)
        self.calls.pop().finish(status, "")
        self.http2.flush()


@pytest.fixture
def server() -> Server:
    made = Server()
    made.http2.set_slow(300_000)
    return made


def test_only_calls_over_the_threshold_are_recorded(server: Server) -> None:
    server.run(UNARY, 300_000)
    server.run(UNARY, 300_001, 14)
    assert server.http2.take_slow() == ([(UNARY, 300_001, 14, (0, b"", b"", b""))], 1)
    assert server.http2.take_slow() == ([], 0)


def test_streams_are_not_recorded(server: Server) -> None:
    server.run(STREAM, 10_000_000)
    assert server.http2.take_slow() == ([], 0)


def test_the_list_is_bounded_and_the_count_is_not(server: Server) -> None:
    for _ in range(RECORDED_MAX + 5):
        server.run(UNARY, 400_000)
    calls, count = server.http2.take_slow()
    assert (len(calls), count) == (RECORDED_MAX, RECORDED_MAX + 5)
    server.run(UNARY, 400_000)
    assert server.http2.take_slow()[1] == 1


def test_nothing_is_recorded_without_a_threshold() -> None:
    server = Server()
    server.run(UNARY, 10_000_000)
    assert server.http2.take_slow() == ([], 0)
