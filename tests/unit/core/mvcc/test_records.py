"""Tests storage records against the reference implementation and with corrupt input."""

import random
import struct
from contextlib import closing
from pathlib import Path

import pytest

from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import WriteTxn
from kvnode.base.errors import CorruptionError
from kvnode.base.limits import ENTRY_BYTES_MAX, GIB, MIB
from tests.ext import key_index_probe, range_probe
from tests.ext.memory_store import MemStore
from tests.fuzz import fuzz_records
from tests.oracle import records as oracle
from tests.oracle.requests import Range
from tests.support.faults.address_space import address_space_for

REVS = 1
KV_BYTES_AT = 20
SIZES = [0, 1, 127, 128, 300, 2100, 3000, 4200, 5000, 10_000, 65400, 65500, 65537, 131100, 400_000]


def noise(n: int, seed: int = 1) -> bytes:
    return random.Random(seed).randbytes(n)


def entries(txn: WriteTxn) -> list[tuple[bytes, bytes]]:
    return list(txn.items(REVS))


def first_version(revision: int, kv: bytes, format: int) -> oracle.Record:
    has_page_chunks = format >= 4 and len(kv) > 1978
    return oracle.Record(revision, 0, 0, 1, (0, 0), kv, version=2 if has_page_chunks else 1)


def test_the_documented_example() -> None:
    with MemStore().begin_write() as txn:
        key_index_probe.write(txn, 2, 0, b"a", b"1")
        ((key, value),) = entries(txn)
        assert key == bytes.fromhex("0000000000000002 00000000 00000000")
        assert value == bytes.fromhex(
            "2b22c886 01 00 01 00 0000000000000000 00000000 0c000000 0000000000000000 00000000"
            "0a0161 1002 1802 2001 2a0131"
        )


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("key_size", [1, 510, 4096])
@pytest.mark.parametrize("format", [3, 4])
def test_encoding_matches_the_reference(size: int, key_size: int, format: int) -> None:
    key, value = noise(key_size, 2), noise(size)
    with MemStore().begin_write() as txn:
        crc = key_index_probe.write(txn, 9, 0, key, value, lease=1 << 40, format=format)
        kv = oracle.key_value(key, 9, 9, 1, value, 1 << 40)
        want, want_crc = oracle.encode(first_version(9, kv, format))
        assert entries(txn) == want
        assert crc == want_crc
        assert oracle.decode(want).kv == kv
        assert key_index_probe.read(txn, 9) == (0, 1, 0, 0, kv)
        assert key_index_probe.read(txn, 10) is None


@pytest.mark.parametrize("format", [3, 4])
def test_every_size_around_the_ends_of_chunks(format: int) -> None:
    data = noise(70_000)
    with MemStore().begin_write() as txn:
        for end in (1978, 2568, 4044, 4044 + 618, 4044 + 2568, 8140, 2 * 4076 + 2568, 65484):
            for size in range(end - 60, end + 30):
                key = b"%d" % size
                key_index_probe.write(txn, size, 0, key, data[:size], format=format)
                kv = oracle.key_value(key, size, size, 1, data[:size])
                want, _ = oracle.encode(first_version(size, kv, format))
                assert format < 4 or max(len(chunk) for _, chunk in want) <= 4096 - 16
                assert list(txn.items(REVS, want[0][0])) == want
                assert key_index_probe.read(txn, size) == (0, 1, 0, 0, kv)


@pytest.mark.parametrize("key_size", [20, 70, 170])
@pytest.mark.parametrize(("size", "in_etcd"), [(4200, 6144), (5000, 6144), (10_000, 10_240)])
def test_large_values_take_little_more_than_in_etcd(
    tmp_path: Path, key_size: int, size: int, in_etcd: int
) -> None:
    """etcd keeps two such values in a leaf of whole pages."""
    keys = [b"%0*d" % (key_size, n) for n in range(500)]
    with closing(LmdbStore(tmp_path, 1 << 30)) as store, store.begin_write() as txn:
        key_index_probe.write_all(txn, 2, keys, bytes(size))
        assert txn.used_bytes() <= 1.1 * in_etcd * len(keys)


def test_tombstone_has_key_and_mod_revision() -> None:
    with MemStore().begin_write() as txn:
        key_index_probe.write(txn, 2, 0, b"k", b"v")
        key_index_probe.write(txn, 3, 4, b"k", None)
        assert key_index_probe.read(txn, 3, 4) == (1, 2, 2, 0, oracle.key_value(b"k", mod=3))


def test_free_removes_every_chunk() -> None:
    with MemStore().begin_write() as txn:
        key_index_probe.write(txn, 2, 0, b"k", noise(300_000))
        key_index_probe.write(txn, 3, 0, b"k", b"small")
        assert len(entries(txn)) > 5
        key_index_probe.free(txn, 3, 0, 3)
        assert [struct.unpack(">QII", k)[0] for k, _ in entries(txn)] == [3]


def test_any_changed_byte_is_detected() -> None:
    with MemStore().begin_write() as txn:
        key_index_probe.write(txn, 2, 0, b"key", b"some value", lease=5)
        ((key, value),) = entries(txn)
        for at in range(len(value)):
            for bit in range(8):
                bad = bytearray(value)
                bad[at] ^= 1 << bit
                txn.put(REVS, key, bytes(bad))
                with pytest.raises(CorruptionError, match="stored data is corrupt"):
                    key_index_probe.read(txn, 2)
        for n in range(len(value)):
            txn.put(REVS, key, value[:n])
            with pytest.raises(CorruptionError, match="stored data is corrupt"):
                key_index_probe.read(txn, 2)


def test_corrupt_swapped_and_missing_chunks_are_detected() -> None:
    with MemStore().begin_write() as txn:
        key_index_probe.write(txn, 2, 0, b"k", noise(200_000, 3))
        key_index_probe.write(txn, 3, 0, b"l", noise(200_000, 4))
        good = dict(entries(txn))
        first, other = (struct.pack(">QII", main, 0, 1) for main in (2, 3))
        last = max(name for name in good if name < struct.pack(">Q", 3))
        for name, bad in (
            (first, good[other]),  # a valid chunk of another record
            (first, good[first][:-1] + b"\0"),
            (first, good[first][:-1]),
            (last, good[last] + b"\0"),
            (last, None),
        ):
            if bad is None:
                txn.delete(REVS, name)
            else:
                txn.put(REVS, name, bad)
            with pytest.raises(CorruptionError, match="stored data is corrupt"):
                key_index_probe.read(txn, 2)
            txn.put(REVS, name, good[name])
        assert key_index_probe.read(txn, 2) is not None


def with_crc(body: bytes) -> bytes:
    from kvnode._core.bytes.crc32c import crc32c

    return struct.pack("<I", crc32c(body)) + body


@pytest.mark.parametrize(
    "change",
    [
        {"version": 3},
        {"flags": 8},
        {"flags": 128},
        {"depth": 64},
        {"zero": 1},
        {"prev": (9, 0)},  # points to itself, so walking the history would never end
        {"prev": (10, 0)},
        {"size": 7},
    ],
)
def test_invalid_header_with_a_valid_crc_is_corrupt(change: dict) -> None:
    kv = oracle.key_value(b"k", 9, 9, 1, b"v")
    fields = {"version": 1, "flags": 0, "depth": 1, "zero": 0, "prev": (0, 0), "size": len(kv)}
    for change_now, fails in (({}, False), (change, True)):
        f = {**fields, **change_now}
        body = struct.pack(
            "<BBBBQII12x", f["version"], f["flags"], f["depth"], f["zero"], *f["prev"], f["size"]
        )
        if fails:
            with pytest.raises(CorruptionError, match=r"record \(9, 0\) is corrupt"):
                key_index_probe.decode(with_crc(body + kv), 9)
        else:
            assert key_index_probe.decode(with_crc(body + kv), 9) == (0, 1, 0, 0, len(kv), kv)


READERS = {
    "lookup": lambda txn: key_index_probe.read(txn, 2)[-1],
    "range": lambda txn: range_probe.execute(txn, Range(b"k").encode(), current=2)[1],
    "scan": lambda txn: key_index_probe.finish(txn, entries(txn)[0][1], 2),
}


@pytest.mark.parametrize("reader", READERS)
def test_a_false_length_with_a_valid_crc_is_not_allocated(reader: str) -> None:
    with MemStore().begin_write() as txn:
        key_index_probe.write(txn, 2, 0, b"k", noise(200_000))
        name, first_chunk = entries(txn)[0]
        changed = bytearray(first_chunk)
        struct.pack_into("<I", changed, KV_BYTES_AT, 3 * GIB)
        txn.put(REVS, name, with_crc(bytes(changed[4:])))
        with address_space_for(128 * MIB), pytest.raises(CorruptionError):
            READERS[reader](txn)


@pytest.mark.parametrize("reader", READERS)
def test_a_record_may_be_larger_than_any_request(reader: str) -> None:
    """A snapshot of etcd can bring such a value."""
    value = b"v" * ENTRY_BYTES_MAX
    with MemStore().begin_write() as txn:
        key_index_probe.write(txn, 2, 0, b"k", value)
        is_intact = oracle.key_value(b"k", 2, 2, 1, value) in READERS[reader](txn)
        assert is_intact  # pytest would print the whole value


@pytest.mark.full
def test_fuzz_target_over_seeded_mutations() -> None:
    fuzz_records.run(seed=20, rounds=3000)
