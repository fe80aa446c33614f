"""ZMTP 3.0, ZeroMQ's wire protocol, for a DEALER without encryption.

The load generator uses this instead of libzmq. On a two-core machine, libzmq's
two thread switches per message would be most of a client's cost.

    greeting, 64 bytes each way
     0  signature  FF 00 00 00 00 00 00 00 01 7F
    10  version    03 00
    12  mechanism  "NULL", padded with zero bytes to 20
    32  as-server  00, then 31 zero bytes
    then a READY command each way, then message frames: u8 flags (1 more, 2 long, 4 command),
    length (u8, or u64 BE if long), body
"""

from __future__ import annotations

import struct

from kvnode.base.errors import DecodeError

GREETING = b"\xff" + bytes(7) + b"\x01\x7f" + b"\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
READY = b"\x05READY" + b"\x0bSocket-Type" + struct.pack(">I", 6) + b"DEALER"
MORE, LONG, COMMAND = 1, 2, 4


def frame(size: int, flags: int = 0) -> bytes:
    """Returns the header of a frame of `size` bytes."""
    if size > 255:
        return struct.pack(">BQ", flags | LONG, size)
    return bytes((flags, size))


OPENING = GREETING + frame(len(READY), COMMAND) + READY
"""A client sends this right after connecting. It must then wait for the server's READY, because
libzmq closes the connection if a message arrives earlier."""


def check_greeting(theirs: bytes | memoryview) -> None:
    """Raises DecodeError if the server does not use ZMTP 3 or requires encryption keys."""
    if theirs[0] != 0xFF or theirs[9] != 0x7F or theirs[10] < 3:
        raise DecodeError("it does not speak ZeroMQ's protocol")
    mechanism = bytes(theirs[12:32]).rstrip(b"\0")
    if mechanism != b"NULL":
        raise DecodeError(f"it asks for keys ({mechanism.decode('ascii', 'replace')})")
