"""The stores take shortcuts in TREE_REVS. None of them may change what a lookup finds."""

import random
import struct
from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise, product
from pathlib import Path

import lmdb
import pytest

from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import ReadTxn, WriteTxn
from kvnode.base.limits import MIB
from kvnode.base.trees import TREE_REVS
from kvnode.storage.memtable_registry import MemtableRegistry
from tests.ext.key_index_probe import next_chunk
from tests.support.in_memory.memtables import flush

NUMBERS = 0, 1, 255, 256, 1 << 31
CHUNKS = [
    struct.pack(">QII", *numbers) for numbers in product([*NUMBERS, 1 << 63], NUMBERS, range(3))
]
MALFORMED = [key[:8] for key in CHUNKS[::15]] + [key + b"\0" for key in CHUNKS[::7]]
KEYS = sorted(CHUNKS + MALFORMED)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LayeredStore]:
    with closing(LmdbStore(tmp_path, 64 * MIB)) as base:
        yield LayeredStore(base, MemtableRegistry(), 1, 8 * MIB)


def change(txn: WriteTxn, model: dict[bytes, bytes], keys: list[bytes], rng: random.Random) -> None:
    for key in rng.sample(keys, len(keys)):
        if rng.random() < 0.2:
            txn.delete(TREE_REVS, key)
            model.pop(key, None)
        else:
            model[key] = rng.randbytes(rng.choice([10, 654, 4080]))
            txn.put(TREE_REVS, key, model[key])
        assert txn.get(TREE_REVS, key) == model.get(key)


def check(txn: ReadTxn, model: dict[bytes, bytes], rng: random.Random) -> None:
    for previous, key in pairwise(CHUNKS):
        # The last lookup is mostly the previous chunk. But after a scan, it can be any key.
        if rng.random() < 0.5:
            last = rng.choice([previous, rng.choice(KEYS)])
            assert txn.get(TREE_REVS, last) == model.get(last)
        assert next_chunk(txn, previous, key) == model.get(key)


@pytest.mark.parametrize("seed", range(10))
def test_chunks_are_found_wherever_they_are(store: LayeredStore, seed: int) -> None:
    """A record's chunks may be missing, or lie in the database and in two tables."""
    rng, model = random.Random(seed), {}
    for keys, afterwards in (
        (KEYS, flush),
        (rng.sample(KEYS[rng.randrange(90) :], 10), LayeredStore.freeze),
        (rng.sample(KEYS[rng.randrange(90) :], 10), flush),
    ):
        with store.begin_read() as earlier:
            before = dict(model)
            with store.begin_write() as txn:
                change(txn, model, keys, rng)
                check(txn, model, rng)
                txn.commit()
            check(earlier, before, rng)
        with store.begin_read() as txn:
            check(txn, model, rng)
        afterwards(store)
    with store.base.begin_write() as txn:
        change(txn, model, KEYS[::3], rng)
        check(txn, model, rng)


def test_the_order_is_that_of_any_other_lmdb(tmp_path: Path) -> None:
    with closing(LmdbStore(tmp_path, MIB)) as store, store.begin_write() as txn:
        for key in random.Random(1).sample(KEYS, len(KEYS)):
            txn.put(TREE_REVS, key, bytes(500))
        txn.commit()
    with lmdb.open(str(tmp_path), max_dbs=1, readonly=True) as other:
        tree = other.open_db(b"revs", create=False)
        with other.begin(tree) as reader:
            assert [key for key, _ in reader.cursor()] == KEYS
