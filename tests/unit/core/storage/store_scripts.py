"""Random operations on a store's trees, performed on the store and on its oracle."""

from itertools import islice

from hypothesis import strategies as st

from kvnode.base.trees import TREE_COUNT, TREE_KEYS, TREE_META, TREE_REVS
from tests.oracle.store import OracleTxn

keys = st.one_of(
    st.binary(min_size=1, max_size=3),
    st.sampled_from([b"a", b"b", b"a\x00", b"\xff" * 511, b"a" * 510, b"a" * 510 + b"\x00"]),
)
values = st.one_of(
    st.binary(max_size=8),
    st.integers(0, 255).map(lambda b: bytes([b]) * 40),
    st.sampled_from([2000, 70_000]).map(lambda size: b"x" * size),
)
trees = st.sampled_from([TREE_META, TREE_KEYS])
operation = st.one_of(
    st.tuples(st.just("put"), trees, keys, values),
    st.tuples(st.just("put"), trees, keys, values),
    st.tuples(st.just("upsert"), trees, keys, values),
    st.tuples(st.just("append"), st.just(TREE_REVS), st.integers(1, 300), values),
    st.tuples(st.just("delete"), trees, keys),
    st.tuples(st.just("free"), st.just(TREE_REVS), st.integers(0, 5)),
    st.tuples(st.just("get"), trees, keys),
    st.tuples(st.just("walk"), trees, keys, st.just(b"") | keys, st.integers(1, 7)),
)
operations = st.lists(operation, max_size=30)


def perform(op: tuple, txn, oracle: OracleTxn) -> None:
    match op:
        case "put", tree, key, val:
            txn.put(tree, key, val)
            oracle.put(tree, key, val)
        case "upsert", tree, key, val:
            old = txn.get(tree, key)
            assert old == oracle.get(tree, key)
            changed = val if old is None else bytes(255 - b for b in old)
            txn.put(tree, key, changed)
            oracle.put(tree, key, changed)
        case "append", tree, step, val:
            last = max(oracle.trees[tree], default=bytes(8))
            key = (int.from_bytes(last, "big") + step).to_bytes(8, "big")
            txn.append(tree, key, val)
            oracle.append(tree, key, val)
        case "delete", tree, key:
            assert txn.delete(tree, key) == oracle.delete(tree, key)
        case "free", tree, position:
            for key in sorted(oracle.trees[tree], reverse=True)[position : position + 1]:
                assert txn.delete(tree, key) and oracle.delete(tree, key)
        case "get", tree, key:
            assert txn.get(tree, key) == oracle.get(tree, key)
        case "walk", tree, key, end, count:
            wanted = [(k, v) for k, v in oracle.items(tree) if key <= k and (k < end or not end)]
            assert list(islice(txn.items(tree, key, end), count)) == wanted[:count]
        case _:
            raise AssertionError(op)


def assert_equal(txn, oracle: OracleTxn) -> None:
    for tree in range(TREE_COUNT):
        assert list(txn.items(tree)) == oracle.items(tree)
        assert txn.entries(tree) == oracle.entries(tree)
