"""How much event loop time an unauthenticated client can cost the relay or the gateway."""

import asyncio
import socket
import threading
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import uvloop
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.hashes import SHA256

from kvnode.base.connections.source_address import host_of, source_of
from kvnode.base.limits import HANDSHAKE_BYTES_MAX, HANDSHAKE_THREADS
from kvnode.net.tls.certificates import PeerCertificates
from kvnode.net.tls.contexts import new_context
from kvnode.net.tls.handshake import CertificateError, HandshakeThreads, TlsHandshake
from kvnode.net.tls.tls_transport import TlsTransport
from tests.support.config import load
from tests.support.faults.certificate_chains import shake
from tests.support.servers.authority import Authority, Certificate


def both_sides(ca: Authority, own: Certificate) -> tuple[TlsHandshake, TlsHandshake]:
    ours = PeerCertificates(load(*ca.peer_flags()).config.peer_tls)
    return TlsHandshake(new_context(str(own.cert), str(own.key)), "localhost"), TlsHandshake(
        ours.context
    )


def huge_exponent() -> Any:
    """Returns an RSA key whose signatures take as long to verify as to make."""
    usual = rsa.generate_private_key(65537, 2048).private_numbers()
    p, q, d = usual.p, usual.q, 65537
    public = rsa.RSAPublicNumbers(usual.d, p * q)
    return rsa.RSAPrivateNumbers(p, q, d, d, d, usual.iqmp, public).private_key()


def seconds_to_verify(key: Any) -> float:
    signature = key.sign(b"", padding.PKCS1v15(), SHA256())
    started = time.thread_time()
    key.public_key().verify(signature, b"", padding.PKCS1v15(), SHA256())
    return time.thread_time() - started


def test_a_chain_of_cas_with_one_name_and_a_huge_exponent_is_cheap(tmp_path: Path) -> None:
    ca, key = Authority(tmp_path), huge_exponent()
    forged = [
        ca.issue(f"forged{number}", cn="ca", uses=(), is_authority=True, own=True, key=key)
        for number in range(4)
    ]
    own = Authority(tmp_path, root=forged[0]).member("stranger")
    own.cert.write_bytes(b"".join(certificate.cert.read_bytes() for certificate in (own, *forged)))
    sides = both_sides(ca, own)
    shake(*both_sides(ca, ca.member("first")))  # an emulator translates code on its first use
    started = time.thread_time()
    with pytest.raises(CertificateError, match="signed certificate in certificate chain"):
        shake(*sides)
    assert time.thread_time() - started < 10 * seconds_to_verify(key)


@pytest.mark.parametrize(("names", "fits"), [(1500, True), (3000, False)])
def test_the_size_of_a_handshake_is_bounded(tmp_path: Path, names: int, fits: bool) -> None:
    ca = Authority(tmp_path)
    own = ca.member("large", hosts=[f"n{number}.example" for number in range(names)])
    if fits:
        shake(*both_sides(ca, own))
    else:
        with pytest.raises(CertificateError, match=f"larger than {HANDSHAKE_BYTES_MAX} bytes"):
            shake(*both_sides(ca, own))


class Endless(TlsHandshake):
    """Stands for a chain that OpenSSL needs seconds to decode."""

    def __init__(self) -> None:
        super().__init__(new_context())
        self.began, self.end = threading.Semaphore(0), threading.Event()

    def _advance(self, data: bytes) -> bool:
        if data:
            self.began.release()
            assert self.end.wait(20)
        return bool(data)


def test_costly_handshakes_hold_up_neither_the_loop_nor_other_addresses(tmp_path: Path) -> None:
    """Also if each of them is given up while its thread is still working."""
    ca, threads, endless = Authority(tmp_path), HandshakeThreads(), Endless()

    async def run(port: socket.socket, opened: ExitStack) -> None:
        def connect(host: str) -> tuple[socket.socket, socket.socket]:
            ends = socket.create_connection(port.getsockname(), 20, (host, 0)), port.accept()[0]
            for end in ends:
                opened.enter_context(end).setblocking(False)
            return ends

        untrusted_tasks = []
        for _ in range(2 * HANDSHAKE_THREADS):
            theirs, ours = connect("127.0.0.2")
            theirs.send(b"x")
            untrusted_tasks.append(asyncio.create_task(endless.run(ours, threads)))
        assert await asyncio.to_thread(endless.began.acquire, timeout=20)
        for untrusted in untrusted_tasks:
            untrusted.cancel()
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        sides = zip(both_sides(ca, ca.member()), connect("127.0.0.1"), strict=True)
        await asyncio.gather(*(handshake.run(end, threads) for handshake, end in sides))
        assert not endless.began.acquire(blocking=False) and not threads.waiting["127.0.0.2"]
        endless.end.set()
        await asyncio.wait(untrusted_tasks)

    with socket.create_server(("127.0.0.1", 0)) as port, ExitStack() as opened:
        uvloop.run(run(port, opened))


def test_a_client_that_has_given_up_costs_no_handshake(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    client, server = both_sides(ca, ca.member())
    client.step(b"")
    theirs, ours = socket.socketpair()
    with theirs:
        theirs.sendall(client.output())
        theirs.shutdown(socket.SHUT_WR)
        ours.setblocking(False)
        with ours, pytest.raises(ConnectionResetError):
            uvloop.run(server.run(ours, HandshakeThreads()))
        assert theirs.recv(1) == b""


@pytest.mark.parametrize("sources", ["aaaa", "abcd"])
def test_a_handshake_that_has_begun_goes_first(
    sources: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.net.tls.handshake.HANDSHAKE_THREADS", 1)
    threads, all_queued, order = HandshakeThreads(), threading.Event(), []

    def step(name: str) -> bool:
        order.append(name)
        return all_queued.wait(20)

    async def run() -> None:
        names = ("first", "second", "third", "begun")
        steps = [
            threads.run(partial(step, name), source, name == "begun")
            for name, source in zip(names, sources, strict=True)
        ]
        done = asyncio.gather(*steps)
        await asyncio.sleep(0)
        all_queued.set()
        await done

    uvloop.run(run())
    assert order[2:] == ["second", "third"]


def test_a_read_that_is_slow_to_decrypt_ends_the_turn_of_its_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvnode.net.tls.tls_transport.SLOW_READ_SECONDS", 0.0)
    ca = Authority(tmp_path)
    client, server = both_sides(ca, ca.member())
    shake(client, server)
    for _ in range(1000):
        client.tls.write(b"x")
    buffer, turns, received = memoryview(bytearray(1024)), [0], []

    class Receiver(asyncio.Protocol):
        def data_received(self, data: bytes) -> None:
            received.append((turns[0], len(data)))

    async def run(ours: socket.socket) -> None:
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(
            lambda: TlsTransport(server, Receiver(), buffer), ours
        )
        with suppress(TimeoutError):
            async with asyncio.timeout(20):
                while sum(size for _, size in received) < 1000:
                    await asyncio.sleep(0)
                    turns[0] += 1
        transport.abort()

    theirs, ours = socket.socketpair()
    with theirs:
        theirs.sendall(client.output())
        uvloop.run(run(ours))
    assert sum(size for _, size in received) == 1000
    assert len({turn for turn, _ in received}) > 20


@pytest.mark.parametrize(
    ("address", "source"),
    [
        (("10.0.0.1", 1), "10.0.0.1"),
        (("::ffff:10.0.0.1", 1, 0, 0), "10.0.0.1"),
        ("", ""),
        (("2001:db8::1:2", 1, 0, 0), "2001:db8::/64"),
        (("fe80::1%eth0", 1, 0, 2), "fe80::/64"),
    ],
)
def test_sources(address: Any, source: str) -> None:
    assert source_of(host_of(address)) == source
