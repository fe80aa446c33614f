"""Attacks on the native port. The gateway must survive, bound its memory and serve others."""

import random
import struct
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.base.codes import Kind
from kvnode.client.client import Client
from kvnode.client.messages import put_request, range_request
from kvnode.net import native
from kvnode.net.native import Opcode
from tests.faults.attacks.probe_client import MIB, Target
from tests.support.clients.zmtp import COMMAND, MORE, PING, Raw, frame
from tests.support.servers.node import Node


@pytest.fixture
def target(tmp_path: Path) -> Iterator[Target]:
    node = Node(tmp_path / "data")
    node.start()
    try:
        yield Target(node)
    finally:
        node.stop()
    node.fsck()


def requests(*items: bytes, count: int | None = None, session: int = 0) -> bytes:
    """Encodes a REQUESTS message without validating its items."""
    head = b"KVN1" + bytes((Opcode.REQUESTS, 0, 0, 0))
    head += struct.pack("<IIQQ", len(items) if count is None else count, 0, session, 0)
    return head + b"".join(items)


def item(body: bytes, kind: int = Kind.PUT, size: int | None = None) -> bytes:
    length = len(body) if size is None else size
    return struct.pack("<IIBBHIQ", 7, length, kind, 0, 0, 0, 0) + body


def header(magic: bytes = b"KVN1", opcode: int = 3) -> bytes:
    return magic + bytes((opcode, 0)) + struct.pack("<HIIQQ", 0, 0, 0, 0, 0)


PUT = put_request(b"k", b"v")
WATCH = bytes.fromhex("0a050a016b1802")
VALID = [
    requests(item(PUT), item(PUT)),
    requests(item(WATCH, kind=Kind.WATCH), item(b"\x0a\x01k", kind=Kind.RANGE_STREAM)),
    native.encode_cancel(7),
    native.encode_taken(7, 100),
]
MALFORMED = {
    "empty message": b"",
    "cut header": header()[:31],
    "wrong magic": header(magic=b"KVN2"),
    "item cut": requests(item(PUT)[:20]),
    "body cut": requests(item(PUT, size=len(PUT) + 1)),
    "length lies": requests(item(PUT, size=0xFFFFFFFF)),
    "count lies": requests(item(PUT), count=0xFFFFFFFF),
    "count too small": requests(item(PUT), item(PUT), count=1),
    "CANCEL cut": header(opcode=Opcode.CANCEL) + b"\1\0\0",
    "TAKEN cut": header(opcode=Opcode.TAKEN) + bytes(7),
    "another's session": requests(item(PUT), session=12345),
}


def test_malformed_messages_close_the_connection(target: Target) -> None:
    for what, body in MALFORMED.items():
        with Raw(target.port) as raw:
            raw.hello()
            raw.message(body)
            assert raw.ended(), what
    with Raw(target.port) as raw:
        raw.message(requests(item(PUT)))
        assert "HELLO" in raw.ended()
    for body in (b"\xff" * 40, b"\x08\x02\x10\x02"):
        with Raw(target.port) as raw:
            raw.message(header(opcode=Opcode.HELLO) + body)
            assert raw.ended(), body
    target.check(f"{len(MALFORMED) + 3} kinds of malformed messages")


def test_bad_requests_are_refused(target: Target) -> None:
    """A request with an invalid body is refused, and the connection stays open."""
    bodies = [
        (Kind.PUT, b"\xff\xff"), (Kind.RANGE, b"\x0a\x7f"), (Kind.TXN, b"\x0a\x80\x80"),
        (99, b""), (Kind.PUT, b""), (Kind.SESSION_OPEN, b""), (Kind.STATUS, b"\xff"),
    ]  # fmt: skip
    with Raw(target.port) as raw:
        raw.hello()
        for kind, body in bodies:
            raw.message(requests(item(body, kind=kind)))
            answer = raw.read_frame()
            code = next(native.decode_responses(answer, 1).__iter__())[1]
            assert code, (kind, body)
    target.check("invalid request bodies")


def test_random_bytes(target: Target) -> None:
    rng = random.Random(1)
    for number in range(300):
        raw = Raw(target.port, handshake=bool(number % 2))
        try:
            if number % 4 == 1:
                raw.message(rng.randbytes(rng.randint(0, 2000)))
            elif number % 4 == 3:
                raw.hello()
                raw.message(requests(item(WATCH, kind=Kind.WATCH)))
                mutated = bytearray(rng.choice(VALID))
                for _ in range(rng.randint(1, 4)):
                    mutated[rng.randrange(len(mutated))] = rng.randrange(256)
                raw.message(bytes(mutated))
            else:
                raw.send(rng.randbytes(rng.randint(1, 3000)))
        except OSError:
            pass
        raw.close()
    target.check("300 connections of random bytes")


def test_truncated_and_huge_frames(target: Target) -> None:
    open_ones = []
    for number in range(50):
        raw = Raw(target.port)
        raw.hello()
        raw.send(frame(requests(item(put_request(b"k", b"v" * 5000))))[: 100 + number])
        open_ones.append(raw)
    for size in (1 << 27, 1 << 40, (1 << 63) - 1):
        raw = Raw(target.port)
        raw.hello()
        raw.send(b"\x02" + size.to_bytes(8, "big") + b"x" * 100)
        open_ones.append(raw)
    assert all(raw.ended() == "closed" for raw in open_ones[-3:])
    for raw in open_ones:
        raw.close()
    target.check("truncated frames, frames of 2^27 to 2^63 bytes")


def test_endless_multipart(target: Target) -> None:
    """libzmq buffers the parts of an unfinished message, so the node must close the connection."""
    limit = 200 * MIB
    kept_max = 80 * MIB  # the gateway lets malloc keep 64 MiB of free memory
    part = frame(bytes(MIB), MORE)
    with Raw(target.port) as raw:
        raw.hello()
        raw.sock.settimeout(1)
        sent = 0
        try:
            while sent < 2000 * MIB:
                raw.send(part)
                sent += MIB
                if sent % (16 * MIB) == 0:
                    target.look()
        except OSError:
            pass
    assert sent < 2000 * MIB, "the connection was not closed"
    until = time.monotonic() + 10
    while target.look() > kept_max and time.monotonic() < until:
        time.sleep(0.05)
    print(f"\nendless message: closed after {sent >> 20} MiB, {target.look() >> 20} MiB held")
    assert target.look() < kept_max
    target.check("an endless multipart message", limit)


def test_a_reset_after_a_burst_and_a_zmtp_ping(target: Target) -> None:
    """libzmq reads these 6 KB at once. With a receive limit, it would abort at the PING."""
    for _ in range(20):
        raw = Raw(target.port)
        raw.send(frame(b"") * 3000 + frame(PING, COMMAND))
        raw.reset()
    target.check("20 bursts, each followed by a PING and a reset")


def test_silent_connections(target: Target) -> None:
    """Clients are served while 300 connections stay silent before or after the handshake."""
    silent = [Raw(target.port, handshake=number % 2 == 0) for number in range(300)]
    for raw in silent[:20:2]:
        raw.message(b"")
    with Client(target.node.endpoint) as client:
        client.put(b"new", b"client")
    target.look()
    for raw in silent:
        raw.close()
    target.check("300 silent connections")


def unread(target: Target, body: bytes, kind: int, most: int) -> int:
    """Repeats a request without reading the responses. Returns the number of bytes sent."""
    raw = Raw(target.port, timeout=1.0)
    raw.hello()
    message = frame(requests(*[item(body, kind=kind)] * 50))
    sent = 0
    try:
        for number in range(most // len(message)):
            raw.send(message)
            sent += len(message)
            if number % 8 == 0 and target.look() > 2048 * MIB:
                break
    except OSError:
        pass
    target.look()
    raw.close()
    return sent


@pytest.mark.slow(seconds=20)
def test_clients_that_never_read(target: Target) -> None:
    """Memory stays bounded however many 1 MiB responses a client leaves unread."""
    with Client(target.node.endpoint) as client:
        client.put(b"large", bytes(MIB))
    sent = unread(target, range_request(b"large"), Kind.RANGE, 2 * MIB)
    print(f"\nsent {sent} bytes of requests for 1 MiB each")
    target.check("a client that never reads its responses", 400 * MIB)
