"""Fuzzes the check of a native client's ZMTP frames, and compares it with the oracle."""

from contextlib import suppress

from kvnode.base.errors import DecodeError
from kvnode.server.gateway.native.zmtp import ClientFrames, FrameKind
from tests.oracle import zmtp as oracle
from tests.support.clients.zmtp import COMMAND, MORE, frame

MESSAGE_BYTES_MAX = 1000


def opening(encrypted: bool) -> bytes:
    """Returns a valid greeting and handshake."""
    mechanism = b"CURVE" if encrypted else b"NULL"
    greeting = b"\xff" + bytes(8) + b"\x7f\3\1" + mechanism.ljust(52, b"\0")
    commands = [name.ljust(sizes[0], b"\0") for name, sizes in oracle.HANDSHAKES[encrypted]]
    return greeting + b"".join(frame(command, COMMAND) for command in commands)


def seeds() -> list[bytes]:
    plain = [frame(b"\4PING\0\1", COMMAND), frame(b"\4PONG", COMMAND), frame(b"", MORE)]
    plain += [frame(bytes(size)) for size in (32, MESSAGE_BYTES_MAX)]
    boxes = [frame(b"\7MESSAGE".ljust(33 + size)) for size in (7, 23, 24, MESSAGE_BYTES_MAX)]
    return [b"\2" + opening(False) + b"".join(plain), b"\7" + opening(True) + b"".join(boxes)]


def passed_frames(data: bytes, encrypted: bool, step: int) -> list[tuple[FrameKind, int]]:
    """Checks `data` as it arrives, `step` bytes at a time. Leaves the greeting out."""
    frames = ClientFrames(encrypted, MESSAGE_BYTES_MAX)
    passed = []
    at = 0
    with suppress(DecodeError):
        for end in range(step, len(data) + step, step):
            while taken := frames.take(data[at:end]):
                kind, size, _ = taken
                at += size
                if kind != FrameKind.GREETING:
                    passed.append((kind, size))
    return passed


def fuzz(data: bytes) -> None:
    """The first byte selects the mechanism, and how many bytes arrive at once."""
    if data:
        step, encrypted = divmod(data[0], 2)
        expected = oracle.valid_frames(data[1:], bool(encrypted), MESSAGE_BYTES_MAX)
        assert passed_frames(data[1:], bool(encrypted), step or len(data)) == expected
