"""etcd accepts certificates with the serial number 0, so kvnode does too.

`cryptography` warns that it will refuse them. These tests make that warning an error, also in the
nodes that they start.
"""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat import asn1
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from kvnode import Client
from kvnode.base.errors import ConfigError
from kvnode.cli.main import run
from kvnode.client.browsing.readable_keys import user_name
from kvnode.net.tls.certificates import PeerCertificates, certificates_in
from kvnode.net.tls.handshake import CertificateError, TlsHandshake
from kvnode.server.gateway.auth.jwt_tokens import JwtKeys
from kvnode.server.supervisor.credential_checks import check_certificates
from tests.support.config import load
from tests.support.faults.certificate_chains import shake
from tests.support.servers.authority import Authority, Certificate
from tests.support.servers.cluster import Cluster, EtcdCluster
from tests.support.servers.etcd import require
from tests.support.servers.node import Node

REFUSE = "error:Parsed a serial number"
pytestmark = pytest.mark.filterwarnings(REFUSE)


@asn1.sequence
class Signed:
    body: asn1.TLV
    algorithm: asn1.TLV
    signature: asn1.BitString


def with_serial_zero(der: bytes, key: ec.EllipticCurvePrivateKey) -> bytes:
    """Changes the serial number 99 in a certificate or a revocation list, and signs it again."""
    old = asn1.decode_der(Signed, der)
    body = asn1.encode_der(old.body).replace(asn1.encode_der(99), asn1.encode_der(0), 1)
    signature = asn1.BitString(key.sign(body, ec.ECDSA(hashes.SHA256())), 0)
    new = Signed(body=asn1.decode_der(asn1.TLV, body), algorithm=old.algorithm, signature=signature)
    return asn1.encode_der(new)


@pytest.fixture
def ca(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Authority:
    """A CA. Every Authority now writes its own certificate, and all others, with the number 0."""
    issue = Authority.issue

    def issue_zero(self: Authority, name: str, **more: object) -> Certificate:
        new = issue(self, name, **more)
        key = new.secret if more.get("own") else self.root.secret
        der = with_serial_zero(ssl.PEM_cert_to_DER_cert(new.cert.read_text()), key)
        new.cert.write_text(ssl.DER_cert_to_PEM_cert(der))
        assert certificates_in(str(new.cert))[0].serial_number == 0
        return new

    monkeypatch.setattr(x509, "random_serial_number", lambda: 99)
    monkeypatch.setattr(Authority, "issue", issue_zero)
    return Authority(tmp_path)


def test_the_filter_makes_cryptography_refuse(ca: Authority) -> None:
    with pytest.raises(Exception, match="serial number"):
        x509.load_pem_x509_certificate(ca.root.cert.read_bytes())


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("kind", [Cluster, EtcdCluster])
def test_as_ca_server_client_and_peer(
    ca: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: type[Cluster]
) -> None:
    if kind is EtcdCluster:
        require("etcd")
    monkeypatch.setenv("PYTHONWARNINGS", REFUSE)
    monkeypatch.setattr(Node, "quick", False)  # a preloaded process has read its filters already
    cluster = kind(tmp_path, 2)
    cluster.use_mutual_tls(ca)
    try:
        cluster.start()
        writer, reader = (
            Client(f"https://{node.address}", 20, credentials=cluster.credentials)
            for node in cluster.nodes
        )
        with writer, reader:
            writer.put("k", "v")
            assert reader.get("k").value == b"v"
    finally:
        cluster.kill()


def test_it_can_be_revoked(ca: Authority, tmp_path: Path) -> None:
    own = ca.member()
    crl = ca.revoke(tmp_path / "crl", own)
    crl.write_bytes(with_serial_zero(crl.read_bytes(), ca.root.secret))
    ours = PeerCertificates(load(*ca.peer_flags(own), f"--peer-crl-file={crl}").config.peer_tls)
    incoming = TlsHandshake(ours.context)
    shake(TlsHandshake(ours.outgoing, "localhost"), incoming)
    with pytest.raises(CertificateError, match="revoked"):
        ours.check_allowed(incoming)


def test_one_ca_for_both_ports_is_reported(ca: Authority, caplog: pytest.LogCaptureFixture) -> None:
    server = ca.server()
    config = load(
        "--listen-client-urls=https://127.0.0.1:1",
        "--listen-peer-urls=https://127.0.0.1:2",
        f"--cert-file={server.cert}",
        f"--key-file={server.key}",
        f"--trusted-ca-file={ca.root.cert}",
        *ca.peer_flags(),
    ).config
    check_certificates(config)
    (message,) = caplog.messages
    assert "EVERY CLIENT CAN ACT AS A MEMBER" in message


def test_it_can_hold_the_public_key_for_tokens(ca: Authority) -> None:
    own = ca.issue("tokens")
    JwtKeys({"sign-method": "ES256", "priv-key": str(own.key), "pub-key": str(own.cert)})
    with pytest.raises(ConfigError, match="match"):
        JwtKeys({"sign-method": "ES256", "priv-key": str(ca.root.key), "pub-key": str(own.cert)})


def test_the_tools_read_its_name(ca: Authority, capfd: pytest.CaptureFixture[str]) -> None:
    path = str(ca.issue("ann").cert)
    assert user_name("", path) == "ann"
    assert run(["cert", "list", path]) == 0
    assert "ann; valid until" in capfd.readouterr().out
