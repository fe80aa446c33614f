"""Writes protobuf's wire format, for code that starts faster without the protobuf library.

`decode_fields` in `_core/codec/messages` reads it.
"""

from __future__ import annotations

from collections.abc import Iterable

_VARINT, _BYTES = 0, 2


def encode_varint(number: int) -> bytes:
    """Encodes an unsigned number below 2**64 in 1 to 10 bytes, lowest 7 bits first."""
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


def encode_fields(fields: Iterable[tuple[int, int | bytes | str]]) -> bytes:
    """Encodes (field number, value) pairs in order. Zero and empty values are written too."""
    out = bytearray()
    for number, value in fields:
        if isinstance(value, int):
            out += encode_varint(number << 3 | _VARINT) + encode_varint(value)
        else:
            data = value.encode() if isinstance(value, str) else value
            out += encode_varint(number << 3 | _BYTES) + encode_varint(len(data)) + data
    return bytes(out)
