"""The Python client keeps a slow member and leaves a frozen one, over both protocols.

tests/ecosystem/test_client_timers.py has the long versions, for all three clients.
"""

import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from kvnode import Client, UnavailableError
from kvnode.base.backoff import Backoff
from kvnode.base.codes import Kind
from kvnode.client import messages
from kvnode.client.links import addresses, grpc_channel, link
from tests.support.clients.outcomes import call_all, start
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.servers import etcd
from tests.support.waiting import wait_until

HOSTS = "127.0.0.2", "127.0.0.3", "127.0.0.4"


def port_of(url: str) -> int:
    return int(url.rpartition(":")[2])


def through(slow: TcpProxy, url: str) -> str:
    return f"{url.partition('://')[0]}://{slow.address}"


def resolve_to(monkeypatch: pytest.MonkeyPatch, *hosts: str, seconds: float = 0) -> None:
    def look_up(name: str, port: int, **_: object) -> list[Any]:
        time.sleep(seconds)
        return [(0, 0, 0, "", (host, port)) for host in hosts]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


@pytest.fixture
def members(url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[TcpProxy]]:
    """Three proxies in front of the node. Every name resolves to their addresses."""
    with ExitStack() as stack:
        port = port_of(url)
        links = [stack.enter_context(TcpProxy(port, host=host, port=port)) for host in HOSTS]
        resolve_to(monkeypatch, *HOSTS)
        yield links


def test_a_frozen_first_address_is_left(url: str, members: list[TcpProxy]) -> None:
    members[0].freeze()
    with Client(url.replace("127.0.0.1", "members"), timeout=60) as client:
        client.put("k")


@pytest.mark.slow(seconds=10)
def test_a_stream_starts_on_another_address(url: str, members: list[TcpProxy]) -> None:
    with Client(url.replace("127.0.0.1", "members"), timeout=60) as client:
        client.put("k")
        members[0].freeze()
        assert list(client.range_stream("k"))


@pytest.mark.slow(seconds=30)
def test_a_member_that_freezes_in_a_long_response_is_left(
    url: str, members: list[TcpProxy]
) -> None:
    with Client(url.replace("127.0.0.1", "members"), timeout=60) as client:
        client.put("long", bytes(1_000_000))
        members[0].down.bytes_per_second = 1e5
        pending = start(client, Kind.RANGE, messages.range_request("long"))
        wait_until(lambda: members[0].down.bytes >= 50_000)
        members[0].freeze()
        assert len(pending.result()) > 1_000_000


@pytest.mark.slow(seconds=20)
def test_a_lock_outlives_a_frozen_address(url: str, members: list[TcpProxy]) -> None:
    lost: list[object] = []
    with (
        Client(url.replace("127.0.0.1", "members")) as client,
        Client(url) as other,
        client.lock("lock", ttl=5, on_lost=lost.append) as lock,
    ):
        other.put("timer", lease=other.grant(8).id)
        timer = other.watch("timer")
        members[0].freeze()
        assert next(timer).type == "DELETE"
        assert lock.held and not lost


def test_dns_may_be_slower_than_the_time_for_connecting(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link, "CONNECT_SECONDS", Backoff(0.2, 0.2))
    monkeypatch.setattr(addresses, "REFRESH_SECONDS", 0.01)
    resolve_to(monkeypatch, "127.0.0.1", seconds=0.5)
    with Client(url.replace("127.0.0.1", "member"), timeout=60) as client:
        client.get("k")


def test_silent_dns_is_named(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link, "CONNECT_SECONDS", Backoff(0.02, 0.02))
    resolve_to(monkeypatch, seconds=30)
    with (
        Client(url.replace("127.0.0.1", "member"), timeout=0.3) as client,
        pytest.raises(UnavailableError, match="DNS has not answered for member"),
    ):
        client.get("k")


def test_the_time_for_connecting_grows(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link, "CONNECT_SECONDS", Backoff(0.02, 30))
    with TcpProxy(port_of(url), round_trip=0.1) as slow, Client(through(slow, url), 60) as client:
        client.get("k")


@pytest.mark.slow(seconds=40)
def test_a_publish_and_a_range_outlast_missed_renewals(url: str) -> None:
    pairs = [(b"long/%05d" % number, bytes(1000)) for number in range(12_000)]
    with TcpProxy(port_of(url), 1e6) as slow, Client([through(slow, url)] * 2, 30) as client:
        with client.lease(6):
            client.call(Kind.PUBLISH, messages.batch([messages.put_request(*kv) for kv in pairs]))
            assert len(client.range("long/", prefix=True).kvs) == len(pairs)
        assert max(slow.up.bytes, slow.down.bytes) < 13e6


@pytest.mark.slow(seconds=30)
def test_many_short_messages_cross_a_slow_link_once(url: str) -> None:
    with TcpProxy(port_of(url), 1e5) as slow, Client([through(slow, url)] * 2, 30) as client:
        for kind, body in (
            (Kind.PUT, messages.put_request("k", bytes(1000))),
            (Kind.RANGE, messages.range_request("k")),
        ):
            call_all(client, [(kind, body)] * 600)
        assert slow.connections == 1


@pytest.mark.slow(seconds=30)
def test_etcd_accepts_the_probes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It would disconnect a client that sends a PING for each of them."""
    if etcd.find("etcd") is None:
        pytest.skip(etcd.why_missing())
    monkeypatch.setattr(grpc_channel, "HEARTBEAT_SECONDS", 0.25)
    with (
        etcd.Etcd(tmp_path) as server,
        TcpProxy(server.port, 2e5) as slow,
        Client(f"http://{slow.address}", 30) as client,
    ):
        client.put("k", bytes(1_000_000))
        with pytest.raises(TimeoutError):
            next(client.watch("idle", timeout=3))
        assert slow.connections == 1
