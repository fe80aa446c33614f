"""Tests TLS between members, including that it accepts the same certificates as etcd."""

import asyncio
import os
import random
import select
import shutil
import socket
import ssl
import threading
import time
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import uvloop

from kvnode.base.connections.ports import SCHEMES, parse_url
from kvnode.base.connections.tls_options import TlsOptions
from kvnode.net.listening_sockets import open_sockets
from kvnode.net.peers.peer_endpoints import PeerEndpoints, open_requests, router_path
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.net.peers.peer_sockets import PeerSockets
from kvnode.net.peers.single_requests import fetch_cluster
from kvnode.net.resolver import DnsAnswer
from kvnode.net.tls.certificates import self_signed
from kvnode.net.tls.handshake import TlsHandshake
from kvnode.server.relay import pipe, relay
from tests.support.checkers.collector import no_collection
from tests.support.clients.peer_frames import CLUSTER, FIRST_START, SECONDS_MAX, send, wait
from tests.support.config import load
from tests.support.faults.tcp_proxy import Flow, TcpProxy
from tests.support.servers.authority import CLIENT, Authority, Certificate, client_context
from tests.support.servers.etcd import Etcd, find
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports, memory
from tests.support.waiting import wait_until

GREETING = b"\xff" + bytes(8) + b"\x7f"  # the first bytes of ZeroMQ's protocol


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


class RunningRelay:
    """A relay on a thread. Like the supervisor, this object owns the listening sockets."""

    def __init__(self, options: TlsOptions, folder: str) -> None:
        self.options, self.folder = options, folder
        (self.listeners,) = open_sockets(options.urls, "listen-peer-urls").values()
        self.requests = open_requests(folder)
        self.start()

    def start(self) -> None:
        self.relay, ready = relay.Relay(self.options, self.folder), threading.Event()

        async def run() -> None:
            self.task = asyncio.create_task(
                self.relay.run(self.requests, self.listeners, ready.set)
            )
            with suppress(asyncio.CancelledError):
                await self.task

        self.thread = threading.Thread(target=lambda: uvloop.run(run()))
        self.thread.start()
        assert ready.wait(SECONDS_MAX)

    def stop(self) -> None:
        if self.thread.is_alive():
            self.relay.loop.call_soon_threadsafe(self.task.cancel)
            self.thread.join()

    def close(self) -> None:
        self.stop()
        for sock in (self.requests, *self.listeners):
            sock.close()


class Nets:
    """Peer ports of members 1, 2, ... on https:// URLs."""

    def __init__(self, folder: Path, count: int = 2) -> None:
        self.folder = folder
        ports = enumerate(free_ports(count), 1)
        self.urls = {member: [f"https://127.0.0.1:{port}"] for member, port in ports}
        self.relays: dict[int, RunningRelay] = {}
        self.open = ExitStack()

    def endpoints(self, member: int, *flags: str) -> PeerEndpoints:
        """Starts the member's relay if necessary, with a separate folder for its sockets."""
        folder = self.folder / f"run{member}"
        if member not in self.relays:
            folder.mkdir()
            options = load(
                f"--listen-peer-urls={self.urls[member][0]}", *flags, f"--data-dir={folder}"
            ).config.peer_tls
            if options.auto:
                self_signed(options)
            self.relays[member] = RunningRelay(options, str(folder))
            self.open.callback(self.relays[member].close)
        return PeerEndpoints(str(folder))

    def start(self, member: int, *flags: str) -> PeerSockets:
        """Starts a member that knows the URLs of all members."""
        net = PeerSockets(
            CLUSTER, member, FIRST_START, self.urls[member], self.endpoints(member, *flags)
        )
        self.open.callback(net.close)
        net.set_members(self.urls)
        return net

    def port(self, member: int) -> int:
        return int(self.urls[member][0].rpartition(":")[2])


@pytest.fixture
def nets(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nets]:
    made = Nets(tmp_path_factory.mktemp("n"))  # a socket's path must be short
    with made.open:
        yield made


def probe(port: int, trusted: Path, own: Certificate | None, hello: bytes) -> bytes:
    """Sends `hello` to a peer port. Returns the first response byte, or nothing if rejected."""
    context = client_context(trusted)
    if own is not None:
        context.load_cert_chain(own.cert, own.key)
    try:
        with (
            socket.create_connection(("127.0.0.1", port), timeout=20) as raw,
            context.wrap_socket(raw, server_hostname="localhost") as sock,
        ):
            sock.sendall(hello)
            return sock.recv(1)
    except ssl.SSLError, ConnectionError:
        return b""


@pytest.mark.slow(seconds=10)
def test_a_node_warns_when_a_client_enters_the_peer_port(ca: Authority, tmp_path: Path) -> None:
    port, client_port = free_ports(2)
    own = ca.server()
    url = f"https://127.0.0.1:{port}"
    node = Node(
        tmp_path / "data",
        f"--listen-peer-urls={url}",
        f"--initial-advertise-peer-urls={url}",
        *ca.peer_flags(),
        f"--listen-client-urls=https://127.0.0.1:{client_port}",
        f"--cert-file={own.cert}",
        f"--key-file={own.key}",
        f"--trusted-ca-file={ca.root.cert}",
        "--zmq-insecure",
    )
    with node:
        probe(port, ca.root.cert, ca.issue("al"), GREETING)
        node.wait_line("a peer has a valid certificate from a CA in --trusted-ca-file")


def test_accepts_the_same_peers_as_etcd(
    ca: Authority, nets: Nets, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    own, revoked = ca.member(), ca.member("revoked")
    flags = [
        *ca.peer_flags(own),
        f"--peer-crl-file={ca.revoke(tmp_path / 'crl', revoked)}",
        "--peer-cert-allowed-cn=member,revoked,late,elsewhere,early,named,client,server",
    ]
    elsewhere = ca.member("elsewhere", hosts=("10.1.2.3",))
    untrusted_peers = {
        "none": None,
        "of another authority": Authority(tmp_path, "other").member("foreign", cn="member"),
        "expired": ca.member("late", days=(-9, -1)),
        "not valid yet": ca.member("early", days=(1, 9)),
        "revoked": revoked,
        "for another address": elsewhere,
        "for another name": ca.member("named", hosts=("n7.example",)),
        "a server's alone": ca.server(),
        "another common name": ca.member("client2"),
    }
    members = {"member": own, "without addresses": ca.member("client", hosts=())}
    nets.start(1, *flags)

    def check(port: int, request: bytes, reply: bytes) -> None:
        for name, shown in (untrusted_peers | members).items():
            expected = reply if name in members else b""
            assert probe(port, ca.root.cert, shown, request) == expected, name

    check(nets.port(1), GREETING, b"\xff")
    for reason in (
        "it sent no certificate",
        "unable to get local issuer certificate",
        "certificate has expired",
        "certificate is not yet valid",
        "its certificate was revoked",
        "its certificate is not for 127.0.0.1",
        "unsuitable certificate purpose",
        "its certificate's common name is not in",
    ):
        wait_until(lambda reason=reason: f"a peer was refused: {reason}" in caplog.text, reason)
    if find("etcd"):
        with Etcd(tmp_path / "etcd", *flags, peer_url=nets.urls[2][0]):
            check(nets.port(2), b"GET /version HTTP/1.0\r\n\r\n", b"H")


@pytest.mark.parametrize(
    ("made", "logged"),
    [
        ({"hosts": ("n7.example",)}, "its certificate is not for 127.0.0.1"),
        ({"days": (-9, -1)}, "certificate has expired"),
        ({"uses": (CLIENT,)}, "unsuitable certificate purpose"),
    ],
)
def test_server_with_an_invalid_certificate_receives_nothing(
    ca: Authority,
    nets: Nets,
    made: dict[str, object],
    logged: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    first = nets.start(1, *ca.peer_flags())
    second = nets.start(2, *ca.peer_flags(ca.member("wrong", **made)))
    wait_until(lambda: logged in caplog.text)
    assert not first.receive() and not second.receive()
    assert first.reached() == [] and not first.gone


@contextmanager
def stalled(port: int, count: int) -> Iterator[None]:
    """Opens connections that stall before the handshake or after its first bytes."""
    with ExitStack() as held:
        for number in range(count):
            sock = held.enter_context(socket.create_connection(("127.0.0.1", port)))
            if number % 2:
                sock.sendall(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03")
        yield


@pytest.mark.usefixtures("many_files")
def test_stalled_handshakes_do_not_block_members(ca: Authority, nets: Nets) -> None:
    flags = ca.peer_flags()
    first, second = nets.start(1, *flags), nets.start(2, *flags)
    second.set_members({})
    before = memory([os.getpid()]).rss
    with stalled(nets.port(1), 1000):
        second.set_members(nets.urls)
        send(second, 1, b"x")
        assert wait(first)[0].payload == b"x"
        assert memory([os.getpid()]).rss - before < 64 << 20


def test_traffic_is_encrypted(ca: Authority, nets: Nets) -> None:
    """A proxy between the members records all traffic."""
    wire = bytearray()

    class Tap(TcpProxy):
        async def forward(self, flow: Flow) -> None:
            while data := await flow.read():
                wire.extend(data)
                await flow.write(data)

    secret = b"/registry/secrets/" + bytes(range(65, 91))
    with Tap(nets.port(2)) as tap:
        flags = ca.peer_flags()
        first, second = nets.start(1, *flags), nets.start(2, *flags)
        first.set_members({2: [f"https://{tap.address}"]})
        send(first, 2, secret)
        assert wait(second)[0].payload == secret
        assert len(wire) > 1000 and b"KVP1" not in wire and secret not in wire


def test_certificates_can_be_rotated_during_traffic(
    ca: Authority,
    nets: Nets,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Rotates the CA in three steps. Open connections survive, and new ones need the new CA."""
    monkeypatch.setattr(relay, "FILES_SECONDS", 0.01)
    (tmp_path / "new").mkdir()
    new, own = Authority(tmp_path / "new", "new"), ca.member()
    trusted = tmp_path / "trusted.pem"
    trusted.write_bytes(ca.root.cert.read_bytes())
    flags = [*ca.peer_flags(own), f"--peer-trusted-ca-file={trusted}"]
    first, second = nets.start(1, *flags), nets.start(2, *flags)
    send(first, 2, b"first")
    wait(second)
    links = nets.relays[1].relay

    def replace(target: Path, data: bytes) -> None:
        context = links.certificates.context
        (tmp_path / "next").write_bytes(data)
        (tmp_path / "next").replace(target)
        wait_until(lambda: links.certificates.context is not context)
        assert first.send(2, PeerFrame.MESSAGE, b"on"), "the connection must stay open"
        assert wait(second)[0].payload == b"on"

    replace(trusted, ca.root.cert.read_bytes() + new.root.cert.read_bytes())
    later = new.member("later")
    own.key.write_bytes(later.key.read_bytes())
    replace(own.cert, later.cert.read_bytes())
    replace(trusted, new.root.cert.read_bytes())
    wait_until(lambda: probe(nets.port(1), new.root.cert, later, GREETING) == b"\xff")
    assert probe(nets.port(1), new.root.cert, ca.member("old"), GREETING) == b""
    wait_until(lambda: "unable to get local issuer certificate" in caplog.text)


@pytest.mark.parametrize("whole_node", [False, True])
def test_exited_member_is_reported_and_can_reconnect(
    ca: Authority, nets: Nets, whole_node: bool
) -> None:
    flags = ca.peer_flags()
    first, second = nets.start(1, *flags), nets.start(2, *flags)
    send(first, 2, b"x", urgent=True)
    wait(second)
    if whole_node:
        nets.relays.pop(2).close()
    second.close()
    if whole_node:
        shutil.rmtree(nets.folder / "run2")
    began = time.monotonic()
    while not first.gone:
        assert time.monotonic() < began + SECONDS_MAX
        select.select([first], [], [], 0.05)
        assert first.receive() == []
    assert first.gone == {2}
    first.gone.clear()
    back = nets.start(2, *flags)
    send(first, 2, b"y")
    assert wait(back)[0].payload == b"y" and not first.gone


@pytest.mark.parametrize("accepts", [False, True], ids=["node is down", "consensus is down"])
def test_dials_of_a_member_that_is_down_back_off(
    ca: Authority, nets: Nets, monkeypatch: pytest.MonkeyPatch, accepts: bool
) -> None:
    """A busy machine only makes the dials rarer."""
    lookups: list[float] = []

    def look_up(_: str) -> DnsAnswer:
        lookups.append(time.monotonic())
        return DnsAnswer(["127.0.0.1"])

    monkeypatch.setattr(relay, "addresses_of", look_up)
    flags = ca.peer_flags()
    if accepts:
        nets.endpoints(2, *flags)
    sender = nets.start(1, *flags)
    sender.set_members({2: [f"https://localhost:{nets.port(2)}"]})
    wait_until(lambda: lookups and lookups[-1] > lookups[0] + 1)
    assert len(lookups) <= 18
    receiver = nets.start(2, *flags)
    send(sender, 2, b"x")
    assert wait(receiver)[0].payload == b"x"


def test_the_back_off_doubles_up_to_its_limit_and_starts_anew(
    ca: Authority, nets: Nets, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = load(f"--listen-peer-urls={nets.urls[1][0]}", *ca.peer_flags()).config.peer_tls
    dialer = relay.Relay(options, "")
    monkeypatch.setattr(asyncio, "sleep", sleep := AsyncMock())

    def pause_at(now: float, host: str = "a") -> float:
        dialer.loop = Mock(time=lambda: now)
        asyncio.run(dialer._back_off(parse_url(f"https://{host}:1", SCHEMES)))
        return sleep.call_args.args[0]

    pauses = [pause_at(now) for now in (0, 0.3, 0.32, 0.35, 0.4, 0.5, 0.7, 1.1, 1.4)]
    assert pauses == [0, 0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.5, 0.5]
    assert pause_at(1.4, host="b") == 0
    assert pause_at(2.5) == 0, "the last connection has worked, and its member may have exited"
    assert len(dialer.dials) == 1


def test_a_closed_connection_is_freed_at_once(
    ca: Authority, nets: Nets, monkeypatch: pytest.MonkeyPatch
) -> None:
    sessions = []

    def handshake(*arguments: Any) -> TlsHandshake:
        made = TlsHandshake(*arguments)
        sessions.append(weakref.ref(made.tls))
        return made

    monkeypatch.setattr(relay, "TlsHandshake", handshake)
    nets.start(1, *ca.peer_flags())
    with no_collection():
        assert probe(nets.port(1), ca.root.cert, ca.member(), GREETING)
        assert sessions
        wait_until(
            lambda: not any(reference() for reference in sessions), "the TLS session is freed"
        )


def test_joining_member_uses_tls(ca: Authority, nets: Nets) -> None:
    flags = ca.peer_flags()
    nets.start(1, *flags)
    assert fetch_cluster(nets.urls[1], 0.05, nets.endpoints(2, *flags)) is None


def test_a_name_is_checked_without_waiting_for_reverse_dns(
    ca: Authority, nets: Nets, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Later, the last answer replaces a lookup that hangs."""
    answers, over = [DnsAnswer(["127.0.0.1"])], threading.Event()

    def hang(_: str) -> DnsAnswer:
        over.wait()
        return DnsAnswer(())

    monkeypatch.setattr(relay, "FRESH_SECONDS", 0.01)
    monkeypatch.setattr(relay, "names_of", hang)
    monkeypatch.setattr(
        relay, "addresses_of", lambda host: answers.pop() if answers else hang(host)
    )
    nets.open.callback(over.set)
    nets.start(1, *ca.peer_flags())
    named = ca.member("named", hosts=("n7.example",))
    for _ in range(2):
        assert probe(nets.port(1), ca.root.cert, named, GREETING) == b"\xff"


def test_a_refusal_for_lack_of_dns_says_so(
    ca: Authority, nets: Nets, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(relay, "addresses_of", lambda _: DnsAnswer((), "no response"))
    nets.start(1, *ca.peer_flags())
    named = ca.member("named", hosts=("n7.example",))
    assert probe(nets.port(1), ca.root.cert, named, GREETING) == b""
    assert "DNS did not say" in caplog.text and "skip" not in caplog.text


def test_self_signed_certificates(nets: Nets) -> None:
    first, second = (nets.start(m, "--peer-auto-tls") for m in (1, 2))
    send(first, 2, b"x")
    assert wait(second)[0].payload == b"x"


@pytest.mark.parametrize("restarted", [1, 2])
def test_connections_wait_for_the_next_relay(ca: Authority, nets: Nets, restarted: int) -> None:
    flags = ca.peer_flags()
    first, second = nets.start(1, *flags), nets.start(2, *flags)
    wait_until(lambda: not first.receive() and first.reached() == [2])
    running = nets.relays[restarted]
    running.stop()
    wait_until(lambda: not first.receive() and not first.reached())
    waiting = running.requests if restarted == 1 else running.listeners[0]
    assert select.select([waiting], [], [], SECONDS_MAX)[0]
    running.start()
    wait_until(lambda: not first.receive() and first.reached() == [2])
    send(first, 2, b"x", urgent=True)
    assert wait(second)[0].payload == b"x" and not first.gone


def test_the_busiest_address_loses_its_oldest_handshake(
    ca: Authority, nets: Nets, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "HANDSHAKES_MAX", 3)
    monkeypatch.setattr("kvnode.net.tls.handshake.HANDSHAKE_SECONDS", 600.0)
    nets.endpoints(1, *ca.peer_flags())
    with (
        socket.create_connection(("127.0.0.1", nets.port(1)), 1, ("127.0.0.2", 0)) as other,
        socket.create_connection(("127.0.0.1", nets.port(1)), SECONDS_MAX) as oldest,
        stalled(nets.port(1), 3),
    ):
        assert oldest.recv(1) == b""
        assert not select.select([other], [], [], 0)[0]


@contextmanager
def piped(ca: Authority, nets: Nets) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yields a member's TLS connection, and the socket at which libzmq would receive it."""
    own = ca.member()
    folder = nets.endpoints(1, *ca.peer_flags(own)).folder
    context = client_context(ca.root.cert)
    context.load_cert_chain(own.cert, own.key)
    with (
        socket.create_server(router_path(folder), family=socket.AF_UNIX) as router,
        socket.create_connection(("127.0.0.1", nets.port(1)), SECONDS_MAX) as raw,
        context.wrap_socket(raw, server_hostname="localhost") as member,
        router.accept()[0] as local,
    ):
        local.settimeout(SECONDS_MAX)
        yield member, local


@pytest.mark.parametrize("outgoing", [False, True])
def test_all_bytes_arrive_before_the_end(ca: Authority, nets: Nets, outgoing: bool) -> None:
    data = random.Random(1).randbytes(20 << 20)
    with piped(ca, nets) as (member, local), ThreadPoolExecutor() as threads:
        sender, receiver = (local, member) if outgoing else (member, local)
        threads.submit(lambda: (sender.sendall(data), sender.shutdown(socket.SHUT_WR)))
        assert b"".join(iter(lambda: receiver.recv(4096), b"")) == data


@pytest.mark.parametrize("outgoing", [False, True])
def test_an_end_that_never_reads_stops_the_sender_and_is_closed(
    ca: Authority, nets: Nets, monkeypatch: pytest.MonkeyPatch, outgoing: bool
) -> None:
    monkeypatch.setattr(pipe, "STALL_SECONDS", 0.2)
    with piped(ca, nets) as (member, local), pytest.raises((ConnectionError, ssl.SSLError)):
        for _ in range(64):
            (local if outgoing else member).sendall(bytes(1 << 20))
