"""`TlsTransport` between a fake socket and a protocol that records its events."""

import asyncio
import math
import ssl
from contextlib import suppress
from pathlib import Path
from types import BuiltinMethodType, SimpleNamespace
from unittest.mock import Mock, call

import pytest

from kvnode.net.tls import tls_transport
from kvnode.net.tls.contexts import new_context
from kvnode.net.tls.handshake import TlsHandshake
from kvnode.net.tls.tls_transport import EXHAUSTED_READ_BYTES, TlsTransport, record_methods
from tests.support.faults.certificate_chains import shake
from tests.support.servers.authority import Authority

DATA = bytes(range(256)) * 160
RECORD_BYTES = 4096


class Link:
    """A client's connection to the transport."""

    def __init__(self, folder: Path, version: ssl.TLSVersion) -> None:
        own = Authority(folder).server()
        context = new_context(str(own.cert), str(own.key), is_server=True)
        context.maximum_version = version
        self.client, server = TlsHandshake(new_context(), "localhost"), TlsHandshake(context)
        shake(self.client, server)
        self.protocol = Mock(asyncio.Protocol)
        self.socket = Mock(writelines=lambda parts: self.client.incoming.write(b"".join(parts)))
        self.socket.is_closing = lambda: self.socket.abort.called
        self.accounts = SimpleNamespace(exhausted=False)
        buffer = memoryview(bytearray(65536))
        self.transport = TlsTransport(server, self.protocol, buffer, RECORD_BYTES, self.accounts)
        self.transport.connection_made(self.socket)

    def feed(self, data: bytes) -> None:
        while data:
            buffer = self.transport.get_buffer(-1)
            part, data = data[: len(buffer)], data[len(buffer) :]
            buffer[: len(part)] = part
            self.transport.buffer_updated(len(part))

    def last_records(self) -> bytes:
        """Returns the client's DATA and its close_notify, encrypted."""
        sent = 0
        while sent < len(DATA):
            sent += self.client.tls.write(DATA[sent:])
        with suppress(ssl.SSLWantReadError):
            self.client.tls.unwrap()
        return self.client.output()

    def received(self) -> bytes:
        return b"".join(made.args[0] for made in self.protocol.data_received.mock_calls)


@pytest.fixture(params=[ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def link(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Link:
    monkeypatch.setattr(tls_transport, "SLOW_READ_SECONDS", math.inf)
    return Link(tmp_path, request.param)


@pytest.mark.parametrize("exhausted", [False, True])
def test_whole_and_partial_records_arrive_before_the_end(link: Link, exhausted: bool) -> None:
    link.accounts.exhausted = exhausted
    assert (len(link.transport.get_buffer(-1)) == EXHAUSTED_READ_BYTES) == exhausted
    link.feed(link.last_records() + b"bytes after the end")
    assert link.received() == DATA
    link.protocol.eof_received.assert_called_once()


def test_a_side_that_has_ended_still_reads(link: Link) -> None:
    records = link.last_records()
    link.feed(records[:100])
    link.transport.write_eof()
    link.client.tls.unwrap()
    link.feed(records[100:])
    assert link.received() == DATA
    link.protocol.eof_received.assert_called_once()


def test_a_large_write_is_split_into_records(link: Link) -> None:
    link.transport.write(DATA)
    for at in range(0, len(DATA), RECORD_BYTES):
        assert link.client.tls.read(len(DATA)) == DATA[at : at + RECORD_BYTES]


@pytest.mark.parametrize("size", [1, RECORD_BYTES, RECORD_BYTES + 1])
@pytest.mark.parametrize("kind", [bytes, bytearray, memoryview])
def test_a_record_is_filled_up_to_its_limit(link: Link, kind: type, size: int) -> None:
    link.transport.write(kind(DATA[:size]))
    assert link.client.tls.read(len(DATA)) == DATA[: min(size, RECORD_BYTES)]
    assert bool(link.client.incoming.pending) == (size > RECORD_BYTES)


@pytest.mark.parametrize("size", [1000, len(DATA) - 1, len(DATA), len(DATA) + 1])
def test_a_protocol_with_a_buffer_gets_as_much_as_fits(link: Link, size: int) -> None:
    buffer, parts = bytearray(size), []
    protocol = Mock(asyncio.BufferedProtocol)
    protocol.get_buffer = lambda _: buffer
    protocol.buffer_updated = lambda n: parts.append(buffer[:n])
    link.transport.set_protocol(protocol)
    link.feed(link.last_records())
    assert parts == [DATA[at : at + size] for at in range(0, len(DATA), size)]


def test_the_public_methods_of_ssl_only_call_the_record_methods(link: Link) -> None:
    assert all(isinstance(method, BuiltinMethodType) for method in record_methods(link.client.tls))
    tls = Mock()
    read, write = record_methods(tls)
    assert ssl.SSLObject.read(tls, 7) is read(7)
    assert ssl.SSLObject.write(tls, b"x") is write(b"x")
    assert tls.mock_calls == [call._sslobj.read(7)] * 2 + [call._sslobj.write(b"x")] * 2


def test_a_forged_record_ends_the_connection(link: Link) -> None:
    records = bytearray(link.last_records())
    records[100] ^= 1
    link.feed(bytes(records))
    assert link.transport.is_closing() and not link.received()
    link.transport.connection_lost(None)
    (error,) = link.protocol.connection_lost.call_args.args
    assert isinstance(error, ssl.SSLError)
    # Newer versions of OpenSSL give the second reason. Python 3.11 has no name for it, so
    # `error.reason` would be None.
    reasons = "decryption failed or bad record mac", "record layer failure"
    assert any(f"] {reason} (" in str(error) for reason in reasons), error


def test_a_failed_write_ends_the_connection(link: Link) -> None:
    link.transport.write_eof()
    link.transport.write(b"late")
    assert link.transport.is_closing()
