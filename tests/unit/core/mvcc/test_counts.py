"""The stored counts are exact, so a Range does not visit keys that it does not return."""

import random
import struct
from collections.abc import Iterator
from dataclasses import replace
from itertools import product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode._core.mvcc import counts
from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared.work import work_done
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code
from kvnode.base.errors import CorruptionError
from kvnode.base.trees import TREE_BLOCKS, TREE_KEYS
from kvnode.proto import rpc_pb2
from kvnode.storage import scrub
from tests.ext import key_index_probe, range_probe
from tests.ext.memory_store import MemStore
from tests.oracle import counts as oracle
from tests.oracle.ranges import MOD, Request, execute
from tests.oracle.requests import Compact, Delete, Put, PutBatch, Range, Txn
from tests.support.in_memory.mvcc_writer import Writer
from tests.support.in_memory.state_machine import run
from tests.unit.core.mvcc.ranges import LONG, answer_of, body_of, in_steps, in_txn

NAMES = [
    b"\0",
    b"\0\0",
    b"\xff",
    LONG[:509],
    LONG[:510],
    LONG,
    LONG + b"1",
    LONG + b"2",
    LONG[:509] + b"q1",
    *(b"k%d" % i for i in range(120)),
]


def stored(w: Writer) -> oracle.Counts:
    w.counting.flush(w.txn)
    return oracle.decode(w.txn.items(TREE_BLOCKS))


def check(w: Writer) -> None:
    history = {
        key: [((v.main, v.sub), v.value is not None) for v in versions]
        for key, versions in w.history.keys.items()
    }
    indexed = set(history) - w.history.freed
    oracle.check(stored(w), history, indexed)
    assert counts.total(w.txn) == (sum(history[key][-1][1] for key in indexed), len(indexed))


def churn(w: Writer, rng: random.Random) -> None:
    """Creates or deletes scattered keys or a run of them, or compacts."""
    names, first = sorted(NAMES), rng.randrange(len(NAMES))
    keys = rng.choice([rng.sample(names, rng.randint(1, 6)), names[first : first + 60]])
    values = rng.choice([[b"v"], [None], [b"v", None]])
    w.write(*((key, rng.choice(values)) for key in keys))
    if rng.random() < 0.1:
        old = w.history.compacted
        w.compact(rng.randint(old, w.history.revision))
        w.free(old, w.history.compacted)
    if rng.random() < 0.5:
        w.commit(freed=w.history.compacted)


def churn_and_count(seed: int, block_max: int) -> None:
    rng, store = random.Random(seed), MemStore()
    w, reader = Writer(store, block_max), RangeReader(store)
    for _ in range(25):
        churn(w, rng)
        r = Request(
            rng.choice([b"\0", rng.choice(NAMES)]),
            rng.choice([b"\0", rng.choice(NAMES)]),
            limit=rng.choice([0, 1, 3]),
            count_only=rng.random() < 0.3,
            revision=rng.randint(w.history.compacted, w.history.revision),
            sort_target=rng.choice([0, 0, MOD]),
            min_mod_revision=rng.choice([0, 0, 5]),
        )
        assert in_txn(w, r) == execute(w.history, r), r
    check(w)
    w.commit(freed=w.history.compacted)
    reader.refresh()
    r = replace(r, limit=2)
    want = execute(w.history, r)
    assert in_steps(w, reader, r, rng.randint(1, 12)) == want
    assert findings(store) == []
    reader.close()
    w.close()


@pytest.mark.full
@pytest.mark.parametrize("examples", [20, pytest.param(300, marks=pytest.mark.slow)])
def test_counts_match_the_reference_at_every_revision(examples: int) -> None:
    test = given(st.integers(0, 1 << 32), st.sampled_from([2, 3, 8, 16]))(churn_and_count)
    settings(max_examples=examples)(test)()


def test_a_long_key_between_two_runs_of_empty_blocks_is_found() -> None:
    for between, live in product(range(8, 17), ([b"b"], [b"b", b"bb"])):
        w = Writer(MemStore())
        doomed = [
            b"%c%02d" % (run, n)
            for run, count in zip(b"ace", (60, between, 60), strict=True)
            for n in range(count)
        ]
        w.write(*((key, b"") for key in (*doomed, *live, b"d" * 600)))
        w.write(*((key, None) for key in doomed))
        r = Request(b"\0", b"\0")
        assert in_txn(w, r) == execute(w.history, r)
        w.close()


def test_the_documented_example() -> None:
    w = Writer(MemStore())
    w.write((b"a", b"1"))
    w.counting.flush(w.txn)
    name = bytes.fromhex("03 0000000000000002 00000000")
    body = bytes.fromhex("0200000000000000 00000000 0100 01 01 61")
    assert w.txn.get(TREE_BLOCKS, name) == oracle.sealed(name, body)
    w.close()


def key(number: int) -> bytes:
    return b"k%05d" % number


@pytest.fixture
def filled() -> Iterator[Writer]:
    """4,000 keys in blocks of at most 64, written in random order."""
    w = Writer(MemStore(), 32)
    numbers = random.Random(1).sample(range(0, 8000, 2), 4000)
    for first in range(0, 4000, 50):
        w.write(*((key(number), b"v") for number in numbers[first : first + 50]))
        w.commit()
    yield w
    w.close()


def work_of(w: Writer, r: Request) -> int:
    """Checks the response, and returns the work that it took."""
    w.commit(freed=w.history.compacted)
    reader = RangeReader(w.store)
    reader.refresh()
    before = work_done()
    long = range_probe.SteppedRange(reader, body_of(r))
    while not long.step(50, 0):
        pass
    reader.close()
    assert answer_of(long.code, long.take()) == execute(w.history, r)
    return work_done() - before


@pytest.mark.parametrize(
    "options",
    [
        {"count_only": True},
        {"limit": 5},
        {"limit": 5, "min_mod_revision": 3},
        {"limit": 5, "sort_target": MOD},
    ],
    ids=str,
)
def test_a_range_does_not_visit_the_keys_that_it_only_counts(filled: Writer, options: dict) -> None:
    old = filled.history.revision
    for number in range(0, 8000, 40):
        filled.write((key(number), None), (key(number + 1), b"new"), (key(number + 2), b"changed"))
    for revision in (0, old):
        assert work_of(filled, Request(key(99), key(7001), revision=revision, **options)) < 500


def test_a_small_range_at_an_old_revision_does_not_read_all_later_changes(filled: Writer) -> None:
    old = filled.history.revision
    filled.write(*((b"other%d" % number, b"v") for number in range(8000)))
    assert work_of(filled, Request(key(0), key(400), revision=old, count_only=True)) < 500


@pytest.mark.full
def test_counts_are_exact_after_a_fold_in_the_middle_of_a_revision(filled: Writer) -> None:
    """The 800 changes fill two chunks, which cause a fold. The rest is too small for another."""
    last = filled.write(*((key(number), b"new") for number in range(1001, 2601, 2)))
    main, sub = stored(filled).folded
    assert main == last and sub < 799
    for revision in (last - 1, last):
        work_of(filled, Request(b"k", b"l", revision=revision, count_only=True))


def test_a_range_skips_deleted_keys(filled: Writer) -> None:
    filled.write(*((key(number), None) for number in range(0, 7990, 2)))
    filled.commit()
    filled.write((key(8000), b"v"))
    assert work_of(filled, Request(b"k", b"l")) < 500
    filled.write((key(4001), b"unfolded"))
    work_of(filled, Request(b"k", b"l"))


def test_updates_change_nothing(filled: Writer) -> None:
    before = stored(filled)
    filled.write(*((key(number), b"changed") for number in range(0, 8000, 2)))
    assert stored(filled) == before


def test_gc_merges_blocks_and_drops_changes(filled: Writer) -> None:
    assert all(4 < block.entries <= 64 for block in stored(filled).blocks)
    filled.write(*((key(number), None) for number in range(20, 8000, 2)))
    filled.compact(filled.write((key(0), b"changed")))
    filled.free(0, filled.history.compacted)
    check(filled)
    assert len(stored(filled).blocks) <= 2 and stored(filled).changes == []


@pytest.mark.full
def test_larger_blocks_are_split_over_several_folds() -> None:
    """Version 0.5 wrote larger blocks, even in a small index. One fold must not read them all."""

    def large_blocks() -> list[oracle.Block]:
        return [block for block in stored(w).blocks if block.entries > 80]

    w = Writer(MemStore(), 170)
    w.write(*((key(number), b"v") for number in range(12_000)))
    w.counting.trim(w.txn, [], 0)
    before = large_blocks()
    assert len(before) > 2 * 64
    w.counting = key_index_probe.CounterProbe(w.txn, 80)
    w.write(*((block.lower + b"+", b"v") for block in before[:-1]))
    assert len(large_blocks()) == len(before) - 64
    check(w)

    # A block that grows can't wait, even if the blocks before it take all of the fold's splits.
    postponed = large_blocks()[:-1]
    w.write(
        *((block.lower + b"-", b"v") for block in postponed),
        *((b"last%d" % number, b"v") for number in range(4 * 80)),
    )
    w.counting.trim(w.txn, [], 0)
    assert len(large_blocks()) == len(postponed) - 64
    assert stored(w).blocks[-1].entries <= 80
    check(w)
    w.close()


def load_randomly(w: Writer, numbers: range) -> None:
    shuffled = random.Random(1).sample(numbers, len(numbers))
    for first in range(0, len(shuffled), 50):
        w.write(*((key(number), b"v") for number in shuffled[first : first + 50]))
        w.commit()


def largest_block(w: Writer) -> int:
    return max(block.entries for block in stored(w).blocks)


@pytest.mark.full
@pytest.mark.parametrize(("keys", "limit"), [(128, 8), (512, 16), (2048, 32), (8000, 32)])
def test_blocks_grow_with_the_index_up_to_four_times_their_size(keys: int, limit: int) -> None:
    w = Writer(MemStore(), 8)
    load_randomly(w, range(keys))
    assert limit // 2 < largest_block(w) <= limit
    check(w)
    w.close()


@pytest.mark.full
def test_the_largest_blocks_are_split_over_several_folds_if_they_fill_up_together() -> None:
    """A restore leaves equal blocks, and a new key for each tenant makes them grow equally."""
    w = Writer(MemStore(), 16)
    w.write(*((key(number), b"v") for number in range(8000)))
    w.counting.trim(w.txn, [], 0)
    growing = stored(w).blocks[-151:-1]
    splits = []
    for number in range(40):
        before = len(stored(w).blocks)
        w.write(*((block.lower + b"+%d" % number, b"v") for block in growing))
        w.counting.trim(w.txn, [], 0)
        splits.append(len(stored(w).blocks) - before)
        assert largest_block(w) <= 4 * 16
    assert sum(splits) == len(growing) and max(splits) == 64
    check(w)
    w.close()


@pytest.mark.full
def test_a_growing_index_merges_no_blocks() -> None:
    w = Writer(MemStore(), 8)
    load_randomly(w, range(100))
    bounds = {block.lower for block in stored(w).blocks}
    load_randomly(w, range(100, 1000))
    w.write(*((bound + b"+", b"v") for bound in bounds))
    w.counting.trim(w.txn, [], 0)
    assert bounds <= {block.lower for block in stored(w).blocks}
    w.close()


@pytest.mark.full
def test_large_blocks_are_split_again_after_the_index_has_shrunk() -> None:
    w = Writer(MemStore(), 8)
    load_randomly(w, range(2000))
    w.write(*((key(number), None) for number in range(100, 2000)))
    w.compact(w.write((key(0), b"changed")))
    w.free(0, w.history.compacted)
    assert largest_block(w) > 16
    check(w)
    work_of(w, Request(b"k", b"l", limit=5))

    w.write(*((block.lower + b"+", b"v") for block in stored(w).blocks))
    w.counting.trim(w.txn, [], w.history.compacted)
    assert largest_block(w) <= 8
    check(w)
    w.close()


@pytest.mark.parametrize(("keys", "folds"), [(500, True), (1100, False)])
def test_only_a_small_index_is_folded_after_few_changes(keys: int, folds: bool) -> None:
    w = Writer(MemStore(), 8)
    w.write(*((key(number), b"v") for number in range(keys)))
    w.counting.trim(w.txn, [], 0)
    last = w.write(*((b"new%d" % number, b"v") for number in range(40)))
    assert (stored(w).folded[0] == last) == folds
    last = w.write(*((b"newer%d" % number, b"v") for number in range(80)))
    assert stored(w).folded[0] == last
    w.close()


def test_a_write_txn_counts_its_own_writes_without_visiting_the_keys() -> None:
    store = MemStore()
    machine = Machine(store, 1, 1, block_max=32)
    run(machine, PutBatch(tuple(Put(key(number)) for number in range(0, 2000, 2))))
    with store.begin_write() as txn:
        txn.put(TREE_KEYS, key(1000), b"")
        txn.commit()
    count = Range(b"k", b"l", count_only=True)
    _, body = run(machine, Txn((), (Put(key(501)), Delete(key(600), key(606)), count)))
    assert rpc_pb2.TxnResponse.FromString(body).responses[2].response_range.count == 998
    with pytest.raises(CorruptionError, match="corrupt, found while applying entry 3"):
        run(machine, Txn((), (Put(key(503)), Range(b"k", b"l"))))


def test_counts_stay_small_when_keys_come_and_go() -> None:
    store = MemStore()
    machine = Machine(store, 1, 1, block_max=16)
    for first in range(0, 5000, 100):
        run(machine, PutBatch(tuple(Put(key(first + i)) for i in range(100))))
        run(machine, Delete(b"k", key(first)))
        assert run(machine, Compact(machine.revision))[0] == Code.OK
        while machine.free_some(30):
            pass
    with store.begin_read() as txn:
        assert counts.total(txn) == (100, 200)
        assert txn.entries(TREE_BLOCKS) < 35


def findings(store: MemStore) -> list[scrub.Finding]:
    return [finding for found, _ in scrub.scan(store, scrub.ScanTotals()) for finding in found]


@pytest.mark.parametrize(
    ("how", "text"),
    [
        ("live", "counts differ"),
        ("entries", "counts differ"),
        ("no block", "no block starts"),
        ("no first block", "in no block"),
        ("block bit", "corrupt"),
        ("head bit", "corrupt"),
        ("chunk bit", "corrupt"),
        ("change", "differs from its record"),
    ],
)
def test_the_scrubber_finds_wrong_counts(filled: Writer, how: str, text: str) -> None:
    assert findings(filled.store) == []
    txn, items = filled.txn, dict(filled.txn.items(TREE_BLOCKS))
    first, block = min(items), sorted(items)[50]
    chunk = next(name for name in items if name[0] == 3)
    if how.startswith("no"):
        txn.delete(TREE_BLOCKS, first if how == "no first block" else block)
    elif how.endswith("bit"):
        name = {"block bit": block, "head bit": b"\x02", "chunk bit": chunk}[how]
        txn.put(TREE_BLOCKS, name, items[name][:-1] + bytes([items[name][-1] ^ 1]))
    else:
        name, at = {"live": (block, 0), "entries": (block, 8), "change": (chunk, 17)}[how]
        body = bytearray(items[name][4:])
        struct.pack_into("B", body, at, body[at] ^ 1)
        txn.put(TREE_BLOCKS, name, oracle.sealed(name, bytes(body)))
    filled.commit()
    found = findings(filled.store)
    assert found and all(f.tree == "blocks" and text in f.text for f in found), found
