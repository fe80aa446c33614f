"""Clients of a port with mutual TLS: renewals, a half-close, and the start of authentication."""

import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from kvnode.base.errors import RequestError
from kvnode.client.client import Client
from tests.support.clients.users import FLAGS, Server, both
from tests.support.clients.watch_stream import Kv, WatchStream, dial
from tests.support.servers.authority import Authority
from tests.support.servers.client_tls import ClientTls
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=20)


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


@pytest.fixture
def tls(authority: Authority) -> ClientTls:
    return ClientTls(authority)


@pytest.fixture
def node(tmp_path: Path, tls: ClientTls) -> Iterator[Node]:
    with tls.configure(Node(tmp_path / "data", *FLAGS)) as node:
        yield node


def test_a_watch_reports_an_expired_certificate_and_resumes_after_its_renewal(
    node: Node, authority: Authority, tls: ClientTls, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        Client(node.address, 60, credentials=tls.credentials) as client,
        client.watch("k") as watch,
    ):
        node.stop()
        wait_until(lambda: "Connection refused" in caplog.text)
        expired = authority.issue("client", days=(-2, -1))
        node.start()
        wait_until(lambda: "certificate expired" in caplog.text, seconds=50)
        expired.key.write_text("-----BEGIN")
        wait_until(lambda: f"{expired.key}: not found in PEM" in caplog.text)
        authority.issue("client")
        client.put("k", "v")
        assert [event.kv.value for event in watch.take(timeout=60)] == [b"v"]


def test_a_client_that_half_closes_gets_its_response(node: Node, tls: ClientTls) -> None:
    context = tls.credentials.context("http/1.1")
    plain = socket.create_connection(("127.0.0.1", node.port), timeout=60)
    with context.wrap_socket(plain, server_hostname="localhost") as wire:
        wire.setsockopt(socket.SOL_TCP, socket.TCP_CORK, 1)  # the request and FIN arrive together
        wire.sendall(
            b'POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 14\r\n\r\n{"key":"aw=="}'
        )
        socket.socket.shutdown(wire, socket.SHUT_WR)  # the subclass would stop decrypting
        with wire.makefile("rb") as response:
            assert response.read().startswith(b"HTTP/1.1 200")


def test_after_auth_enable_a_password_takes_precedence_over_the_certificate(
    node: Node, tls: ClientTls
) -> None:
    with (
        Client(node.address, credentials=tls.credentials, user="root", password="pw") as root,
        Client(node.address, credentials=tls.credentials) as other,
        root.watch("k") as permitted,
        other.watch("k") as forbidden,
        Client(node.endpoint, user="root", password="pw") as admin,
        admin.watch("k") as native,
    ):
        admin.user_add("root", "pw")
        admin.user_grant_role("root", "root")
        admin.auth_enable()
        admin.put("k", "v")
        assert permitted.take(timeout=60) and native.take(timeout=60)
        with pytest.raises(RequestError, match="permission denied"):
            forbidden.take(timeout=60)


def test_a_client_logs_in_for_the_watches_that_its_certificate_does_not_permit(
    node: Node, tls: ClientTls
) -> None:
    admin = Server(node.port, tls=tls.credentials)
    admin.make_user("client", both(b"a"))
    admin.make_user("app", both(b"a", b"c"))
    with (
        Client(node.address, credentials=tls.credentials, user="app", password="pw") as client,
        client.watch("a") as by_certificate,
        client.watch("b") as by_password,
        client.watch("c") as forbidden,
    ):
        admin.start_auth()
        with pytest.raises(RequestError, match="permission denied"):
            forbidden.take(timeout=60)
        client.put("a", "")
        client.put("b", "")
        assert by_certificate.take(timeout=60) and by_password.take(timeout=60)


def test_auth_enable_leaves_a_stream_with_a_permitted_watch_open(
    node: Node, tls: ClientTls
) -> None:
    with dial(node.address, tls=tls.credentials) as channel:
        admin = Server(node.port, tls=tls.credentials)
        admin.make_user("client", both(b"a"))
        with closing(WatchStream(channel)) as stream:
            for key in (b"a", b"b"):
                stream.create(key=key)
                assert stream.get(60).created
            admin.start_auth()
            assert "permission denied" in stream.get(60).cancel_reason
            Kv(channel).put(b"a", b"")
            assert stream.get(60).events
