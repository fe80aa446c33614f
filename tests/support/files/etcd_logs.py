"""Writes logs in etcd's format."""

from __future__ import annotations

import struct

from kvnode._core.bytes.crc32c import crc32c


def log_of(*records: tuple[int, bytes]) -> bytes:
    """Builds a log segment from (type, data) records."""
    out, crc = b"", 0
    for kind, data in [(4, b""), *records]:
        crc = crc32c(data, crc)
        body = bytes([8, kind, 16]) + varint(crc)
        if data:
            body += b"\x1a" + varint(len(data)) + data
        padding = -len(body) % 8
        head = len(body) | ((0x80 | padding) << 56 if padding else 0)
        out += struct.pack("<Q", head) + body + bytes(padding)
    return out


def varint(value: int) -> bytes:
    out = b""
    while value > 0x7F:
        out, value = out + bytes([value & 0x7F | 0x80]), value >> 7
    return out + bytes([value])
