"""The settings of a node's TLS contexts reach their connections, and no session is resumed."""

import re
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from kvnode.base.errors import ConfigError
from kvnode.net.tls.certificates import PeerCertificates
from kvnode.net.tls.contexts import new_context
from kvnode.net.tls.handshake import CertificateError, TlsError, TlsHandshake
from tests.support.config import load
from tests.support.faults.certificate_chains import shake
from tests.support.servers.authority import Authority

TLS12, TLS13 = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


def server_context(ca: Authority, *flags: str) -> ssl.SSLContext:
    return PeerCertificates(load(*ca.peer_flags(), *flags).config.peer_tls).context


def client_context(ca: Authority, version: ssl.TLSVersion) -> ssl.SSLContext:
    own = ca.issue("client")
    context = new_context(str(own.cert), str(own.key))
    context.minimum_version = context.maximum_version = version
    return context


class TrustingClient(TlsHandshake):
    """Leaves it to the server to refuse a resumed session."""

    def _read_certificates(self) -> None:
        pass


def resuming_client(theirs: ssl.SSLContext, first: TlsHandshake) -> TlsHandshake:
    """Connects to the server `first`, and returns a new client that offers that session."""
    client, again = TlsHandshake(theirs, "localhost"), TrustingClient(theirs, "localhost")
    shake(client, first)
    client.incoming.write(first.output())  # the tickets, if there are any
    with suppress(ssl.SSLWantReadError):
        client.tls.read()
    again.tls.session = client.tls.session
    return again


@pytest.mark.parametrize("version", [TLS12, TLS13])
def test_a_session_cannot_be_resumed(ca: Authority, version: ssl.TLSVersion) -> None:
    """The chain of a resumed session would not be verified again."""
    ours = server_context(ca)
    first, second = TlsHandshake(ours), TlsHandshake(ours)
    shake(resuming_client(client_context(ca, version), first), second)
    assert second.path and not second.tls.session_reused
    assert ours.session_stats()["number"] == 0


def test_a_hello_that_began_before_its_session_does_not_resume(ca: Authority) -> None:
    ours = server_context(ca)
    first, second = TlsHandshake(ours), TlsHandshake(ours)
    second.step(b"\x16")
    client = resuming_client(client_context(ca, TLS12), first)
    client.step(b"")
    second.step(client.output()[1:])
    shake(client, second)
    assert second.path and not second.tls.session_reused


def test_no_connection_keeps_the_session_of_another(
    ca: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A connection keeps the cache of the context that created it, and a session holds a chain."""
    creators = {}
    wrap_bio = ssl.SSLContext.wrap_bio

    def record(creator: ssl.SSLContext, *args: Any, **options: Any) -> ssl.SSLObject:
        tls = wrap_bio(creator, *args, **options)
        creators[tls] = creator
        return tls

    monkeypatch.setattr(ssl.SSLContext, "wrap_bio", record)
    ours = server_context(ca)
    pairs = [
        (TlsHandshake(client_context(ca, version), "localhost"), TlsHandshake(ours))
        for version in (TLS13, TLS13, TLS12, TLS12)
    ]
    for client, server in pairs:
        client.step(b"")
        for byte in client.output():
            server.step(bytes([byte]))
    for client, server in pairs:
        shake(client, server)
    kept = [creators[server.tls] for _, server in pairs]
    assert [context.session_stats()["number"] for context in kept] == [0, 0, 1, 1]
    assert kept[0] is kept[1]


@pytest.mark.parametrize("version", [TLS12, TLS13])
def test_a_port_that_asks_for_no_certificate_resumes(
    ca: Authority, version: ssl.TLSVersion
) -> None:
    own = ca.server()
    ours = new_context(str(own.cert), str(own.key), is_server=True)
    first, second = TlsHandshake(ours), TlsHandshake(ours)
    shake(resuming_client(client_context(ca, version), first), second)
    assert second.tls.session_reused and second.certificate is None


@pytest.mark.parametrize(
    ("flag", "allowed", "refused"),
    [("--tls-min-version=TLS1.3", TLS13, TLS12), ("--tls-max-version=TLS1.2", TLS12, TLS13)],
)
def test_versions(
    ca: Authority, flag: str, allowed: ssl.TLSVersion, refused: ssl.TLSVersion
) -> None:
    ours = server_context(ca, flag)
    shake(TlsHandshake(client_context(ca, allowed), "localhost"), TlsHandshake(ours))
    with pytest.raises(TlsError, match=r"^unsupported protocol$"):
        shake(TlsHandshake(client_context(ca, refused), "localhost"), TlsHandshake(ours))


@pytest.mark.parametrize(("offered", "chosen"), [(["http/1.1", "h2"], "h2"), (["smtp"], None)])
def test_the_server_chooses_the_suite_and_the_protocol(
    ca: Authority, offered: list[str], chosen: str | None
) -> None:
    suites = "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA,TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"
    server = TlsHandshake(server_context(ca, f"--cipher-suites={suites}"))
    theirs = client_context(ca, TLS12)
    theirs.set_ciphers("ALL")
    theirs.set_alpn_protocols(offered)
    shake(TlsHandshake(theirs, "localhost"), server)
    assert server.tls.cipher()[0] == "ECDHE-ECDSA-AES128-SHA"
    assert server.tls.selected_alpn_protocol() == chosen


def test_compressed_certificates_are_not_advertised() -> None:
    """Looks for extension 27 (RFC 8879). Only an OpenSSL with compression would send it."""
    client = TlsHandshake(new_context(), "localhost")
    client.step(b"")
    assert not re.search(rb"\x00\x1b\x00(\x03\x02|\x05\x04|\x07\x06)\x00", client.output())


def test_a_client_with_a_small_key_is_refused(ca: Authority) -> None:
    own = ca.issue("weak", key=rsa.generate_private_key(65537, 1024))
    theirs = new_context()
    theirs.set_ciphers("ALL:@SECLEVEL=0")
    theirs.load_cert_chain(own.cert, own.key)
    with pytest.raises(CertificateError, match="key too weak"):
        shake(TlsHandshake(theirs, "localhost"), TlsHandshake(server_context(ca)))


def test_an_unusable_key_is_explained(ca: Authority) -> None:
    other, locked = ca.issue("other"), ca.folder / "locked.key"
    password = serialization.BestAvailableEncryption(b"secret")
    locked.write_bytes(
        other.secret.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, password
        )
    )
    for key, text in (
        (locked, "the key has a password"),
        (other.key, "key values mismatch$"),
        (other.cert, "not in PEM format: check that the files are not swapped"),
        (ca.folder / "absent", "No such file"),
    ):
        with pytest.raises(ConfigError, match=text):
            server_context(ca, f"--peer-key-file={key}")
