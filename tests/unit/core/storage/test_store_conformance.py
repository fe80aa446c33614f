"""Checks that each store behaves like the reference. test_memtable.py has more on layers."""

import tempfile
from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode._core.storage import store_txn
from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store import Store
from kvnode._core.storage.store_txn import StoreError
from kvnode.base.trees import TREE_COUNT, TREE_KEYS, TREE_REVS
from kvnode.storage.memtable_registry import MemtableRegistry
from tests.ext.memory_store import MemStore
from tests.oracle.store import OracleStore
from tests.unit.core.storage.store_scripts import assert_equal, operations, perform

MAP_BYTES = 64 << 20
KINDS = ["memory", "lmdb"]


@pytest.fixture(params=[*KINDS, "layered"])
def store(request: pytest.FixtureRequest, tmp_path) -> Iterator[Store]:
    if request.param == "memory":
        yield MemStore()
        return
    opened = LmdbStore(tmp_path, MAP_BYTES)
    yield (
        opened
        if request.param == "lmdb"
        else LayeredStore(opened, MemtableRegistry(), 1, MAP_BYTES)
    )
    opened.close()


transaction = st.tuples(operations, st.sampled_from("ccccad"))


def run(store, script: list[tuple[list[tuple], str]]) -> None:
    oracle = OracleStore(TREE_COUNT)
    snapshot, expected = store.begin_read(), oracle.begin_read()
    for steps, ending in script:
        txn, reference = store.begin_write(), oracle.begin_write()
        for op in steps:
            perform(op, txn, reference)
        assert_equal(txn, reference)
        if ending == "c":
            txn.commit()
            reference.commit()
        elif ending == "a":
            txn.abort()
        del txn
        assert_equal(snapshot, expected)
        with store.begin_read() as now:
            assert_equal(now, oracle.begin_read())
        if len(steps) % 3 == 0:
            snapshot.end()
            snapshot, expected = store.begin_read(), oracle.begin_read()
    snapshot.end()


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("kind", KINDS)
@settings(max_examples=60)
@given(script=st.lists(transaction, min_size=1, max_size=8))
def test_equals_the_oracle(kind: str, script: list[tuple[list[tuple], str]]) -> None:
    if kind == "memory":
        run(MemStore(), script)
        return
    with tempfile.TemporaryDirectory() as folder:
        opened = LmdbStore(folder, MAP_BYTES)
        run(opened, script)
        opened.close()


def test_append_out_of_order_fails_the_transaction(store) -> None:
    with store.begin_write() as txn:
        txn.append(TREE_REVS, b"b", b"1")
        with pytest.raises(StoreError, match="does not sort last"):
            txn.append(TREE_REVS, b"b", b"2")
        with pytest.raises(StoreError, match="does not sort last"):
            txn.append(TREE_REVS, b"a", b"2")


@pytest.mark.parametrize("key", [b"", b"k" * 512])
def test_key_lengths(store, key: bytes) -> None:
    with store.begin_write() as txn, pytest.raises(StoreError, match="key is empty or longer"):
        txn.put(TREE_KEYS, key, b"v")
    with store.begin_read() as txn:
        assert txn.get(TREE_KEYS, key) is None


def test_items_start_at_the_first_key_not_below_start(store) -> None:
    with store.begin_write() as txn:
        for key in (b"a", b"b", b"c"):
            txn.put(TREE_KEYS, key, b"v")
        txn.commit()
    with store.begin_read() as txn:
        assert next(txn.items(TREE_KEYS)) == (b"a", b"v")
        assert list(txn.items(TREE_KEYS, b"bb")) == [(b"c", b"v")]
        assert list(txn.items(TREE_KEYS, b"d")) == []


def test_used_bytes_grow_and_shrink(store) -> None:
    def used() -> int:
        with store.begin_read() as txn:
            return txn.used_bytes()

    empty = used()
    with store.begin_write() as txn:
        for i in range(1000):
            txn.put(TREE_KEYS, b"%04d" % i, b"x" * 100)
        txn.commit()
    full = used()
    assert full > empty + 100_000
    with store.begin_write() as txn:
        for i in range(1000):
            txn.delete(TREE_KEYS, b"%04d" % i)
        txn.commit()
    assert used() < full / 4


def test_ended_transactions_and_their_iterators_raise(store) -> None:
    with store.begin_write() as txn:
        txn.put(TREE_KEYS, b"k", b"v")
        txn.commit()
    txn = store.begin_read()
    items = txn.items(TREE_KEYS)
    next(items)
    txn.end()
    txn.end()
    with pytest.raises(store_txn.StoreError, match="ended"):
        txn.get(TREE_KEYS, b"k")
    with pytest.raises(store_txn.StoreError, match="ended"):
        next(items)
