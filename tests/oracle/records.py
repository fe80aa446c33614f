"""Reference implementation of the storage records in _core/mvcc/records.pyx."""

import re
import struct
from dataclasses import dataclass

from kvnode._core.bytes.crc32c import crc32c

TOMBSTONE, MESSAGE, METADATA = 1, 2, 4


def varint(n: int) -> bytes:
    out = bytearray()
    while n >= 0x80:
        out.append(n & 0x7F | 0x80)
        n >>= 7
    return bytes(out) + bytes([n])


def key_value(
    key: bytes, create: int = 0, mod: int = 0, version: int = 0, value: bytes = b"", lease: int = 0
) -> bytes:
    """Encodes a KeyValue as Go does: in field order, omitting zero values."""
    out = b"\x0a" + varint(len(key)) + key
    for tag, number in ((b"\x10", create), (b"\x18", mod), (b"\x20", version)):
        if number:
            out += tag + varint(number)
    if value:
        out += b"\x2a" + varint(len(value)) + value
    if lease:
        out += b"\x30" + varint(lease)
    return out


@dataclass(frozen=True)
class Record:
    main: int
    sub: int
    flags: int
    depth: int
    prev: tuple[int, int]
    kv: bytes
    time_ms: int = 0
    author: int = 0
    version: int = 1


def split(kv: bytes, version: int = 1) -> list[bytes]:
    """Cuts a message into the parts of its chunks. The sizes are part of the format."""
    if len(kv) <= 1978:
        return [kv]
    size = re.match(rb"\x0a([\x80-\xff]*.)", kv, re.DOTALL)
    key_end = size.end() + sum((byte & 0x7F) << 7 * i for i, byte in enumerate(size[1]))
    numbers = re.compile(rb"(?:[\x10\x18\x20\x2a][\x80-\xff]*.){0,4}", re.DOTALL)
    least, head, parts = numbers.match(kv, key_end).end(), 36, []
    while kv:
        rest = min(len(kv), (16 + head + len(kv)) % 4096)
        if version == 2:
            rest = len(kv) % 4076
            take = min(rest, 654 - head) if 0 < rest <= 2568 else 4080 - head
        elif head + len(kv) > 65520:
            take = 65520 - head
        else:
            take = min(rest, 654 - head) if 0 < rest <= 2568 else len(kv)
        parts.append(kv[: max(take, least)])
        kv, least, head = kv[len(parts[-1]) :], 0, 4
    return parts


def encode(r: Record) -> tuple[list[tuple[bytes, bytes]], int]:
    """Returns the record's entries in TREE_REVS and the CRC over all of them."""
    parts = split(r.kv, r.version)
    head = struct.pack(
        "<BBBBQIIQI", r.version, r.flags, r.depth, 0, *r.prev, len(r.kv), r.time_ms, r.author
    )
    crc = crc32c(head + parts[0])
    out = [(struct.pack(">QII", r.main, r.sub, 0), struct.pack("<I", crc) + head + parts[0])]
    for number, part in enumerate(parts[1:], 1):
        crc = crc32c(part, crc)
        key = struct.pack(">QII", r.main, r.sub, number)
        out.append((key, struct.pack("<I", crc) + part))
    return out, crc


def decode(entries: list[tuple[bytes, bytes]]) -> Record:
    """Reverses `encode`. Raises ValueError for anything that `encode` would not produce."""
    (key, value), *rest = entries
    main, sub, _ = struct.unpack(">QII", key)
    flags, depth, prev_main, prev_sub, *stamp = struct.unpack_from("<5xBBxQI4xQI", value)
    kv = value[36:] + b"".join(v[4:] for _, v in rest)
    record = Record(main, sub, flags, depth, (prev_main, prev_sub), kv, *stamp, value[4])
    if record.version not in (1, 2) or encode(record)[0] != entries:
        raise ValueError("not a record")
    return record
