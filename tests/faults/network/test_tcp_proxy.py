"""Checks the proxy itself, because other tests prove nothing if its faults have no effect."""

import contextlib
import os
import socket
import time
from collections.abc import Iterator

import pytest

from tests.support.faults.tcp_proxy import TcpProxy


@contextlib.contextmanager
def linked(
    rate: float, round_trip: float
) -> Iterator[tuple[TcpProxy, socket.socket, socket.socket]]:
    """Yields a link and both ends of a connection through it."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        TcpProxy(server.getsockname()[1], rate, round_trip) as link,
        socket.create_connection(("127.0.0.1", link.port)) as near,
        server.accept()[0] as far,
    ):
        yield link, near, far


def test_bytes_arrive_intact_and_no_earlier_than_the_link_allows() -> None:
    data = os.urandom(50_000)
    with linked(rate=500_000, round_trip=0.1) as (link, near, far):
        begun = time.monotonic()
        for source, sink in ((near, far), (far, near)):
            source.sendall(data)
            source.shutdown(socket.SHUT_WR)
            assert sink.recv(len(data) + 1, socket.MSG_WAITALL) == data
        assert time.monotonic() - begun >= 0.3
        assert (link.up.bytes, link.down.bytes, link.connections) == (50_000, 50_000, 1)


def test_a_frozen_link_keeps_its_bytes() -> None:
    with linked(rate=1e6, round_trip=0.1) as (link, near, far):
        link.freeze()
        near.sendall(b"x")
        far.settimeout(0.2)
        with pytest.raises(TimeoutError):
            far.recv(1)
        link.thaw()
        far.settimeout(30)
        assert far.recv(1) == b"x"


def test_cut_and_refused_connections_are_closed() -> None:
    with linked(rate=1e6, round_trip=0) as (link, near, far):
        link.refuses = True
        link.cut()
        with socket.create_connection(("127.0.0.1", link.port)) as refused:
            assert near.recv(1) == far.recv(1) == refused.recv(1) == b""
