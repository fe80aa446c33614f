"""Checks that kvnode and etcd accept and reject the same client certificates."""

import socket
import ssl
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from kvnode.base.codes import Code
from kvnode.base.errors import RequestError, UnavailableError
from kvnode.client.client import Client
from kvnode.client.credentials import Credentials
from tests.support.servers.authority import SERVER, Authority, Certificate, client_context
from tests.support.servers.etcd import Etcd, etcdctl_or_kvnode, require, server_kinds
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until


class Pki(NamedTuple):
    """The CA, the client certificates by description, and the server's TLS flags."""

    ca: Authority
    clients: dict[str, Certificate | None]
    flags: list[str]


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Pki:
    folder = tmp_path_factory.mktemp("ca")
    ca, other = Authority(folder), Authority(folder, "other")
    below = Authority(folder, root=ca.issue("below", uses=(), is_authority=True))
    bad = Authority(folder, root=ca.issue("bad", uses=(), is_authority=True))
    server, revoked = ca.server(), ca.issue("revoked")
    crl = ca.revoke(folder / "crl", revoked, bad.root)

    def chain(authority: Authority, name: str) -> Certificate:
        """Issues a certificate and appends its issuer's certificate to the file."""
        made = authority.issue(name)
        made.cert.write_bytes(made.cert.read_bytes() + authority.root.cert.read_bytes())
        return made

    clients = {
        "good": ca.issue("good"),
        "for any use": ca.issue("any", uses=()),
        "without a name": ca.issue("nameless", cn=""),
        "of an authority below": chain(below, "chained"),
        "the authority itself": ca.root,
        "for a host": ca.issue("host", hosts=("client.example",)),
        "none": None,
        "expired": ca.issue("expired", days=(-10, -1)),
        "not yet valid": ca.issue("early", days=(1, 10)),
        "of another authority": other.issue("foreign"),
        "signed by itself": ca.issue("own", own=True),
        "a server's": ca.issue("servers", uses=(SERVER,)),
        "revoked": revoked,
        "of a revoked authority": chain(bad, "badly"),
        "its authority left out": below.issue("alone"),
    }
    flags = [
        f"--cert-file={server.cert}",
        f"--key-file={server.key}",
        "--client-cert-auth",
        f"--trusted-ca-file={ca.root.cert}",
        f"--client-crl-file={crl}",
    ]
    return Pki(ca, clients, flags)


def fetch(pki: Pki, port: int, name: str, path: str = "/version", *, tls13: bool = True) -> bytes:
    """Returns the response to a GET, or b"" if the client is rejected.

    `tls13` selects TLS 1.3, where the rejection arrives after the client's handshake.
    """
    own = pki.clients[name]
    context = client_context(pki.ca.root.cert)
    context.set_ecdh_curve("prime256v1")  # the fastest curve
    if not tls13:
        context.maximum_version = ssl.TLSVersion.TLSv1_2
    if own is not None:
        context.load_cert_chain(own.cert, own.key)
    try:
        with (
            socket.create_connection(("127.0.0.1", port), timeout=20) as raw,
            context.wrap_socket(raw, server_hostname="localhost") as sock,
        ):
            sock.sendall(f"GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
            return b"".join(iter(partial(sock.recv, 65536), b""))
    except ssl.SSLError, ConnectionError:
        return b""


def with_tls(server: Node | Etcd, port: int) -> Node | Etcd:
    """Switches the server's client URLs from http:// to https://."""
    for at, word in enumerate(server.argv):
        if word.endswith(f":{port}"):
            server.argv[at] = word.replace("http:", "https:")
    return server


class Ports(NamedTuple):
    """The listening ports of a running server, and the server."""

    client: int
    metrics: int
    server: Node | Etcd


@pytest.fixture(scope="module", params=["certificates", "hosts"])
def listeners(
    request: pytest.FixtureRequest, pki: Pki, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[dict[str, Ports]]:
    """kvnode and, if there is one, etcd with the same flags."""
    flags = [*pki.flags]
    if request.param == "hosts":
        flags.append("--client-cert-allowed-hostname=x.example,client.example")
    folder = tmp_path_factory.mktemp("judges")
    servers: dict[str, Node | Etcd] = {}
    found: dict[str, Ports] = {}
    try:
        for make in server_kinds():
            name = make.name
            (metrics,) = free_ports(1)
            made = make(folder / name, f"--listen-metrics-urls=https://127.0.0.1:{metrics}", *flags)
            servers[name] = with_tls(made, made.port)
            servers[name].start()
            found[name] = Ports(made.port, metrics, made)
        yield found
    finally:
        for server in servers.values():
            server.stop()


GOOD = {
    "good",
    "for any use",
    "without a name",
    "of an authority below",
    "the authority itself",
    "for a host",
}


@pytest.mark.smoke
def test_both_accept_the_same_certificates(
    pki: Pki, listeners: dict[str, Ports], request: pytest.FixtureRequest
) -> None:
    wanted = GOOD if "hosts" not in request.node.name else {"for a host"}
    for tls13 in (True, False):
        accepted = {
            name: {c for c in pki.clients if fetch(pki, ports.client, c, tls13=tls13)}
            for name, ports in listeners.items()
        }
        assert accepted == dict.fromkeys(listeners, wanted)
    assert {c for c in pki.clients if fetch(pki, listeners["kvnode"].metrics, c)} == wanted
    for reason in (
        "it sent no certificate",
        "certificate has expired",
        "certificate is not yet valid",
        "unable to get local issuer certificate",
        "signed certificate",
        "certificate purpose",
        "was revoked" if wanted == GOOD else "--client-cert-allowed-hostname",
    ):
        listeners["kvnode"].server.wait_line(reason)
    # On the metrics port, etcd also requires the certificate to list the client's address.
    if "etcd" in listeners:
        on_etcd = {c for c in pki.clients if fetch(pki, listeners["etcd"].metrics, c)}
        assert on_etcd == wanted - {"for a host"}


def test_metrics_report_certificate_expiry(pki: Pki, listeners: dict[str, Ports]) -> None:
    text = fetch(pki, listeners["kvnode"].metrics, "for a host", "/metrics").decode()
    assert 'kvnode_certificate_end_seconds{certificate="ca"}' in text
    assert 'kvnode_certificate_end_seconds{certificate="server"}' in text


@pytest.fixture(params=["kvnode", "etcd"])
def name(request: pytest.FixtureRequest) -> str:
    """A key of `listeners`."""
    if request.param == "etcd":
        require("etcd")
    return request.param


@pytest.mark.smoke
def test_python_client_connects_with_a_certificate(
    pki: Pki, listeners: dict[str, Ports], name: str
) -> None:
    own = pki.clients["for a host"]
    assert own is not None
    endpoint, ca = f"https://localhost:{listeners[name].client}", str(pki.ca.root.cert)
    with Client(endpoint, credentials=Credentials(ca, str(own.cert), str(own.key))) as client:
        revision = client.put("k", "v").header.revision
        assert client.get("k").value == b"v"
        lease = client.grant(60).id
        assert client.keep_alive(lease).ttl == 60
        assert client.delete("k").deleted == 1
        client.compact(revision + 1)
        for call, code in (
            (lambda: client.get("k", revision=revision), Code.COMPACTED),
            (lambda: client.put(""), Code.EMPTY_KEY),
            (lambda: client.put_batch([("a", "b")]), Code.UNKNOWN_KIND),
        ):
            with pytest.raises(RequestError) as caught:
                call()
            assert caught.value.code is code
    with Client(endpoint, timeout=0.3, credentials=Credentials(ca)) as untrusted:

        def names_the_reason() -> bool:
            with pytest.raises(UnavailableError) as caught:
                untrusted.get("k")
            return "certificate required" in str(caught.value)

        # On a busy machine, a call may time out before the first handshake has failed.
        wait_until(names_the_reason, "the error says that a certificate is required")


@pytest.mark.slow(seconds=20)
def test_common_name_identifies_the_user(
    pki: Pki, listeners: dict[str, Ports], name: str, tmp_path: Path
) -> None:
    """The common name authenticates a gRPC client. The JSON API rejects such a certificate."""
    port, hosts = listeners[name].client, ("client.example",)

    def ctl(who: Certificate, *words: str) -> str:
        done = subprocess.run(
            [*etcdctl_or_kvnode(), f"--endpoints=https://localhost:{port}",
             f"--cacert={pki.ca.root.cert}", f"--cert={who.cert}", f"--key={who.key}", *words],
            capture_output=True, text=True, timeout=60,
        )  # fmt: skip
        return done.stdout or done.stderr.rpartition("Error: ")[2].splitlines()[0]

    root, alice, bob = [pki.ca.issue(who, hosts=hosts) for who in ("root", "alice", "bob")]
    for words in ("user add root --no-password", "user add alice --no-password", "role add r",
                  "role grant-permission r readwrite k", "user grant-role alice r",
                  "auth enable"):  # fmt: skip
        assert ctl(root, *words.split()), words
    assert ctl(alice, "put", "k", "v") == "OK\n"
    assert ctl(alice, "put", "other", "v") == "etcdserver: permission denied"
    assert ctl(bob, "put", "k", "v") == "etcdserver: permission denied"
    pki.clients["alice"] = alice
    assert fetch(pki, port, "alice").startswith(b"HTTP/1.1 200")
    refused = fetch(pki, port, "alice", "/v3/kv/range")
    assert refused.startswith(b"HTTP/1.1 400") and b"CommonName of client" in refused
    assert ctl(root, "auth", "disable") == "Authentication Disabled\n"
    del pki.clients["alice"]
    assert fetch(pki, port, "for a host", "/v3/kv/range").startswith(b"HTTP/1.1 501")
