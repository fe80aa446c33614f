"""The ports, the relay and the client accept the same chains as etcd and etcdctl."""

from __future__ import annotations

import shutil
import socket
import ssl
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from OpenSSL import SSL

from kvnode.base.errors import ConfigError, UnavailableError
from kvnode.client import grpc_channel
from kvnode.client.client import Client
from kvnode.client.credentials import Credentials
from kvnode.net.certificates import Certificates, PeerCertificates, check
from kvnode.net.tls import CertificateError, Handshake, TlsError, new_context
from tests.support.authority import SERVER, Authority, Certificate
from tests.support.chains import ANY, Chains, key_usage, make_chains
from tests.support.config import load
from tests.support.etcd import Etcd, find, why_missing
from tests.support.node import Node


@pytest.fixture(scope="module")
def chains(tmp_path_factory: pytest.TempPathFactory) -> Chains:
    return make_chains(tmp_path_factory.mktemp("chains"))


def flags(own: Certificate, trusted: Path, prefix: str = "") -> list[str]:
    return [f"--{prefix}cert-file={own.cert}", f"--{prefix}key-file={own.key}",
            f"--{prefix}trusted-ca-file={trusted}"]


def accepted(chains: Chains, accepts: Callable[[Certificate], bool]) -> set[str]:
    return {name for name, own in (chains.good | chains.bad).items() if accepts(own)}


def shake(client: Handshake, server: Handshake) -> None:
    while not all([client.step(server.output()), server.step(client.output())]):
        pass


def members(chains: Chains) -> PeerCertificates:
    return PeerCertificates(load(*flags(chains.plain, chains.trusted, "peer-")).config.peer_tls)


@pytest.mark.parametrize("version", [SSL.TLS1_2_VERSION, SSL.TLS1_3_VERSION])
@pytest.mark.parametrize("outgoing", [False, True])
def test_between_members(chains: Chains, outgoing: bool, version: int) -> None:
    ours = members(chains)

    def accepts(own: Certificate) -> bool:
        theirs = new_context(str(own.cert), str(own.key))
        theirs.set_max_proto_version(version)
        client, server = (ours.outgoing, theirs) if outgoing else (theirs, ours.context)
        with suppress(CertificateError):
            shake(Handshake(client, "localhost"), Handshake(server))
            return True
        return False

    assert accepted(chains, accepts) == set(chains.good)


@pytest.mark.parametrize("version", [SSL.TLS1_2_VERSION, SSL.TLS1_3_VERSION])
def test_a_refused_session_cannot_be_resumed(chains: Chains, version: int) -> None:
    """OpenSSL has finished the handshake when the second verification refuses the chain."""
    ours, forged = members(chains).context, chains.bad["a third CA with that name"]
    theirs = new_context(str(forged.cert), str(forged.key))
    theirs.set_max_proto_version(version)
    session = None
    for _ in range(2):
        client, server = Handshake(theirs, "localhost"), Handshake(ours)
        if session is not None:
            client.tls.set_session(session)
        with pytest.raises(CertificateError, match="signature failure"):
            shake(client, server)
        if tickets := server.output():
            client.tls.bio_write(tickets)
            with suppress(SSL.WantReadError):
                client.tls.recv(1)
        session = client.tls.get_session()


@pytest.mark.parametrize("more", [[], [x509.UnrecognizedExtension(
    x509.ExtensionOID.TLS_FEATURE, b"\x30\x00")]], ids=["well-formed", "malformed"])
def test_a_stranger_gets_an_alert(
    chains: Chains, tmp_path: Path, more: list[x509.ExtensionType]
) -> None:
    own = Authority(tmp_path).member(more=more)
    client = Handshake(new_context(str(own.cert), str(own.key)), "localhost")
    server = Handshake(members(chains).context)
    with pytest.raises(CertificateError, match=r"^unable to get local issuer certificate$"):
        shake(client, server)
    client.tls.bio_write(server.output())
    with pytest.raises(SSL.Error, match="unknown ca"):
        client.tls.recv(1)


@pytest.mark.parametrize("sent", [False, True])
@pytest.mark.parametrize("uses", [(), (ANY,)], ids=["verified once", "verified twice"])
def test_a_revoked_intermediate_ca_is_refused(
    tmp_path: Path, sent: bool, uses: tuple[x509.ObjectIdentifier, ...]
) -> None:
    ca = Authority(tmp_path)
    below = Authority(tmp_path, root=ca.issue("below", uses=uses, is_authority=True))
    own, trusted = below.member("below-member"), below.root.cert
    if sent:
        own.cert.write_bytes(own.cert.read_bytes() + trusted.read_bytes())
        trusted = ca.root.cert
    crl = f"--peer-crl-file={ca.revoke(tmp_path / 'crl', below.root)}"
    ours = PeerCertificates(load(*flags(own, trusted, "peer-"), crl).config.peer_tls)
    both = Handshake(ours.outgoing, "localhost"), Handshake(ours.context)
    shake(*both)
    for handshake in both:
        with pytest.raises(TlsError, match="revoked"):
            ours.check_allowed(handshake)


# --- at startup -----------------------------------------------------------------------------------


def start(own: Certificate, trusted: Path, prefix: str) -> None:
    """Runs the supervisor's check of the client port's or the peer port's files."""
    config = load(f"--listen-{prefix or 'client-'}urls=https://127.0.0.1:1",
                  *flags(own, trusted, prefix)).config
    check(*((PeerCertificates, config.peer_tls) if prefix else (Certificates, config.client_tls)))


def test_usable_certificates_are_not_reported(
    chains: Chains, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for own in (chains.plain, *chains.good.values()):
        start(own, chains.trusted, "peer-")
    start(chains.plain, chains.trusted, "")
    start(Authority(tmp_path).server(), chains.trusted, "")     # clients may know its CA
    assert caplog.messages == []


@pytest.mark.parametrize("name", [
    "a renewed CA", "a renewed CA, and the old one is kept", "for any use"])
def test_a_certificate_that_openssl_refuses_is_reported(
    chains: Chains, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    start(chains.good[name], chains.trusted, "")
    (message,) = caplog.messages
    assert f"curl, will refuse --cert-file {chains.good[name].cert}" in message
    assert "reissue it" in message


@pytest.mark.parametrize(("prefix", "made", "texts"), [
    ("", {"more": [key_usage("crl_sign")]}, ["clients will refuse", "keyUsage=digitalSignature"]),
    ("", {"days": (-9, -1)}, ["clients will refuse", "has expired; renew it"]),
    ("peer-", {"uses": (SERVER,)}, ["members will refuse", "serverAuth,clientAuth"]),
    ("peer-", {"own": True}, ["members will not connect", "self-signed certificate; reissue"]),
])
def test_an_unusable_certificate_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, prefix: str, made: dict[str, object],
    texts: list[str],
) -> None:
    ca = Authority(tmp_path)
    own = ca.member(**made)
    start(own, ca.root.cert, prefix)
    assert all(text in caplog.messages[0] for text in (*texts, f"--{prefix}cert-file {own.cert}"))


def test_an_expired_ca_is_reported(chains: Chains, caplog: pytest.LogCaptureFixture) -> None:
    start(chains.bad["the only CA has expired"], chains.trusted, "")
    (message,) = caplog.messages
    assert message.startswith("clients will refuse")
    assert "certificate has expired" in message and "; renew it" in message


def test_an_intermediate_ca_with_a_new_key_id_must_be_in_the_ca_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ca = Authority(tmp_path)
    below = ca.issue("below", uses=(), is_authority=True, more=[x509.SubjectKeyIdentifier(b"new")])
    own = Authority(tmp_path, root=below).member(
        more=[x509.AuthorityKeyIdentifier(b"old", None, None)])
    own.cert.write_bytes(own.cert.read_bytes() + below.cert.read_bytes())
    start(own, below.cert, "peer-")
    assert caplog.messages == []
    start(own, ca.root.cert, "peer-")
    assert "local issuer certificate; reissue it" in caplog.messages[0]


def test_a_small_key_is_reported(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    own = ca.member(key=rsa.generate_private_key(65537, 1024))
    with pytest.raises(ConfigError, match=r"member\.pem.*too small: reissue it with an RSA key"):
        start(own, ca.root.cert, "")


# --- against etcd ---------------------------------------------------------------------------------


@pytest.fixture(params=[Node, Etcd])
def server(
    request: pytest.FixtureRequest, chains: Chains, tmp_path: Path
) -> Iterator[Node | Etcd]:
    """A server that presents the files `own.pem` and `own.key` in `tmp_path`."""
    if find("etcd") is None:
        pytest.skip(why_missing())
    present(chains.plain, tmp_path)
    made = request.param(
        tmp_path / "data", f"--cert-file={tmp_path}/own.pem", f"--key-file={tmp_path}/own.key",
        f"--trusted-ca-file={chains.trusted}")
    made.argv = [word.replace(f"http://{made.address}", f"https://{made.address}")
                 for word in made.argv]
    with made:
        reach(made, chains, 20)     # etcd stops if its files change while it starts to listen
        yield made


def present(own: Certificate, folder: Path) -> None:
    shutil.copy(own.cert, folder / "own.pem")
    shutil.copy(own.key, folder / "own.key")


@pytest.mark.slow(seconds=10)
def test_the_client_port(chains: Chains, server: Node | Etcd) -> None:
    def accepts(own: Certificate) -> bool:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.load_cert_chain(own.cert, own.key)
        with (
            suppress(ssl.SSLError, ConnectionError),
            socket.create_connection(("127.0.0.1", server.port), timeout=20) as raw,
            context.wrap_socket(raw) as sock,
        ):
            sock.sendall(b"GET /version HTTP/1.0\r\n\r\n")
            return sock.recv(4) == b"HTTP"
        return False

    assert accepted(chains, accepts) == set(chains.good)


def reach(server: Node | Etcd, chains: Chains, seconds: float) -> None:
    credentials = Credentials(str(chains.trusted), str(chains.plain.cert), str(chains.plain.key))
    with Client(f"https://localhost:{server.port}", seconds, credentials=credentials) as client:
        value = bytes(range(256)) * 4000
        client.put("k", value)
        assert client.get("k").value == value


@pytest.mark.slow(seconds=90)
@pytest.mark.parametrize("server", [Etcd], indirect=True)   # it reads its files for each handshake
def test_the_client(chains: Chains, server: Etcd, tmp_path: Path) -> None:
    def etcdctl(seconds: int) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [str(find("etcdctl")), f"--endpoints=https://localhost:{server.port}", "get", "x",
             f"--cacert={chains.trusted}", f"--cert={chains.plain.cert}",
             f"--key={chains.plain.key}", f"--command-timeout={seconds}s"],
            capture_output=True, text=True, timeout=60)

    for name, own in chains.good.items():
        present(own, tmp_path)
        assert etcdctl(20).returncode == 0, name
        reach(server, chains, 20)
    for name, own in chains.bad.items():
        present(own, tmp_path)
        assert etcdctl(1).returncode != 0, name
        with pytest.raises(UnavailableError):
            reach(server, chains, 0.5)


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("server", [Etcd], indirect=True)
def test_the_client_explains_a_refusal(
    chains: Chains, server: Etcd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    present(chains.elsewhere, tmp_path)
    with pytest.raises(UnavailableError, match="its certificate is not for localhost"):
        reach(server, chains, 3)
    present(chains.good["for any use"], tmp_path)
    monkeypatch.setattr(grpc_channel, "find_spec", lambda _: None)
    with pytest.raises(UnavailableError, match="reissue it with keyUsage"):
        reach(server, chains, 3)
