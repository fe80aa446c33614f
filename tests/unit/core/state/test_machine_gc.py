"""Garbage collection is complete, takes linear time, can resume, and spares active reads."""

import random
import struct
from itertools import pairwise

import pytest

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode.base.codes import Code, Kind
from kvnode.base.trees import TREE_HIST, TREE_REVS
from kvnode.etcd_files.buckets import small_buckets
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Compact, Delete, Group, Put, PutBatch, Range
from tests.support.checkers.fsck import check_state, read_records
from tests.support.in_memory.state_machine import KEYS, Pair


def put_many(pair: Pair, *items: Put) -> None:
    pair.apply([[Group([PutBatch(items)])]])


def compact(pair: Pair, revision: int) -> None:
    pair.apply([[Group([Compact(revision)])]])


def read(reader: RangeReader, request: Range) -> tuple[int, bytes]:
    reader.refresh()
    return reader.serve(Kind.RANGE, request.encode())


@pytest.mark.slow(seconds=20)
def test_key_with_many_versions_is_freed_in_linear_time() -> None:
    pair = Pair(MemStore())
    for start in range(0, 20_000, 2_000):
        put_many(pair, *(Put(b"k", b"%d" % i) for i in range(start, start + 2_000)))
    compact(pair, 20_001)
    steps = 1
    while pair.machine.free_some(1_000):
        steps += 1
    assert steps <= 32
    with pair.store.begin_read() as txn:
        assert txn.entries(TREE_REVS) == 1
        assert txn.entries(TREE_HIST) <= 1
    check_state(pair.store, pair.model.mvcc, freed=True)


@pytest.mark.parametrize("budget", [1, 2, 3, 10])
def test_resumes_at_every_record(budget: int) -> None:
    """Restarts after every step, with deletes and compactions between steps."""
    rng = random.Random(budget)
    pair = Pair(MemStore())
    for _ in range(60):
        keys = rng.sample(KEYS, 3)
        pair.apply([[Group([PutBatch(tuple(Put(k, b"v") for k in keys), Kind.PUBLISH)])]])
        pair.apply([[Group([Delete(rng.choice(KEYS), rng.choice([b"", b"c", b"\0"]))])]])
        if rng.random() < 0.3:
            low, high = max(1, pair.model.mvcc.compacted), pair.model.mvcc.revision
            compact(pair, rng.randint(low, high))
        for _ in range(rng.randint(0, 12)):
            pair.machine.free_some(budget)
            pair.open()
        pair.compare_heads()
        check_state(pair.store, pair.model.mvcc)
    while pair.machine.free_some(budget):
        pair.open()
    check_state(pair.store, pair.model.mvcc, freed=True)


def overwritten_at_random(seed: int) -> Pair:
    """Returns 3,000 keys that were overwritten or deleted in a random order, and then compacted."""
    pair = Pair(MemStore())
    keys = [b"k%04d" % number for number in range(3_000)]
    put_many(pair, *(Put(key, b"old") for key in keys))
    random.Random(seed).shuffle(keys)
    put_many(pair, *(Put(key, b"new") for key in keys))
    pair.apply([[Group([Delete(b"k1", b"k2")])]])
    put_many(pair, *(Put(key, b"newest") for key in keys[:500]))
    compact(pair, pair.machine.revision)
    return pair


@pytest.mark.slow(seconds=20)
def test_scattered_records_are_deleted_oldest_first() -> None:
    """Otherwise each flush would rewrite pages all over the tree."""
    pair = overwritten_at_random(0)
    left, deleted = set(read_records(pair.store)), []
    while pair.machine.free_some(500):
        gone = left - set(read_records(pair.store))
        deleted += [sorted(gone)] if gone else []
        left -= gone
    in_order = [earlier[-1] < later[0] for earlier, later in pairwise(deleted)]
    assert in_order.count(False) <= 2 < in_order.count(True)
    check_state(pair.store, pair.model.mvcc, freed=True)


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("seed", range(3))
def test_restarts_and_compactions_within_a_window_leave_nothing(seed: int) -> None:
    rng = random.Random(seed)
    pair = overwritten_at_random(seed)
    while pair.machine.free_some(40, rng.choice([None] * 60 + [pair.machine.freed_revision])):
        if rng.random() < 0.02:
            pair.open()
        elif rng.random() < 0.02:
            put_many(pair, Put(b"k%04d" % rng.randrange(3_000), b"again"))
            compact(pair, pair.machine.revision)
    pair.free_all()
    check_state(pair.store, pair.model.mvcc, freed=True)


@pytest.mark.slow(seconds=20)
def test_a_snapshot_calls_a_compaction_finished_only_after_the_last_deletion() -> None:
    pair = overwritten_at_random(0)
    more = True
    while more:
        more = pair.machine.free_some(200)
        with pair.store.begin_read() as txn:
            assert (b"finishedCompactRev" in small_buckets(txn, [])[b"meta"]) != more


def test_tombstone_at_the_compact_revision_is_kept() -> None:
    pair = Pair(MemStore())
    pair.apply([[Group([Put(b"a"), Delete(b"a"), Put(b"b"), Put(b"b")])]])
    compact(pair, 3)
    pair.free_all()
    assert list(read_records(pair.store)) == [(3, 0), (4, 0), (5, 0)]
    pair.open()
    compact(pair, 4)
    pair.free_all()
    assert list(read_records(pair.store)) == [(4, 0), (5, 0)]
    check_state(pair.store, pair.model.mvcc, freed=True)


def test_revision_being_read_is_not_freed() -> None:
    """A read below the compact revision is unaffected, even if keys are deleted and recreated."""
    pair = Pair(MemStore())
    rng = random.Random(3)
    for i in range(200):
        key = b"k%d" % rng.randint(0, 9)
        pair.apply([[Group([Delete(key) if rng.random() < 0.4 else Put(key, b"%d" % i)])]])
    reading = 60
    reader = RangeReader(pair.store)
    wanted = read(reader, Range(b"k", b"l", revision=reading))
    assert wanted[0] == Code.OK and len(wanted[1]) > 50
    compacted = pair.machine.revision
    compact(pair, compacted)
    for i in range(100):
        key = b"k%d" % rng.randint(0, 9)
        pair.apply([[Group([Delete(key) if rng.random() < 0.4 else Put(key, b"%d" % i)])]])
        pair.machine.free_some(5, reading)
        with pair.store.begin_read() as txn:
            code, body = execute_at(txn, reading)
        assert code == Code.OK
        assert body == strip_header(wanted[1])
    while pair.machine.free_some(100, reading):
        pass
    assert pair.machine.freed_revision == reading
    pair.free_all()
    assert pair.machine.freed_revision == compacted
    check_state(pair.store, pair.model.mvcc, freed=True)
    reader.close()


def strip_header(body: bytes) -> bytes:
    assert body[0] == 0x0A
    return body[2 + body[1] :]


def execute_at(txn: object, revision: int) -> tuple[int, bytes]:
    """Executes a Range as a gateway does when the read started before the compaction."""
    from tests.ext import range_probe

    request = Range(b"k", b"l", revision=revision).encode()
    code, body = range_probe.execute(txn, request, 1 << 40, 0, revision)  # type: ignore[arg-type]
    return code, body


def test_gc_does_not_change_the_hash_or_responses() -> None:
    pair = Pair(MemStore())
    put_many(pair, *(Put(b"k%d" % (i % 7), b"%d" % i) for i in range(300)))
    compact(pair, 250)
    state = pair.machine.state_hash
    pair.free_all(3)
    assert pair.machine.state_hash == state
    # Pair.apply compares the responses with those of the model, which never frees.
    pair.apply([[Group([Range(b"k", b"l", revision=r) for r in range(249, 302)])]])


def test_gc_reaches_chunked_values_and_long_keys() -> None:
    pair = Pair(MemStore())
    for i in range(6):
        put_many(pair, *(Put(key, bytes([i]) * 200_000) for key in KEYS[-6:]))
    pair.apply([[Group([Delete(KEYS[-1]), Delete(KEYS[-3])])]])
    compact(pair, pair.machine.revision)
    pair.free_all(2)
    check_state(pair.store, pair.model.mvcc, freed=True)
    with pair.store.begin_read() as txn:
        assert txn.get(0, b"compact") == struct.pack("<QQQQ", 39, 39, 1 << 63, 39)


def test_a_fresh_store_has_nothing_to_free() -> None:
    pair = Pair(MemStore())
    assert not pair.machine.free_some(10)
    compact(pair, 0)
    assert not pair.machine.free_some(10)
    compact(pair, 1)
    pair.free_all()
    assert not pair.machine.free_some(10)
