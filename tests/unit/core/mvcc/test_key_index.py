"""Checks the key index against its reference implementation: long keys, scans, history, GC."""

import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store import Store
from kvnode.base.errors import CorruptionError
from kvnode.base.trees import TREE_TAILS
from tests.ext import key_index_probe
from tests.ext.memory_store import MemStore
from tests.oracle import key_index as oracle
from tests.support.in_memory.mvcc_writer import HIST, KEYS, REVS, Writer

PREFIX = b"p" * 511


@pytest.fixture(params=["memory", "lmdb"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    if request.param == "memory":
        yield MemStore()
    else:
        lmdb = LmdbStore(tmp_path, 1 << 30)
        yield lmdb
        lmdb.close()


def same_trees(w: Writer) -> None:
    oracle.check_stored(w.txn, w.history)


def some_keys(rng: random.Random, count: int) -> list[bytes]:
    """Returns long keys with the same first 511 bytes, and short keys that sort around them."""
    keys = {PREFIX + rng.randbytes(rng.randrange(1, 4096 - 511 + 1)) for _ in range(count)}
    keys |= {PREFIX + bytes([c]) * n for c in (0, 255) for n in (1, 2, 3585)}
    keys |= {PREFIX[:n] for n in (1, 2, 100, 509, 510, 511)}
    keys |= {PREFIX[:n] + bytes([c]) for n in (5, 508, 509, 510) for c in (0, ord("o"), 255)}
    keys |= {rng.randbytes(rng.randrange(1, 40)) for _ in range(100)}
    return sorted(keys)


@pytest.mark.full
def test_thousand_long_keys_keep_full_byte_order(store: Store) -> None:
    rng = random.Random(1)
    keys = some_keys(rng, 1000)
    w = Writer(store)
    for key in rng.sample(keys, len(keys)):
        w.write((key, b"v"))
    same_trees(w)
    assert max(len(k) for k, _ in w.txn.items(KEYS)) == 511
    for key in rng.sample(keys, 200):
        if rng.random() < 0.5:
            w.write((key, None))
        else:
            w.write((key, b"again"))
    same_trees(w)
    assert [k for k, _ in key_index_probe.scan(w.txn, b"\0", b"\0")] == keys
    for key in keys:
        assert key_index_probe.get(w.txn, key) == w.history.keys[key][-1].entry
        assert key_index_probe.get(w.txn, key + b"\0") is None or key + b"\0" in w.history.keys
    for _ in range(300):
        start, end = rng.choice(keys), rng.choice(keys)
        start = rng.choice((start, start + b"\0", start[:-1] or b"\0", PREFIX[:510]))
        end = rng.choice((end, end + b"\0", b"\0", PREFIX + b"\x80"))
        got = key_index_probe.scan(w.txn, start, end)
        assert [k for k, _ in got] == w.history.scan(start, end)
    assert got == [(k, w.history.keys[k][-1].entry) for k in w.history.scan(start, end)]
    w.close()


def test_entries_are_packed(store: Store) -> None:
    w = Writer(store)
    w.write((b"a", b"1"))
    assert w.txn.get(KEYS, b"a") == bytes.fromhex("01 02 00 00 01 02")
    main, sub, lease = 2**63 - 1, 2**32 - 1, 2**64 - 1
    key_index_probe.write(w.txn, main, sub, b"a", bytes(65534), lease)
    assert key_index_probe.get(w.txn, b"a") == (main, sub, 2, 2, lease, False, 2)
    packed = oracle.encode(oracle.Entry(main, 2, 2, lease, sub, 0, 2, 65535))
    assert w.txn.get(KEYS, b"a") == packed
    for corrupted in (packed + b"\0", *(packed[:size] for size in range(len(packed)))):
        w.txn.put(KEYS, b"a", corrupted)
        with pytest.raises(CorruptionError, match="stored data is corrupt"):
            key_index_probe.get(w.txn, b"a")
    w.close()


def test_a_link_disappears_with_its_last_key(store: Store) -> None:
    w = Writer(store)
    w.write((PREFIX + b"1", b"v"), (PREFIX + b"2", b"v"))
    last = w.write((PREFIX + b"1", None), (PREFIX + b"2", None))
    w.compact(last + 1)
    w.free(0, last + 1)
    assert list(w.txn.items(KEYS)) == list(w.txn.items(TREE_TAILS)) == []
    assert list(w.txn.items(REVS)) == []
    w.close()


def test_a_lookup_does_not_read_a_much_longer_key(store: Store) -> None:
    """The sender is charged for its own key. Reading the other one would find the corruption."""
    w = Writer(store)
    huge = PREFIX + bytes(100_000)
    first_chunk = w.write((huge, b"v")).to_bytes(8, "big") + bytes(8)
    w.txn.put(REVS, first_chunk, bytes(len(w.txn.get(REVS, first_chunk) or b"")))
    assert key_index_probe.get(w.txn, PREFIX) is None
    with pytest.raises(CorruptionError, match="stored data is corrupt"):
        key_index_probe.get(w.txn, huge)
    w.close()


def test_a_long_key_is_found_beside_a_value_of_any_size(store: Store) -> None:
    w = Writer(store)
    for size in (*range(64_900, 65_600, 7), 200_000):
        revision = w.write((PREFIX, bytes(size)))
        assert key_index_probe.at(w.txn, PREFIX, revision)[0] == (revision, 0)
    w.close()


@pytest.mark.parametrize("seed", range(3))
def test_keys_that_differ_around_the_ends_of_nodes(store: Store, seed: int) -> None:
    rng = random.Random(seed)
    sizes = [510 + 494 * level + more for level in range(4) for more in (-2, -1, 0, 1)]
    names = sorted(
        {
            fill * size + tail
            for fill in (b"\0", b"p", b"\xff")
            for size in sizes
            for tail in (b"", b"\0", b"\0\0", b"q", b"q" * 600, b"\xff")
        }
    )
    w = Writer(store)
    for _ in range(12):
        values = rng.choice(([b"v"], [b"v", None], [None]))
        w.write(*((key, rng.choice(values)) for key in rng.sample(names, rng.choice((3, 40, 200)))))
        if rng.random() < 0.5:
            old = w.history.compacted
            w.compact(w.write((b"mark", b"")))
            w.free(old, w.history.compacted)
        same_trees(w)
        present = set(w.history.keys) - w.history.freed
        assert {key for key in names if key_index_probe.get(w.txn, key)} == present - {b"mark"}
        for _ in range(40):
            start, end = rng.choice(names), rng.choice(names)
            assert [key for key, _ in key_index_probe.scan(w.txn, start, end)] == sorted(
                key for key in present if start <= key < end
            )
    w.close()


def test_deleting_a_missing_key_leaves_no_trace(store: Store) -> None:
    w = Writer(store)
    w.write((b"a", b"1"))
    before = list(w.txn.items(KEYS))
    for key in (b"b", PREFIX, PREFIX + b"x"):
        assert key_index_probe.write(w.txn, 9, 0, key, None) is None
    assert list(w.txn.items(KEYS)) == before
    w.write((b"a", None))
    before = list(w.txn.items(KEYS))
    assert key_index_probe.write(w.txn, 9, 0, b"a", None) is None
    assert list(w.txn.items(KEYS)) == before
    w.close()


@pytest.mark.parametrize("key", [b"k", PREFIX + b"k"])
def test_reading_the_oldest_of_ten_thousand_versions_is_bounded(store: Store, key: bytes) -> None:
    w = Writer(store)
    revisions = [w.write((key, b"%d" % i)) for i in range(10_000)]
    assert len(list(w.txn.items(HIST))) == 10_000 // 64
    worst = 0
    for revision in [*revisions[:70], *revisions[5000:5070], *revisions[-70:]]:
        found, steps = key_index_probe.at(w.txn, key, revision)
        assert found == (revision, 0)
        worst = max(worst, steps)
    assert worst <= 64 + 8 + 2
    assert key_index_probe.at(w.txn, key, 1)[0] is None
    w.close()


def test_history_continues_across_deletes() -> None:
    w = Writer(MemStore())
    revisions = [w.write((b"k", None if i % 3 == 2 else b"v")) for i in range(1000)]
    for i, revision in enumerate(revisions):
        want = None if i % 3 == 2 else (revision, 0)
        assert key_index_probe.at(w.txn, b"k", revision)[0] == want
    same_trees(w)
    w.close()


def test_colliding_hashes_are_distinguished() -> None:
    """A history entry of another key with the same hash64 precedes the correct one."""
    w = Writer(MemStore())
    revisions = [w.write((b"k", b"v")) for _ in range(20)]
    other = w.write((b"other", b"v"))
    revisions += [w.write((b"k", b"v")) for _ in range(300)]
    name = oracle.hash64(b"k").to_bytes(8, "big") + other.to_bytes(8, "big") + bytes(4)
    w.txn.put(HIST, name, b"")
    found, steps = key_index_probe.at(w.txn, b"k", revisions[0])
    assert found == (revisions[0], 0)
    assert key_index_probe.at(w.txn, b"k", 1)[0] is None
    assert 64 < steps <= 64 + 8 + 3
    w.close()


def test_missing_record_is_corruption_only_above_the_floor() -> None:
    w = Writer(MemStore())
    revisions = [w.write((b"k", v)) for v in (b"1", None, b"2", b"3")]
    tomb, alive = revisions[1], revisions[2]
    w.txn.delete(REVS, tomb.to_bytes(8, "big") + bytes(8))
    assert key_index_probe.at(w.txn, b"k", tomb, floor=tomb)[0] is None
    with pytest.raises(CorruptionError, match="stored data is corrupt"):
        key_index_probe.at(w.txn, b"k", tomb, floor=tomb - 1)
    w.txn.delete(REVS, alive.to_bytes(8, "big") + bytes(8))
    with pytest.raises(CorruptionError, match="stored data is corrupt"):
        key_index_probe.at(w.txn, b"k", alive, floor=tomb)
    w.close()


def test_chain_continues_across_a_tombstone_until_it_is_freed() -> None:
    for freed, (depth, prev) in ((False, (3, 3)), (True, (1, 0))):
        w = Writer(MemStore())
        w.write((b"k", b"1"), (b"x", b"1"))
        w.write((b"k", None))
        w.write((b"x", b"2"))
        w.compact(4)
        if freed:
            w.free(0, 4)
        w.write((b"k", b"2"))
        assert key_index_probe.read(w.txn, 5)[1:3] == (depth, prev)
        assert key_index_probe.get(w.txn, b"k")[2:4] == (5, 1)
        if not freed:
            assert key_index_probe.at(w.txn, b"k", 2)[0] == (
                2,
                0,
            )  # a read from before the compaction
            w.free(0, 4)
        assert key_index_probe.at(w.txn, b"k", 4, floor=4)[0] is None
        same_trees(w)
        w.close()


def test_tombstone_exactly_at_the_compact_revision_stays() -> None:
    w = Writer(MemStore())
    w.write((b"k", b"1"))
    tomb = w.write((b"k", None))
    w.compact(tomb)
    w.free(0, tomb)
    assert key_index_probe.get(w.txn, b"k") == w.history.keys[b"k"][-1].entry
    assert [int.from_bytes(k[:8], "big") for k, _ in w.txn.items(REVS)] == [tomb]
    w.write((b"k", b"2"))
    w.compact(tomb + 1)
    w.free(tomb, tomb + 1)
    assert key_index_probe.at(w.txn, b"k", tomb + 1, floor=tomb + 1)[0] == (tomb + 1, 0)
    assert len(list(w.txn.items(REVS))) == 1
    w.close()


KEY = st.sampled_from([b"a", b"b", b"a\0", b"\xff", PREFIX[:510], PREFIX, PREFIX + b"\0", b"m"])


@settings(max_examples=150)
@given(
    steps=st.lists(
        st.one_of(
            st.lists(st.tuples(KEY, st.sampled_from([b"", b"v", None])), min_size=1, max_size=4),
            st.integers(0, 3),
        ),
        max_size=60,
    )
)
def test_histories_at_every_revision(steps: list) -> None:
    """Applies writes and compactions, with immediate GC, then reads every visible revision."""
    w = Writer(MemStore())
    for step in steps:
        if isinstance(step, int):
            old, new = w.history.compacted, w.history.revision - step
            if new > old:
                w.compact(new)
                w.free(old, new)
        else:
            w.write(*{key: (key, value) for key, value in step}.values())
    h = w.history
    for key in (*h.keys, b"absent"):
        for revision in range(max(1, h.compacted), h.revision + 1):
            found, _ = key_index_probe.at(w.txn, key, revision, floor=h.compacted)
            want = h.at(key, revision)
            assert found == (None if want is None else (want.main, want.sub))
    for key, versions in h.keys.items():
        last = versions[-1]
        assert key_index_probe.get(w.txn, key) == (None if key in h.freed else last.entry)
    hist = {k for k, _ in w.txn.items(HIST)}
    assert len(hist) <= sum(v.depth == 0 for versions in h.keys.values() for v in versions)
    w.close()
