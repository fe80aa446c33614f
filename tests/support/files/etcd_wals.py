"""Writes WALs in etcd's format."""

import struct
from pathlib import Path

from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.wire.protobuf_wire import encode_fields


def log_of(*records: tuple[int, bytes], crc: int = 0) -> bytes:
    """Builds a WAL segment from (type, data) records. `crc` is that of the earlier segments."""
    out = b""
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


def entry_record(index: int, term: int = 1, data: bytes = b"", kind: int = 0) -> tuple[int, bytes]:
    return 2, encode_fields([(1, kind), (2, term), (3, index), (4, data)])


def commit_record(index: int) -> tuple[int, bytes]:
    return 3, encode_fields([(3, index)])


def write_segment(folder: Path, data: bytes, number: int = 0, first_index: int = 0) -> Path:
    path = folder / f"{number:016x}-{first_index:016x}.wal"
    path.write_bytes(data)
    return path
