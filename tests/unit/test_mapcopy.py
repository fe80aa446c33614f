"""Tests that a compacting copy has exactly the map's content and no unused pages."""

from __future__ import annotations

import os
import random
import struct
import threading
from pathlib import Path

import pytest

from kvnode._core.bytes.crc32c import crc32c
from kvnode._core.storage.lmdbstore import LmdbStore
from kvnode._core.storage.mapcopy import MapCopy
from kvnode._core.storage.storetxn import TREE_HIST, TREE_KEYS, TREE_META, TREE_REVS
from kvnode.base.errors import CorruptionError

PAGE = os.sysconf("SC_PAGESIZE")
MARK = b"deleted long ago"
TREES = (TREE_META, TREE_REVS, TREE_KEYS, TREE_HIST)
MAP_BYTES = 1 << 28


def filled(path: Path, seed: int, count: int) -> LmdbStore:
    """Creates a store with small and large values, deep trees and reused pages."""
    path.mkdir()
    rng = random.Random(seed)
    store = LmdbStore(path, MAP_BYTES)
    for begin in range(0, count, 100):
        with store.begin_write() as txn:
            for number in range(begin, min(begin + 100, count)):
                size = rng.choice((0, 5, 300, 2030, 4080, 4081, 4150, 9000, 70_000))
                txn.put(rng.choice(TREES), b"k%07d" % rng.randrange(count), rng.randbytes(size))
                txn.put(TREE_REVS, struct.pack(">Q", number), MARK * 300)
            txn.commit()
        with store.begin_write() as txn:
            for number in range(begin, min(begin + 100, count)):
                if rng.random() < 0.5:
                    txn.delete(TREE_REVS, struct.pack(">Q", number))
            txn.commit()
    return store


def content(store: LmdbStore) -> dict[int, list[tuple[bytes, bytes]]]:
    with store.begin_read() as txn:
        return {tree: [(bytes(k), bytes(v)) for k, v in txn.items(tree)] for tree in TREES}


def copied(store: LmdbStore, folder: Path) -> tuple[MapCopy, Path]:
    folder.mkdir()
    with (folder / "data.mdb").open("wb") as out:
        copy = MapCopy(store, out.fileno())
        assert copy.run()
    return copy, folder / "data.mdb"


@pytest.mark.parametrize("count", [0, 1, 40, 3000])
def test_copy_has_the_same_content(tmp_path: Path, count: int) -> None:
    store = filled(tmp_path / "map", count, count)
    copy, file = copied(store, tmp_path / "copy")
    data = file.read_bytes()
    assert copy.copied == len(data) and copy.crc == crc32c(data)
    last, *_ = struct.unpack_from("<Q", data, 136)
    assert (last + 1) * PAGE == len(data)
    other = LmdbStore(tmp_path / "copy", MAP_BYTES)
    with other.begin_read() as txn:
        # The three extra pages are the two meta pages and the leaf that lists the trees.
        assert txn.used_bytes() + 3 * PAGE == len(data), "the copy has free or missing pages"
    assert content(other) == content(store)
    with other.begin_write() as txn:
        txn.put(TREE_META, b"new", b"x" * 9000)
        txn.commit()
    assert content(other) != content(store)
    again, _ = copied(other, tmp_path / "again")
    assert again.copied >= len(data)


def test_copy_contains_no_deleted_data(tmp_path: Path) -> None:
    """Free pages are skipped, and unused space within pages is zeroed."""
    store = filled(tmp_path / "map", 5, 500)
    with store.begin_write() as txn:
        for number in range(500):
            txn.delete(TREE_REVS, struct.pack(">Q", number))
        txn.commit()
    _, file = copied(store, tmp_path / "copy")
    assert MARK in (tmp_path / "map" / "data.mdb").read_bytes()
    assert MARK not in file.read_bytes()


def test_copies_are_consistent_during_writes(tmp_path: Path) -> None:
    """A transaction that writes to two trees appears in both or in neither."""
    store = filled(tmp_path / "map", 9, 300)
    ending = threading.Event()

    def write() -> None:
        number = 0
        while not ending.is_set():
            number += 1
            with store.begin_write() as txn:
                for tree in (TREE_META, TREE_HIST):
                    txn.put(tree, b"pair", b"%d" % number * 2000)
                txn.commit()

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for number in range(30):
            copied(store, tmp_path / f"copy{number}")
    finally:
        ending.set()
        writer.join()
    for number in range(30):
        other = LmdbStore(tmp_path / f"copy{number}", MAP_BYTES)
        with other.begin_read() as txn:
            assert txn.get(TREE_META, b"pair") == txn.get(TREE_HIST, b"pair")
        other.close()


def test_a_damaged_map_is_not_copied(tmp_path: Path) -> None:
    """With a corrupt page header or node, copying either succeeds or raises CorruptionError."""
    store = filled(tmp_path / "map", 3, 300)
    file = (tmp_path / "map" / "data.mdb").open("r+b", buffering=0)
    whole = file.read()
    heads = [   # branch and leaf pages, whether in use or free
        page for page, at in enumerate(range(0, len(whole), PAGE))
        if struct.unpack_from("<Q", whole, at) == (page,) and whole[at + 10] & 15 in (1, 2)
    ]
    rng = random.Random(1)
    refused = 0
    for number in range(300):
        at = rng.choice(heads) * PAGE
        damaged = bytearray(whole[at : at + PAGE])
        for _ in range(4):
            damaged[rng.randrange(60)] = rng.choice((0, 1, 255, rng.randrange(256)))
        os.pwrite(file.fileno(), damaged, at)
        try:
            copied(store, tmp_path / f"copy{number}")
        except CorruptionError:
            refused += 1
        os.pwrite(file.fileno(), whole[at : at + PAGE], at)
    copied(store, tmp_path / "at last")
    file.close()
    assert refused > 20
