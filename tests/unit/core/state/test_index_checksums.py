"""The checksums of the key index: they catch flipped bits, and old entries get theirs in steps."""

import random
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from kvnode._core.state.machine import Machine
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store import Store
from kvnode.base.errors import CorruptionError
from kvnode.base.trees import TREE_KEYS, TREE_META, TREE_TAILS
from tests.ext.memory_store import MemStore
from tests.oracle import key_index
from tests.oracle.requests import Group, Put, Range, decode_results
from tests.support.checkers.fsck import check_state
from tests.support.in_memory.state_machine import LogMaker, Pair, encode_entry, run

KEYS = [b"lock/%03d/holder" % number for number in range(300)]
PAGE_FLAGS_AT, BRANCH_PAGE = 10, 1  # in LMDB's header of a page


def unchecked(store: Store) -> list[bytes]:
    with store.begin_read() as txn:
        stored = [*txn.items(TREE_KEYS), *txn.items(TREE_TAILS)]
    return [name for name, value in stored if not value.startswith(key_index.CHECKED)]


@contextmanager
def machine_in(folder: Path) -> Iterator[tuple[Machine, LmdbStore]]:
    with closing(LmdbStore(folder, 1 << 26)) as store:
        yield Machine(store, 1, 1), store


def fill(machine: Machine, format: int) -> None:
    puts = [Put(key, b"held") for key in KEYS]
    machine.apply(encode_entry(1, 1, [Group(puts)], format))


def read(machine: Machine, key: bytes) -> list[bytes]:
    """Returns the responses for the key itself, and for its prefix, as a lock's client asks."""
    requests = [Range(key), Range(key[:-6], key[:-7] + b"0", keys_only=True)]
    entry = encode_entry(machine.applied_index + 1, 1, [Group(requests)], 4)
    ((_, data),) = machine.apply(entry)
    return [body for _, _, body in decode_results(data)[0].results]


@pytest.mark.parametrize("format", [3, 4])
def test_no_flipped_bit_in_an_entry_gives_a_wrong_answer(tmp_path: Path, format: int) -> None:
    """The entries of format 3 get their checksums afterwards."""
    with machine_in(tmp_path) as (machine, store):
        fill(machine, format)
        while machine.add_checksums(1000):
            pass
        expected = {key: read(machine, key) for key in (KEYS[0], KEYS[150], KEYS[-1])}
        with store.begin_read() as txn:
            entries = {key: key + txn.get(TREE_KEYS, key) for key in expected}
    path = tmp_path / "data.mdb"
    intact = path.read_bytes()
    for key, entry in entries.items():
        starts = [found.start() for found in re.finditer(re.escape(entry), intact)]
        for at in range(len(entry) + 4):
            flipped = bytearray(intact)
            for start in starts:  # free pages have copies
                flipped[start + at] ^= 1 << at % 8
            path.write_bytes(flipped)
            with machine_in(tmp_path) as (machine, store), pytest.raises(CorruptionError):
                read(machine, key)
            path.write_bytes(intact)
        with machine_in(tmp_path) as (machine, store):
            assert read(machine, key) == expected[key]


def test_a_flipped_bit_in_a_branch_page_hides_no_key(tmp_path: Path) -> None:
    with machine_in(tmp_path) as (machine, store):
        fill(machine, format=4)
        machine.add_checksums(1000)
    path = tmp_path / "data.mdb"
    intact = path.read_bytes()
    tens_digits = [
        found.end()
        for found in re.finditer(rb"lock/\d(?=\d\d/holder)", intact)
        if intact[found.start() // 4096 * 4096 + PAGE_FLAGS_AT] == BRANCH_PAGE
    ]
    refused = 0
    for bit in range(4):
        flipped = bytearray(intact)
        for at in tens_digits:
            flipped[at] ^= 1 << bit
        path.write_bytes(flipped)
        with closing(LmdbStore(tmp_path, 1 << 26)) as store:
            for key in KEYS:
                refused += 1
                with suppress(CorruptionError), store.begin_read() as txn:
                    assert txn.get(TREE_KEYS, key) is not None
                    refused -= 1
    assert refused


def test_an_entry_without_a_checksum_is_corrupt_only_after_the_last_step(tmp_path: Path) -> None:
    with machine_in(tmp_path) as (machine, store):
        fill(machine, format=3)
        assert machine.add_checksums(len(KEYS) - 1)
        assert unchecked(store) == KEYS[-1:]
        with store.begin_read() as txn:
            plain = txn.get(TREE_KEYS, KEYS[-1])
        assert not machine.add_checksums(1)
        with store.begin_write() as txn:
            txn.put(TREE_KEYS, KEYS[-1], plain)
            txn.commit()
        with pytest.raises(CorruptionError, match="has no CRC"):
            read(machine, KEYS[-1])


def test_an_entry_in_an_older_format_keeps_the_checksums_after_a_restart() -> None:
    store = MemStore()
    Machine(store, 1, 1).add_checksums(1)
    run(Machine(store, 1, 1), Put(b"late"), format=3)
    assert unchecked(store) == []


@pytest.mark.parametrize(
    "change",
    [{"main": 3}, {"sub": 1}, {"version": 2}, {"lease": 7}, {"deleted": 1}, {"size_code": 9}, {}],
)
def test_a_corrupt_entry_gets_no_checksum(change: dict[str, int]) -> None:
    """Without a change of a field, the entry is given another key."""
    machine = Machine(store := MemStore(), 1, 1)
    run(machine, Put(b"a", bytes(5000)), format=3)
    run(machine, Put(b"b", bytes(5000)), format=3)
    with store.begin_write() as txn:
        entry = key_index.decode(txn.get(TREE_KEYS, b"a"))._replace(**change)
        txn.delete(TREE_KEYS, b"a")
        txn.put(TREE_KEYS, b"a" if change else b"`", key_index.encode(entry))
        txn.commit()
    with pytest.raises(CorruptionError):
        machine.add_checksums(10)
    assert len(unchecked(store)) == 2


@pytest.mark.quick_cases(4)
@pytest.mark.parametrize("seed", range(40))
def test_the_steps_change_no_response_hash_or_budget(tmp_path: Path, seed: int) -> None:
    """Requests, garbage collection and restarts come between the steps. Some keys are long."""
    rng, maker = random.Random(seed), LogMaker(seed)

    def apply(entries: int) -> None:
        for _ in range(entries):
            pair.apply([[maker.group()]])
            maker.revision, maker.compacted = pair.machine.revision, pair.machine.compact_revision

    with closing(LmdbStore(tmp_path, 1 << 28)) as store:
        pair = Pair(store, format=3)
        apply(150)
        assert unchecked(store)
        pair.format = pair.model.mvcc.format = 4
        while pair.machine.add_checksums(rng.randint(1, 2)):
            apply(rng.randint(0, 8))
            pair.machine.free_some(5)
            if rng.random() < 0.3:
                pair.open()
        apply(20)
        assert unchecked(store) == []
        with store.begin_read() as txn:
            assert txn.get(TREE_META, b"unchecked") == b""
        check_state(store, pair.model.mvcc)
