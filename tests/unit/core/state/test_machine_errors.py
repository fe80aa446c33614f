"""Tests how the state machine handles corruption, store failures and malformed input."""

import random
from pathlib import Path

import pytest

from kvnode._core.state.machine import Machine
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.errors import CorruptionError, DiskError, NewerFormatError
from kvnode.base.trees import TREE_KEYS, TREE_META, TREE_REVS, TREE_SESSIONS
from kvnode.base.versions import FORMAT
from tests.ext.memory_store import MemStore
from tests.fuzz.fuzz_machine import fuzz, seeds
from tests.oracle.requests import Compare, Delete, Group, Put, PutBatch, SessionOpen, Txn
from tests.support.checkers.fsck import check_state
from tests.support.in_memory.state_machine import Pair, contents, encode_entry


def mutate(rng: random.Random, data: bytes) -> bytes:
    out = bytearray(data)
    for _ in range(rng.randint(1, 4)):
        at = rng.randrange(len(out)) if out else 0
        kind = rng.random()
        if kind < 0.5 and out:
            out[at] = rng.choice([0, 1, 0x7F, 0x80, 0xFF, rng.randrange(256)])
        elif kind < 0.7:
            del out[at:]
        elif kind < 0.85:
            out[at:at] = rng.randbytes(rng.randint(1, 9))
        else:
            out[at:at] = out[at : at + rng.randint(1, 30)]
    return bytes(out)


@pytest.mark.full
def test_malformed_input_is_rejected_deterministically() -> None:
    rng = random.Random(1)
    good = seeds()
    for data in good:
        fuzz(data)
    for _ in range(3000):
        fuzz(mutate(rng, rng.choice(good)))
    for _ in range(500):
        fuzz(rng.randbytes(rng.randint(1, 200)))


@pytest.mark.slow
def test_malformed_input_long_run() -> None:
    rng = random.Random(2)
    good = seeds()
    for _ in range(100_000):
        fuzz(mutate(rng, rng.choice(good)))


def test_entry_in_a_newer_format_stops_the_machine_without_changing_state() -> None:
    entry = bytearray(encode_entry(1, 1, [Group([Put(b"k")])]))
    entry[24] = FORMAT + 1
    store = MemStore()
    machine = Machine(store, 1, 1)
    text = f"Raft log entry 1 has format {FORMAT + 1}, this kvnode reads formats up to {FORMAT}"
    with pytest.raises(NewerFormatError, match=text):
        machine.apply(bytes(entry))
    machine = Machine(store, 1, 1, format=FORMAT + 1)
    assert machine.applied_index == 0
    machine.apply(bytes(entry))
    assert machine.revision == 2


def corrupted(pair: Pair, tree: int, key: bytes, value: bytes) -> Machine:
    with pair.store.begin_write() as txn:
        txn.put(tree, key, value)
        txn.commit()
    return pair.open()


def value_of(pair: Pair, tree: int, key: bytes) -> bytes:
    with pair.store.begin_read() as txn:
        value = txn.get(tree, key)
    assert value is not None
    return value


@pytest.mark.parametrize(
    "request_",
    [
        Put(b"a", prev_kv=True),
        Put(b"a", ignore_value=True),
        Delete(b"a", prev_kv=True),
        Delete(b"a", b"b", prev_kv=True),
        Txn((Compare(b"a", 3, 0, value=b"1"),)),
    ],
)
def test_corrupt_record_stops_the_machine(request_: Put) -> None:
    pair = Pair(MemStore())
    pair.apply([[Group([Put(b"a", b"1")])]])
    with pair.store.begin_read() as txn:
        ((key, value),) = list(txn.items(TREE_REVS))
    machine = corrupted(pair, TREE_REVS, key, value[:-1] + b"2")
    before = contents(pair.store)
    entry = encode_entry(2, 1, [Group([Put(b"z"), request_, Put(b"y")])])
    with pytest.raises(CorruptionError, match="entry 2"):
        machine.apply(entry)
    # Nothing was partially applied, and the machine rejects further work.
    assert contents(pair.store) == before
    with pytest.raises(DiskError, match="stopped"):
        machine.apply(entry)
    with pytest.raises(DiskError, match="stopped"):
        machine.free_some(1)


@pytest.mark.parametrize("name", [b"applied", b"rev", b"hash", b"compact", b"alarms", b"cluster"])
def test_corrupt_metadata_prevents_opening(name: bytes) -> None:
    pair = Pair(MemStore())
    pair.apply([[Group([Put(b"a", b"1")])]])
    with pytest.raises(CorruptionError, match="corrupt, found while opening the state"):
        corrupted(pair, TREE_META, name, b"123")


def test_corrupt_session_prevents_opening() -> None:
    pair = Pair(MemStore())
    pair.apply([[Group([SessionOpen(7)], client=True)]])
    pair.apply([[Group([Put(b"a")], 7, 1, client=True)]])
    key = (7).to_bytes(8, "big")
    value = value_of(pair, TREE_SESSIONS, key)
    for bad in (value[:-1], value + b"\0", b"\2" + value[1:], value[:32] + b"\2" + value[33:], b""):
        with pytest.raises(CorruptionError, match="corrupt, found while opening the state"):
            corrupted(pair, TREE_SESSIONS, key, bad)
    corrupted(pair, TREE_SESSIONS, key, value)


def test_corrupt_index_entry_stops_the_machine() -> None:
    pair = Pair(MemStore())
    pair.apply([[Group([Put(b"a", b"1")])]])
    machine = corrupted(pair, TREE_KEYS, b"a", b"short")
    with pytest.raises(CorruptionError, match="corrupt, found while applying entry 2"):
        machine.apply(encode_entry(2, 1, [Group([Put(b"a")])]))


def test_full_map_keeps_the_last_commit_and_recovers_after_growing(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, 1 << 20)
    pair = Pair(store)
    batch = PutBatch(tuple(Put(b"%d" % i, b"v" * 1000) for i in range(50)))
    with pytest.raises(DiskError):
        for _ in range(100):
            pair.apply([[Group([batch])]])
    # The model is one entry ahead. The machine retries that entry after the database has grown.
    assert store.map_full
    index = pair.open().applied_index
    assert index == pair.model.applied - 1
    before_growth = contents(store)
    store.grow(64 << 20)
    assert contents(store) == before_growth
    pair.machine.apply(encode_entry(*pair.entries[-1]))
    pair.compare_heads()
    check_state(store, pair.model.mvcc)
