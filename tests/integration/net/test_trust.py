"""The ports, the relay and the client accept etcd's chains, except for the documented kinds."""

import re
import select
import shutil
import socket
import ssl
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa

from kvnode.base.errors import ConfigError, UnavailableError
from kvnode.client.client import Client
from kvnode.client.credentials import Credentials
from kvnode.loadgen.connections import connections
from kvnode.loadgen.target import Target
from kvnode.net.tls.certificates import PeerCertificates, SeparationWarning, check
from kvnode.net.tls.contexts import new_context
from kvnode.net.tls.handshake import CertificateError, TlsError, TlsHandshake
from kvnode.server.supervisor.credential_checks import check_certificates
from tests.support.config import load
from tests.support.faults.certificate_chains import Chains, key_usage, make_chains, shake
from tests.support.servers.authority import SERVER, Authority, Certificate
from tests.support.servers.etcd import Etcd, find, require
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

pytestmark = pytest.mark.smoke


@pytest.fixture(scope="module")
def chains(tmp_path_factory: pytest.TempPathFactory) -> Chains:
    return make_chains(tmp_path_factory.mktemp("chains"))


def flags(own: Certificate, trusted: Path, prefix: str = "") -> list[str]:
    return [
        f"--{prefix}cert-file={own.cert}",
        f"--{prefix}key-file={own.key}",
        f"--{prefix}trusted-ca-file={trusted}",
    ]


def accepted(chains: Chains, accepts: Callable[[Certificate], bool]) -> set[str]:
    cases = chains.good | chains.only_go | chains.bad
    return {name for name, own in cases.items() if accepts(own)}


def members(chains: Chains) -> PeerCertificates:
    return PeerCertificates(load(*flags(chains.plain, chains.trusted, "peer-")).config.peer_tls)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("outgoing", [False, True])
def test_between_members(chains: Chains, outgoing: bool, version: ssl.TLSVersion) -> None:
    ours = members(chains)
    reasons: dict[Path, str] = {}

    def accepts(own: Certificate) -> bool:
        theirs = new_context(str(own.cert), str(own.key), is_server=outgoing)
        theirs.maximum_version = version
        client, server = (ours.outgoing, theirs) if outgoing else (theirs, ours.context)
        try:
            shake(TlsHandshake(client, "localhost"), TlsHandshake(server))
        except CertificateError as error:
            reasons[own.cert] = str(error)
            return False
        return True

    assert accepted(chains, accepts) == set(chains.good)
    for reason, cases in chains.bad_by_reason.items():
        for name, own in cases.items():
            assert re.search(reason, reasons[own.cert]), name


@pytest.mark.parametrize(
    "more",
    [[], [x509.UnrecognizedExtension(x509.ExtensionOID.TLS_FEATURE, b"\x30\x00")]],
    ids=["well-formed", "malformed"],
)
def test_an_untrusted_peer_gets_a_tls_alert(
    chains: Chains, tmp_path: Path, more: list[x509.ExtensionType]
) -> None:
    own = Authority(tmp_path).member(more=more)
    client = TlsHandshake(new_context(str(own.cert), str(own.key)), "localhost")
    server = TlsHandshake(members(chains).context)
    with pytest.raises(CertificateError, match=r"^unable to get local issuer certificate$"):
        shake(client, server)
    client.incoming.write(server.output())
    with pytest.raises(ssl.SSLError, match="unknown ca"):
        client.tls.read(1)


@pytest.mark.parametrize("sent", [False, True])
def test_a_revoked_intermediate_ca_is_refused(tmp_path: Path, sent: bool) -> None:
    ca = Authority(tmp_path)
    below = Authority(tmp_path, root=ca.issue("below", uses=(), is_authority=True))
    own, trusted = below.member("below-member"), below.root.cert
    if sent:
        own.cert.write_bytes(own.cert.read_bytes() + trusted.read_bytes())
        trusted = ca.root.cert
    crl = f"--peer-crl-file={ca.revoke(tmp_path / 'crl', below.root)}"
    ours = PeerCertificates(load(*flags(own, trusted, "peer-"), crl).config.peer_tls)
    both = TlsHandshake(ours.outgoing, "localhost"), TlsHandshake(ours.context)
    shake(*both)
    for handshake in both:
        with pytest.raises(TlsError, match="revoked"):
            ours.check_allowed(handshake)


def test_a_certificate_is_revoked_without_a_restart(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    own = ca.member()
    crl = ca.revoke(tmp_path / "crl", ca.member("earlier"))
    config = load(*flags(own, ca.root.cert, "peer-"), f"--peer-crl-file={crl}").config
    ours = PeerCertificates(config.peer_tls)

    def connect() -> None:
        incoming = TlsHandshake(ours.context)
        shake(TlsHandshake(ours.outgoing, "localhost"), incoming)
        ours.check_allowed(incoming)

    connect()
    ca.revoke(tmp_path / "next", own).replace(crl)
    assert ours.renew()
    with pytest.raises(TlsError, match="revoked"):
        connect()
    crl.write_bytes(b"half a list")  # The last readable one stays in force.
    assert not ours.renew()
    with pytest.raises(TlsError, match="revoked"):
        connect()


# --- at startup -----------------------------------------------------------------------------------


def start(own: Certificate, trusted: Path, prefix: str) -> None:
    """Runs the supervisor's check of the client port's or the peer port's files."""
    config = load(
        f"--listen-{prefix or 'client-'}urls=https://127.0.0.1:1", *flags(own, trusted, prefix)
    ).config
    check(config.client_tls, config.peer_tls)


def about(own: Certificate, caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if f"cert-file {own.cert}" in message]


def test_usable_certificates_are_not_reported(
    chains: Chains, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for own in (chains.plain, *chains.good.values()):
        start(own, chains.trusted, "peer-")
    start(chains.plain, chains.trusted, "")
    start(Authority(tmp_path).server(), chains.trusted, "")  # clients may know its CA
    assert all("has two CAs with one name" in message for message in caplog.messages)


@pytest.mark.parametrize("prefix", ["", "peer-"])
def test_a_certificate_that_only_etcd_accepts_is_reported(
    chains: Chains, caplog: pytest.LogCaptureFixture, prefix: str
) -> None:
    for name, own in chains.only_go.items():
        start(own, chains.trusted, prefix)
        remedy = (
            "anyExtendedKeyUsage is not enough"
            if "any use" in name
            else "remove the expired one"
            if "kept" in name or "expired" in name
            else "authorityKeyIdentifier=keyid"
        )
        assert remedy in about(own, caplog)[0], name


def test_two_cas_with_one_name_are_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The node's own certificate is fine, but those from the other CA are refused."""
    ca, trusted = Authority(tmp_path), tmp_path / "trusted.pem"
    trusted.write_bytes(ca.root.cert.read_bytes() * 2)
    start(ca.member(), trusted, "")
    assert caplog.messages == []
    twin = ca.issue("twin", cn="ca", uses=(), is_authority=True, own=True)
    trusted.write_bytes(ca.root.cert.read_bytes() + twin.cert.read_bytes())
    start(ca.member(), trusted, "")
    (message,) = caplog.messages
    assert message.startswith(f"--trusted-ca-file {trusted} has two CAs with one name")


@pytest.mark.parametrize(
    ("clients", "more", "warns"),
    [
        ("same", "", True),
        ("renewed", "", True),
        ("below", "", True),
        ("bundle", "", True),
        ("other", "", False),
        ("twin", "", False),
        ("same", "--peer-cert-allowed-cn=member", False),
        ("same", "--peer-cert-allowed-hostname=localhost", False),
    ],
)
def test_one_ca_for_both_ports_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, clients: str, more: str, warns: bool
) -> None:
    ca = Authority(tmp_path)
    made = partial(ca.issue, uses=(), is_authority=True, own=True)
    files = {
        "same": [ca.root],
        "renewed": [made("renewed", cn="ca", key=ca.root.secret)],
        "below": [made("below", own=False)],
        "bundle": [made("first"), ca.root],
        "other": [made("other")],
        "twin": [made("twin", cn="ca")],
    }[clients]
    trusted = tmp_path / "clients.pem"
    trusted.write_bytes(b"".join(certificate.cert.read_bytes() for certificate in files))
    check_certificates(
        load(
            "--listen-client-urls=https://127.0.0.1:1",
            "--listen-peer-urls=https://127.0.0.1:2",
            *flags(ca.server(), trusted),
            *ca.peer_flags(),
            *more.split(),
        ).config
    )
    assert ("EVERY CLIENT CAN ACT AS A MEMBER" in caplog.text) == warns


@pytest.mark.parametrize(
    ("issuer", "more", "warnings"),
    [("clients", "", 1), ("between", "", 0), ("clients", "--peer-cert-allowed-cn=member", 0)],
)
def test_a_clients_ca_in_a_peers_chain_is_reported_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, issuer: str, more: str, warnings: int
) -> None:
    """The clients' CA is two levels below the peers' CA. It enters the file later, renewed."""
    ca = Authority(tmp_path)
    between = Authority(tmp_path, root=ca.issue("between", uses=(), is_authority=True))
    clients = Authority(tmp_path, root=between.issue("clients", uses=(), is_authority=True))
    peer = {"clients": clients, "between": between}[issuer].issue("al")
    peer.cert.write_bytes(
        b"".join(
            certificate.cert.read_bytes() for certificate in (peer, clients.root, between.root)
        )
    )
    trusted = Authority(tmp_path, "trusted").root.cert
    config = load(
        "--listen-client-urls=https://127.0.0.1:1",
        "--listen-peer-urls=https://127.0.0.1:2",
        *flags(ca.server(), trusted),
        *ca.peer_flags(),
        *more.split(),
    ).config
    ours = TlsHandshake(PeerCertificates(config.peer_tls).context)
    shake(TlsHandshake(new_context(str(peer.cert), str(peer.key)), "localhost"), ours)
    warning = SeparationWarning(config.client_tls, config.peer_tls)
    warning.on_verified(ours.path)
    between.issue("trusted", cn="clients", uses=(), is_authority=True, key=clients.root.secret)
    check_certificates(config)
    assert "ACT AS A MEMBER" not in caplog.text
    for _ in range(2):
        warning.on_verified(ours.path)
    assert caplog.text.count("EVERY CLIENT CAN ACT AS A MEMBER") == warnings


def test_the_systems_cas_for_members_are_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    check_certificates(
        load("--listen-peer-urls=https://127.0.0.1:2", *Authority(tmp_path).peer_flags()[:3]).config
    )
    assert "one of the system's CAs can act as a member" in caplog.text


@pytest.mark.parametrize(
    ("prefix", "made", "texts"),
    [
        ("", {"more": [key_usage("crl_sign")]}, ["curl will refuse", "keyUsage=digitalSignature"]),
        ("", {"days": (-9, -1)}, ["curl will refuse", "has expired; renew it"]),
        ("peer-", {"uses": (SERVER,)}, ["members will refuse", "serverAuth,clientAuth"]),
        ("peer-", {"hosts": [f"n{number}.example" for number in range(3000)]}, ["fewer names"]),
        ("peer-", {"own": True}, ["members will not connect", "self-signed certificate; reissue"]),
    ],
)
def test_an_unusable_certificate_is_reported(
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    prefix: str,
    made: dict[str, object],
    texts: list[str],
) -> None:
    ca = Authority(tmp_path)
    own = ca.member(**made)
    start(own, ca.root.cert, prefix)
    assert all(text in caplog.messages[0] for text in (*texts, f"--{prefix}cert-file {own.cert}"))


@pytest.mark.parametrize(
    ("flag", "reason"),
    [
        ("--peer-cert-allowed-cn=other", "common name is not in --peer-cert-allowed-cn"),
        ("--peer-cert-allowed-hostname=n7.example", "no host in --peer-cert-allowed-hostname"),
        ("--peer-cert-allowed-cn=other,member", None),
        ("--peer-cert-allowed-hostname=localhost", None),
    ],
)
def test_a_member_whose_own_name_is_not_allowed_says_so(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, flag: str, reason: str | None
) -> None:
    """The others close its connections after the handshake, so no TLS alert tells it why."""
    ca = Authority(tmp_path)
    own = ca.member()
    config = load("--listen-peer-urls=https://127.0.0.1:2", *ca.peer_flags(own), flag).config
    check(config.client_tls, config.peer_tls)
    assert [reason in message for message in about(own, caplog)] == [True] * bool(reason)


def test_an_expired_ca_is_reported(chains: Chains, caplog: pytest.LogCaptureFixture) -> None:
    start(own := chains.bad["the only CA has expired"], chains.trusted, "")
    (message,) = about(own, caplog)
    assert message.startswith("clients such as kvnode and curl will refuse")
    assert "certificate has expired" in message and "; renew it" in message


def test_an_intermediate_ca_with_a_new_key_id_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ca = Authority(tmp_path)
    below = ca.issue("below", uses=(), is_authority=True, more=[x509.SubjectKeyIdentifier(b"new")])
    own = Authority(tmp_path, root=below).member(
        more=[x509.AuthorityKeyIdentifier(b"old", None, None)]
    )
    own.cert.write_bytes(own.cert.read_bytes() + below.cert.read_bytes())
    for trusted in (below, ca.root):
        caplog.clear()
        start(own, trusted.cert, "peer-")
        assert "local issuer certificate; reissue it" in caplog.messages[0]


def test_a_small_key_is_reported(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    own = ca.member(key=rsa.generate_private_key(65537, 1024))
    with pytest.raises(ConfigError, match=r"member\.pem.*too small: reissue it with an RSA key"):
        start(own, ca.root.cert, "")


# --- against etcd ---------------------------------------------------------------------------------


@pytest.fixture(params=[Node, Etcd])
def server(request: pytest.FixtureRequest, chains: Chains, tmp_path: Path) -> Iterator[Node | Etcd]:
    """A server that presents the files `own.pem` and `own.key` in `tmp_path`."""
    if request.param is Etcd:
        require("etcd")
    present(chains.plain, tmp_path)
    made = request.param(
        tmp_path / "data",
        f"--cert-file={tmp_path}/own.pem",
        f"--key-file={tmp_path}/own.key",
        f"--trusted-ca-file={chains.trusted}",
    )
    made.argv = [
        word.replace(f"http://{made.address}", f"https://{made.address}") for word in made.argv
    ]
    with made:
        reach(made, chains, 20)  # etcd stops if its files change while it starts to listen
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

    more = chains.only_go if isinstance(server, Etcd) else {}
    assert accepted(chains, accepts) == set(chains.good | more)


def reach(server: Node | Etcd, chains: Chains, seconds: float) -> None:
    credentials = Credentials(str(chains.trusted), str(chains.plain.cert), str(chains.plain.key))
    with Client(f"https://localhost:{server.port}", seconds, credentials=credentials) as client:
        value = bytes(range(256)) * 4000
        client.put("k", value)
        assert client.get("k").value == value


def wait_for_refusal(server: Etcd, chains: Chains, reason: str) -> None:
    """Each attempt must fail. One that times out before the handshake has no reason yet."""

    def gives_reason() -> bool:
        with pytest.raises(UnavailableError) as raised:
            reach(server, chains, 0.5)
        return bool(re.search(reason, str(raised.value)))

    wait_until(gives_reason, f"the client reports {reason!r}")


@pytest.mark.slow(seconds=90)
@pytest.mark.parametrize("server", [Etcd], indirect=True)  # it reads its files for each handshake
def test_the_client(chains: Chains, server: Etcd, tmp_path: Path) -> None:
    def etcdctl(seconds: int) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [
                str(find("etcdctl")),
                f"--endpoints=https://localhost:{server.port}",
                "get",
                "x",
                f"--cacert={chains.trusted}",
                f"--cert={chains.plain.cert}",
                f"--key={chains.plain.key}",
                f"--command-timeout={seconds}s",
            ],
            capture_output=True,
            text=True,
            timeout=60,
        )

    def etcdctl_refuses() -> bool:
        done = etcdctl(1)
        assert done.returncode != 0
        return "x509: " in done.stderr

    for name, own in chains.good.items():
        present(own, tmp_path)
        assert etcdctl(20).returncode == 0, name
        reach(server, chains, 20)
    for name, own in chains.only_go.items():
        present(own, tmp_path)
        assert etcdctl(20).returncode == 0, name
        wait_for_refusal(server, chains, "certificate verify failed")
    for reason, cases in chains.bad_by_reason.items():
        for name, own in cases.items():
            present(own, tmp_path)
            wait_until(etcdctl_refuses, f"etcdctl refuses the certificate {name!r}")
            wait_for_refusal(server, chains, reason)


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("server", [Etcd], indirect=True)
def test_the_load_generator(chains: Chains, server: Etcd, tmp_path: Path) -> None:
    """Its connections accept the client's chains, and explain a refusal in the client's words."""
    target = Target(
        "",
        [f"https://localhost:{server.port}"],
        credentials=Credentials(str(chains.trusted), str(chains.plain.cert), str(chains.plain.key)),
    )

    def problem(own: Certificate) -> str:
        present(own, tmp_path)
        (link,) = connections(target, 1)
        with closing(link):
            while not link.ready and "certificate" not in link.error:
                if link.fd < 0:
                    link.maintain()
                select.select([link.fd], [link.fd] * link.wants_write, [], 20)
                link.receive()
                link.flush()
            return "" if link.ready else link.error

    assert accepted(chains, lambda own: not problem(own)) == set(chains.good)
    assert "not valid for 'localhost'" in problem(chains.elsewhere)
    assert "reissue it with keyUsage" in problem(chains.only_go["for any use"])


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("server", [Etcd], indirect=True)
def test_the_client_explains_a_refusal(chains: Chains, server: Etcd, tmp_path: Path) -> None:
    present(chains.elsewhere, tmp_path)
    with pytest.raises(UnavailableError, match="not valid for 'localhost'"):
        reach(server, chains, 3)
    present(chains.only_go["for any use"], tmp_path)
    with pytest.raises(UnavailableError, match="reissue it with keyUsage"):
        reach(server, chains, 3)
