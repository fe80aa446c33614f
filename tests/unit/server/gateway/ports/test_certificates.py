"""Certificates on an in-process client listener: names, renewal and expiry."""

import shutil
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from cryptography import x509

from kvnode.base.connections.peer_certificate import common_name, is_for
from kvnode.base.errors import ConfigError
from kvnode.net.tls import certificates as tls
from kvnode.net.tls.certificates import Certificates, self_signed
from kvnode.server.gateway.ports import listener
from tests.support.config import load
from tests.support.servers.authority import Authority, Certificate, client_context
from tests.unit.server.gateway.ports.listener import Running


def certificates(ca: Authority, server: Certificate, *flags: str) -> Certificates:
    config = load(
        "--listen-client-urls=https://localhost:1", f"--cert-file={server.cert}",
        f"--key-file={server.key}", f"--trusted-ca-file={ca.root.cert}", *flags,
    ).config  # fmt: skip
    return Certificates(config.client_tls)


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


def channel(port: int, trusted: Authority, own: Certificate) -> grpc.Channel:
    credentials = grpc.ssl_channel_credentials(
        trusted.root.cert.read_bytes(), own.key.read_bytes(), own.cert.read_bytes()
    )
    # Channels with equal options would share a connection.
    options = [("grpc.use_local_subchannel_pool", 1)]
    return grpc.secure_channel(f"localhost:{port}", credentials, options)


@pytest.mark.parametrize("flags", [["--client-cert-auth"], []])
def test_admission_receives_the_common_name(ca: Authority, flags: list[str]) -> None:
    running = Running(certificates(ca, ca.server(), *flags))
    names: set[bytes] = set()

    def user_of(token: bytes, name: bytes) -> int:
        if not token:
            names.add(name)
        return 0

    running.admission.user_of = user_of
    with channel(running.port, ca, ca.issue("alice")) as open_channel:
        echo = open_channel.unary_unary("/t.T/Echo")
        for metadata in ([], [("token", "t")], []):
            assert echo(b"x", metadata=metadata, timeout=10) == b"x"
    running.stop()
    # As in etcd, a certificate does not identify a user if only --trusted-ca-file is set.
    assert names == ({b"alice"} if flags else set())


def test_certificates_are_replaced_under_load(
    ca: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Rotates the certificate authority step by step, as an operator would.

    No request fails on old or new connections. Afterwards, clients of the old authority are
    rejected.
    """
    monkeypatch.setattr(listener, "FILES_SECONDS", 0.01)
    (tmp_path / "new").mkdir()
    new = Authority(tmp_path / "new", "new")
    server, bundle = ca.server(), tmp_path / "bundle.pem"
    trusted = ca.root.cert.read_bytes()
    bundle.write_bytes(trusted)
    running = Running(certificates(ca, server, f"--trusted-ca-file={bundle}"))
    both = tmp_path / "both.pem"
    both.write_bytes(trusted + new.root.cert.read_bytes())

    def presented() -> int:
        """Returns the serial number of the certificate that a new connection receives."""
        client = client_context(both)
        client.load_cert_chain(old.cert, old.key)
        with (
            socket.create_connection(("127.0.0.1", running.port)) as raw,
            client.wrap_socket(raw, server_hostname="localhost") as sock,
        ):
            return int(sock.getpeercert()["serialNumber"], 16)  # type: ignore[index,arg-type]

    def renewed(**files: Path) -> None:
        """Installs the files and waits until new connections use them."""
        context = running.listener.certificates.context  # type: ignore[union-attr]
        for name, source in files.items():
            target = {"cert": server.cert, "key": server.key, "ca": bundle}[name]
            shutil.copy(source, target.with_suffix(".next")).rename(target)
        running.wait(lambda: running.listener.certificates.context is not context)  # type: ignore[union-attr]

    old, failures, calls, over = ca.issue("old"), [], [], threading.Event()

    def generate_load(own: Certificate, reconnect: bool) -> None:
        """Sends calls until stopped. With `reconnect`, each call uses a new connection."""
        authority = Authority(both.parent, root=Certificate(both, both, own.made, own.secret))
        held = channel(running.port, authority, own)
        while not over.is_set():
            if reconnect:
                held.close()
                held = channel(running.port, authority, own)
            try:
                held.unary_unary("/t.T/Echo")(b"x", timeout=10)
                calls.append(reconnect)
            except grpc.RpcError as error:
                failures.append(error)
        held.close()

    threads = [
        threading.Thread(target=generate_load, args=(old, reconnect)) for reconnect in (True, False)
    ]
    for thread in threads:
        thread.start()
    renewed(ca=both)
    next_server = new.server()
    renewed(cert=next_server.cert, key=next_server.key)
    assert presented() == next_server.made.serial_number
    while not (True in calls and False in calls):
        time.sleep(0.01)
    over.set()
    for thread in threads:
        thread.join()
    assert not failures
    renewed(ca=new.root.cert)
    running.wait(lambda: len(running.listener.ports) == 1)
    for own, accepted in ((old, False), (new.issue("client"), True)):
        with channel(running.port, new, own) as fresh:
            try:
                assert fresh.unary_unary("/t.T/Echo")(b"x", timeout=10) == b"x"
                assert accepted
            except grpc.RpcError:
                assert not accepted
    running.stop()
    assert "a client was refused: unable to get local issuer certificate" in caplog.text


@pytest.mark.parametrize(
    ("days", "message", "alert"),
    [
        ((-9, -1), "certificate has expired", "EXPIRED"),
        (None, "it sent no certificate", "REQUIRED"),
    ],
)
def test_the_reason_for_a_refusal_is_sent_and_logged(
    ca: Authority,
    caplog: pytest.LogCaptureFixture,
    days: tuple[float, float] | None,
    message: str,
    alert: str,
) -> None:
    running = Running(certificates(ca, ca.server()))
    client = client_context(ca.root.cert)
    if days is not None:
        own = ca.issue("late", days=days)
        client.load_cert_chain(own.cert, own.key)
    for _ in range(2):
        with (
            socket.create_connection(("127.0.0.1", running.port)) as raw,
            client.wrap_socket(raw, server_hostname="localhost") as sock,
            pytest.raises(ssl.SSLError, match=alert),
        ):
            sock.recv(1)
    running.stop()
    assert [text for text in caplog.messages if "refused" in text] == [
        f"a client was refused: {message}"
    ]


@pytest.mark.parametrize(
    ("names", "flags"),
    [
        (b"0\x04\x82\x02\xff\xff", []),  # a host name that is not valid text
        (b"0\x05\x87\x03abc", ["--client-cert-allowed-hostname=127.0.0.1"]),  # 3 bytes of IPv4
    ],
)
def test_an_unreadable_certificate_closes_only_its_connection(
    ca: Authority, names: bytes, flags: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    """The certificate is properly signed, and OpenSSL accepts it.

    An unhandled exception would make the gateway exit.
    """
    running, errors = Running(certificates(ca, ca.server(), *flags)), []
    running.loop.set_exception_handler(lambda _, context: errors.append(context))
    odd = x509.UnrecognizedExtension(x509.SubjectAlternativeName.oid, names)
    own = ca.issue("odd", more=[odd])
    with (
        channel(running.port, ca, own) as open_channel,
        pytest.raises(grpc.RpcError),
    ):
        open_channel.unary_unary("/t.T/Echo")(b"x", timeout=10)
    with channel(running.port, ca, ca.issue("plain", hosts=["127.0.0.1"])) as open_channel:
        assert open_channel.unary_unary("/t.T/Echo")(b"x", timeout=10) == b"x"
    running.stop()
    assert errors == []
    assert "its certificate can't be read" in caplog.text


def test_a_half_written_file_changes_nothing(
    ca: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    server = ca.server()
    files = certificates(ca, server)
    context = files.context
    complete = server.cert.read_bytes()
    server.cert.write_bytes(complete[:100])
    assert not files.renew() and files.context is context
    assert "can't be used yet" in caplog.text
    server.cert.write_bytes(complete)
    assert files.renew() and files.context is not context
    assert not files.renew()


def test_a_restarted_process_waits_for_complete_files(
    ca: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = ca.server()
    options = certificates(ca, server).options
    complete = server.cert.read_bytes()
    server.cert.unlink()
    monkeypatch.setattr(time, "sleep", lambda _: server.cert.write_bytes(complete))
    assert tls.wait_for(Certificates, options).expiries["server"]
    server.cert.unlink()
    monkeypatch.setattr(tls, "LOAD_TIMEOUT_SECONDS", -1.0)
    with pytest.raises(ConfigError, match="No such file"):
        tls.wait_for(Certificates, options)


def test_an_expiring_certificate_is_logged_once_a_day(
    ca: Authority, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = ca.server(days=(-1, 20))
    files = certificates(ca, server)
    assert files.expiries["server"] == server.made.not_valid_after_utc.timestamp()
    for _ in range(2):
        files.warn()
    (message,) = [text for text in caplog.messages if "expires in" in text]
    assert f"{server.cert} expires in 19 days" in message
    now = time.time() + 86400
    monkeypatch.setattr(time, "time", lambda: now)
    files.warn()
    assert "expires in 18 days" in caplog.text


@pytest.mark.parametrize(
    ("flag", "content", "message"),
    [
        ("trusted-ca-file", b"", "no certificate"),
        ("trusted-ca-file", None, "No such file"),
        ("client-crl-file", b"x", "not a revocation"),
        ("client-crl-file", None, "No such file"),
    ],
)
def test_files_that_cannot_be_used(
    ca: Authority, tmp_path: Path, flag: str, content: bytes | None, message: str
) -> None:
    file = tmp_path / "file"
    if content is not None:
        file.write_bytes(content)
    with pytest.raises(ConfigError, match=f"{flag} .*{message}"):
        certificates(ca, ca.server(), f"--{flag}={file}")


def test_self_signed(tmp_path: Path) -> None:
    options = load(
        "--auto-tls",
        "--listen-client-urls=https://127.0.0.1:1,https://n1.example:1,unixs:///s",
        f"--data-dir={tmp_path}",
    ).config.client_tls
    self_signed(options)
    cert, key = options.cert_file, options.key_file
    assert Path(cert).parent == tmp_path / "fixtures" / "client"
    assert Path(key).stat().st_mode & 0o077 == 0
    first = Path(cert).read_bytes()
    self_signed(options)
    assert Path(cert).read_bytes() == first
    context = client_context(cert)
    (known,) = context.get_ca_certs()
    names = {"subjectAltName": [(kind, value) for kind, value in _names(cert)]}
    assert is_for(names, "127.0.0.1") and is_for(names, "n1.example") and is_for(names, "localhost")
    assert known["notAfter"]


def _names(cert: str) -> Iterator[tuple[str, str]]:
    made = x509.load_pem_x509_certificate(Path(cert).read_bytes())
    found = made.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    yield from (("DNS", name) for name in found.get_values_for_type(x509.DNSName))
    yield from (("IP Address", str(ip)) for ip in found.get_values_for_type(x509.IPAddress))


def test_names_of_a_certificate() -> None:
    names = {"subjectAltName": [("DNS", "*.Example.com"), ("DNS", "a.b"), ("IP Address", "::1")]}
    for host in ("x.example.com", "A.B", "a.b.", "::1", "[0:0::1]"):
        assert is_for(names, host), host
    for host in ("example.com", "x.y.example.com", ".example.com", "b", "127.0.0.1", ""):
        assert not is_for(names, host), host
    subject = ((("commonName", "first"),), (("commonName", "last"), ("localityName", "x")))
    assert common_name({"subject": subject}) == "last"
    assert common_name(None) == common_name({}) == ""
