"""Mutates a conversation, which is the list of packets that a client sends, and plays it."""

import select
import socket
import struct
from collections.abc import Callable
from contextlib import ExitStack, suppress
from random import Random

from tests.fuzz.cluster.target import MIB, Target
from tests.support.faults.hostile import NUMBERS
from tests.support.faults.random_protobuf import corrupt_bytes

SEND_SECONDS = 0.3
RESPONSE_SECONDS = 0.01
FILLER = bytes(2_000_000)  # the sent part of an unfinished message
WORDS = (
    b"\r\n",
    b"\0",
    b"\xff",
    b"%",
    b"%00",
    b'"',
    b"\\ud800",
    b"1e999",
    b"-1",
    b"null",
    b"/../",
    b"9" * 5000,
    b"[" * 5000,
    b'{"a":' * 5000,
    b" " * 70_000,
)


def mutate_bytes(rng: Random, data: bytes) -> bytes:
    at = rng.randrange(len(data) + 1)
    match rng.randrange(6):
        case 0:
            return data[:at]
        case 1:
            return data[:at] + rng.choice(WORDS) + data[at:]
        case 2:
            size = rng.choice((1, 2, 4, 8))
            number = (rng.choice(NUMBERS) % 256**size).to_bytes(size, rng.choice(("big", "little")))
            return data[:at] + number + data[at + size :]
        case 3 if at < len(data):
            return data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]
        case 4:
            return data[:at] + data[rng.randrange(at + 1) :]
    return corrupt_bytes(rng, data)


def sometimes_mutate(rng: Random, data: bytes) -> bytes:
    """For the inside of a frame, so that the corruption gets past the outer layers."""
    return mutate_bytes(rng, data) if rng.random() < 0.25 else data


def mutate(rng: Random, packets: list[bytes]) -> list[bytes]:
    """Corrupts, drops, moves, repeats, splits or joins a few packets."""
    packets = list(packets)
    for _ in range(rng.choice((0, 1, 1, 2, 4))):
        at = rng.randrange(len(packets))
        packet = packets[at]
        match rng.randrange(9):
            case 0:
                packets[at] = b""
            case 1:
                packets.insert(rng.randrange(len(packets)), packets.pop(at))
            case 2:
                packets[at] = (packet * rng.choice((2, 3, 50)))[:MIB]
            case 3:
                cut = rng.randrange(len(packet) + 1)
                packets[at : at + 1] = packet[:cut], packet[cut:]
            case 4:
                packets[at:] = [b"".join(packets[at:])]
            case _:
                packets[at] = mutate_bytes(rng, packet)
    return packets


def connect(port: int) -> socket.socket:
    sock = socket.create_connection(("127.0.0.1", port), timeout=30)
    sock.settimeout(SEND_SECONDS)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


def receive(sock: socket.socket, seconds: float) -> bytes:
    return sock.recv(MIB) if select.select([sock], [], [], seconds)[0] else b""


def play(rng: Random, target: Target, sock: socket.socket, packets: list[bytes]) -> bytes:
    """Sends the packets with random gaps. Then closes, half-closes, resets or abandons `sock`.

    Returns what it has received.
    """
    received = bytearray()
    gaps = rng.choices((0, 0.0002, 0.001, RESPONSE_SECONDS), k=len(packets))
    ending = rng.choice(("close", "close", "half-close", "reset", "abandon"))
    with suppress(OSError):
        for packet, gap in zip(packets, gaps, strict=True):
            sock.sendall(packet)
            received += receive(sock, gap)
        if ending == "abandon":
            target.hold(sock)
            return bytes(received)
        if ending == "half-close":
            sock.shutdown(socket.SHUT_WR)
        if ending == "reset":
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        else:
            received += receive(sock, RESPONSE_SECONDS)
    sock.close()
    return bytes(received)


def sometimes_exhaust(
    rng: Random, target: Target, port: int, unfinished: Callable[[], list[bytes]]
) -> None:
    """Exceeds the memory limit with many connections. Each sends an unfinished large message."""
    if rng.randrange(1000):
        return
    packets = unfinished()
    with ExitStack() as stack:
        for _ in range(128):
            sock = stack.enter_context(connect(port))
            sock.settimeout(0.05)
            with suppress(OSError):
                for packet in packets:
                    sock.sendall(packet)
                    receive(sock, RESPONSE_SECONDS)
            target.check_processes()
