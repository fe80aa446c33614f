"""Checks HashKV against its reference, with compaction and garbage collection between steps."""

import struct

import pytest

from kvnode._core.mvcc.hashkv import HistoryHash
from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.state.machine import Machine
from kvnode._core.storage.store import Store
from kvnode.base.codes import Code
from kvnode.base.trees import TREE_LEASES, TREE_META, TREE_REVS
from kvnode.proto import kv_pb2
from tests.ext.key_index_probe import read
from tests.ext.memory_store import MemStore
from tests.oracle.hashkv import Written, crc32c, hash_kv, living
from tests.oracle.requests import Compact, Delete, Group, Put
from tests.support.in_memory.state_machine import LogMaker, Pair, encode_entry

CHUNK = 65_536
TOMBSTONE = 1


def written(store: Store, after: tuple[int, int]) -> list[Written]:
    """Returns the records that follow the (main, sub) revision `after`."""
    out: list[Written] = []
    with store.begin_read() as txn:
        for place, _ in txn.items(TREE_REVS, struct.pack(">QII", *after, 0)):
            main, sub, chunk = struct.unpack(">QII", place)
            if (main, sub) <= after or chunk:
                continue
            found = read(txn, main, sub)
            assert found is not None
            flags, message = found[0], found[4]
            key = kv_pb2.KeyValue.FromString(message).key
            out.append(Written(main, sub, key, bool(flags & TOMBSTONE), message))
    return out


class History:
    """Every record that a state machine has written, including those that were freed since."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.records: list[Written] = []

    def read(self) -> None:
        last = self.records[-1] if self.records else None
        self.records += written(self.store, (last.main, last.sub) if last else (0, 0))


def run(
    store: Store, revision: int = 0, *, work: int = 1 << 40, whole: bool = False
) -> HistoryHash:
    reader = RangeReader(store)
    reader.refresh()
    hashing = HistoryHash(reader, revision, whole)
    while not hashing.done:
        reader.refresh()
        hashing.step(work)
    return hashing


def apply(machine: Machine, *requests) -> None:
    for request in requests:
        entry = encode_entry(machine.applied_index + 1, 1, [Group([request])])
        machine.apply(entry)


def new() -> tuple[MemStore, Machine]:
    store = MemStore()
    return store, Machine(store, 1, 1)


def test_the_hash_of_an_empty_store_matches_etcd():
    store, _ = new()
    hashing = run(store)
    assert (hashing.code, hashing.crc) == (Code.OK, 1084519789)
    assert (hashing.revision, hashing.compact_revision, hashing.current_revision) == (1, -1, 1)
    assert run(store, -5).crc == 1084519789


def test_the_worked_example():
    store, machine = new()
    apply(machine, Put(b"a", b"1"))
    data = b"key" + bytes.fromhex("0000000000000002 5f 0000000000000000 0a0161100218022001 2a0131")
    assert run(store).crc == crc32c(data)


def test_errors_match_etcd():
    store, machine = new()
    apply(machine, Put(b"a"), Put(b"a"), Put(b"a"), Compact(3))
    assert run(store, 2).code == Code.COMPACTED
    assert run(store, 3).code == Code.OK
    assert run(store, 5).code == Code.FUTURE_REV
    assert run(store).compact_revision == 3


@pytest.mark.full
@pytest.mark.parametrize(
    "seed", [0, *[pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2)]]
)
def test_random_histories(seed):
    maker = LogMaker(seed)
    pair = Pair(MemStore())
    history = History(pair.store)
    pair.apply([maker.opening()])
    compared = 0
    for turn in range(150):
        pair.apply([maker.entry()])
        maker.saw(pair.machine)
        history.read()
        if turn % 3:
            continue
        compacted = pair.machine.compact_revision
        work = maker.random.choice([1, 20, 1 << 40])
        revisions = {0, max(compacted, 1), pair.machine.revision, maker.random.randint(
            max(compacted, 1), pair.machine.revision)}  # fmt: skip
        for revision in sorted(revisions):
            hashing = run(pair.store, revision, work=work)
            at = revision or pair.machine.revision
            assert (hashing.code, hashing.revision) == (Code.OK, at)
            assert hashing.crc == hash_kv(history.records, at, hashing.compact_revision)
            compared += 1
        if maker.random.random() < 0.5:
            pair.machine.free_some(maker.random.choice([3, 1000]))
    assert compared > 100


def test_no_key_exists_at_the_revision():
    """In this case etcd hashes every record that the last compaction kept."""
    store, machine = new()
    apply(machine, Put(b"a"), Put(b"b"), Put(b"a"), Compact(4), Delete(b"\0", b"\0"))
    history = History(store)
    history.read()
    assert not living(history.records, machine.revision)
    assert run(store).crc == hash_kv(history.records, machine.revision, 4)
    assert run(store).crc != crc32c(b"key")
    apply(machine, Put(b"c"))
    history.read()
    assert run(store, work=1).crc == hash_kv(history.records, machine.revision, 4)


def test_compaction_between_steps_changes_nothing_as_long_as_gc_waits():
    store, machine = new()
    apply(machine, *[Put(b"k%d" % (i % 7), b"v%d" % i) for i in range(60)], Compact(20))
    expected = run(store).crc
    reader = RangeReader(store)
    reader.refresh()
    hashing = HistoryHash(reader)
    assert hashing.lowest == 20
    hashing.step(30)
    apply(machine, Compact(61), Put(b"k1"))
    while machine.free_some(10, hashing.lowest):
        pass
    while not hashing.done:
        reader.refresh()
        hashing.step(30)
    assert (hashing.code, hashing.crc, hashing.current_revision) == (Code.OK, expected, 61)


def test_gc_that_does_not_wait_aborts_the_hash():
    store, machine = new()
    apply(machine, *[Put(b"k%d" % (i % 7)) for i in range(60)])
    reader = RangeReader(store)
    reader.refresh()
    hashing = HistoryHash(reader)
    assert hashing.lowest == 1
    hashing.step(30)
    assert not hashing.done
    apply(machine, Compact(61))
    while machine.free_some(1000):
        pass
    reader.refresh()
    assert hashing.step(1 << 40)
    assert hashing.code == Code.COMPACTED


def test_the_full_hash_depends_on_every_tree_but_not_on_gc():
    store, machine = new()
    apply(machine, *[Put(b"k%d" % (i % 3)) for i in range(20)], Compact(15))
    before = run(store, whole=True)
    assert before.code == Code.OK
    assert before.crc != run(store).crc
    while machine.free_some(1000):
        pass
    assert run(store, whole=True, work=1).crc == before.crc
    with store.begin_write() as txn:
        txn.put(TREE_LEASES, b"\0" * 8, b"x")
        txn.commit()
    assert run(store, whole=True).crc != before.crc


def test_a_flipped_bit_is_reported_as_corruption():
    store, machine = new()
    apply(machine, Put(b"a", b"1"))
    with store.begin_write() as txn:
        (place, value), *_ = txn.items(TREE_REVS)
        txn.put(TREE_REVS, place, value[:-1] + b"2")
        txn.commit()
    assert run(store).code == Code.CORRUPT
    with store.begin_read() as txn:
        assert txn.get(TREE_META, b"rev")


@pytest.mark.parametrize("size", [CHUNK - 40, CHUNK, 3 * CHUNK])
def test_chunked_records(size):
    store, machine = new()
    apply(machine, Put(b"a", b"x" * size), Put(b"b"))
    history = History(store)
    history.read()
    assert len(history.records) == 2
    assert run(store).crc == hash_kv(history.records, 3, -1)
