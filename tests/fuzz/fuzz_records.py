"""Fuzzes stored records and index entries. Reading them may raise only CorruptionError."""

import random
import struct
from contextlib import suppress

from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.errors import CorruptionError
from tests.ext import key_index_probe, range_probe
from tests.ext.memory_store import MemStore

REVS, KEYS, TAILS = 1, 2, 9
LONG = b"k" * 600


def stored_values() -> list[bytes]:
    with MemStore().begin_write() as txn:
        key_index_probe.write(txn, 2, 0, b"a", b"x" * 70_000)
        key_index_probe.write(txn, 3, 0, LONG, b"y", lease=3)
        key_index_probe.write(txn, 3, 1, LONG * 2, b"y")
        key_index_probe.write(txn, 4, 0, b"a", b"z")
        return [value for tree in (REVS, KEYS, TAILS) for _, value in txn.items(tree)]


def seeds() -> list[bytes]:
    return [bytes([0x80 | target]) + value for value in stored_values() for target in range(8)]


def fuzz(data: bytes) -> None:
    """The first byte selects the entry to overwrite. If its high bit is set, the CRC is fixed."""
    if not data:
        return
    what, body = data[0], data[1:]
    if what & 0x80 and len(body) > 4:
        body = struct.pack("<I", crc32c(body[4:])) + body[4:]
    with suppress(CorruptionError):
        key_index_probe.decode(body, 9)
    with MemStore().begin_write() as txn:
        key_index_probe.write(txn, 2, 0, b"a", b"x" * 70_000)
        key_index_probe.write(txn, 3, 0, LONG, b"y")
        key_index_probe.write(txn, 3, 1, LONG * 2, b"y")
        key_index_probe.write(txn, 4, 0, b"a", b"z")
        target = what & 7
        if target < 3:
            txn.put(REVS, struct.pack(">QII", 2 + target, 0, 0), body)
        elif target == 3:
            txn.put(REVS, struct.pack(">QII", 2, 0, 1), body)
        elif target == 4:
            txn.put(KEYS, b"a", body)
        elif target == 5:
            txn.put(KEYS, LONG[:510] + b"\0", body)
        else:
            txn.put(TAILS, list(txn.items(TAILS))[target - 6][0], body)
        for work in (
            lambda: key_index_probe.get(txn, LONG),
            lambda: key_index_probe.at(txn, b"a", 2),
            lambda: key_index_probe.scan(txn, b"a", b"\0"),
            lambda: key_index_probe.read(txn, 2),
            lambda: range_probe.execute(txn, b"\x0a\x01a\x12\x01\x00", 4),
            lambda: range_probe.execute(txn, b"\x0a\x01a\x20\x02", 4),
            lambda: range_probe.execute(txn, b"\x0a\x01a\x12\x01\x00\x20\x03\x40\x01", 4),
            lambda: range_probe.execute(txn, b"\x0a\x01a\x12\x01\x00\x28\x02\x30\x04", 4),
            lambda: key_index_probe.write(txn, 5, 0, LONG * 3, b"q"),
            lambda: key_index_probe.write(txn, 6, 0, b"a", b"q"),
            lambda: key_index_probe.free(txn, 4, 0, 4),
        ):
            with suppress(CorruptionError):
                work()


def run(seed: int, rounds: int) -> None:
    """Runs the target on seeded mutations of real records and index entries."""
    rng, values = random.Random(seed), stored_values()
    for _ in range(rounds):
        data = bytearray(rng.choice(values))
        for _ in range(rng.choice((0, 1, 1, 2, 8))):
            at = rng.randrange(min(len(data), 64))
            data[at] = rng.choice((0, 1, 0x7F, 0x80, 0xFF, rng.randrange(256)))
        if rng.random() < 0.2:
            del data[rng.randrange(len(data)) :]
        if rng.random() < 0.1:
            data += rng.randbytes(rng.randrange(100))
        fuzz(bytes([rng.choice((0, 0x80)) | rng.randrange(8)]) + bytes(data))
