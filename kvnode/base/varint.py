"""Protobuf varints, for code that encodes messages without the protobuf library."""

from __future__ import annotations


def encode_varint(number: int) -> bytes:
    """Encodes an unsigned number below 2**64 in 1 to 10 bytes, lowest 7 bits first."""
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)
