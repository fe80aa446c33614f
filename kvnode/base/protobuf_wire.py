"""Protobuf's wire format, for code that starts faster without the protobuf library."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from kvnode.base.errors import DecodeError

_VARINT, _BYTES = 0, 2
_FIXED_SIZES = {1: 8, 5: 4}     # by wire type


def encode_varint(number: int) -> bytes:
    """Encodes an unsigned number below 2**64 in 1 to 10 bytes, lowest 7 bits first."""
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


def decode_varint(data: bytes, at: int) -> tuple[int, int]:
    """Returns the number at offset `at` and the offset after it. Errors: DecodeError."""
    number = 0
    for i, byte in enumerate(data[at : at + 10]):
        number |= (byte & 0x7F) << 7 * i
        if number >> 64:
            raise DecodeError("a protobuf number exceeds 64 bits")
        if byte < 0x80:
            return number, at + i + 1
    raise DecodeError("a protobuf number does not end")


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


def decode_fields(data: bytes) -> Iterator[tuple[int, int | bytes]]:
    """Yields (field number, value) pairs and skips fixed-size fields. Errors: DecodeError."""
    at = 0
    while at < len(data):
        tag, at = decode_varint(data, at)
        number, wire_type = divmod(tag, 8)
        if wire_type == _VARINT:
            value, at = decode_varint(data, at)
            yield number, value
            continue
        if wire_type == _BYTES:
            size, at = decode_varint(data, at)
        elif wire_type in _FIXED_SIZES:
            size = _FIXED_SIZES[wire_type]
        else:
            raise DecodeError(f"a protobuf field has the unknown wire type {wire_type}")
        if size > len(data) - at:
            raise DecodeError("a protobuf field is truncated")
        if wire_type == _BYTES:
            yield number, data[at : at + size]
        at += size
