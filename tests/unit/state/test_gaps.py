"""The applier jumps over keys that are compacted but not freed, and that changes no result."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from kvnode._core.shared.work import work_done
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.storage.store import open_for_write
from tests.ext.memory_store import MemStore
from tests.oracle.requests import (
    Compact,
    Compare,
    Delete,
    Group,
    Guard,
    Publish,
    Put,
    PutBatch,
    Range,
    Request,
    Txn,
)
from tests.support.in_memory.state_machine import LONG, Pair, run

KEYS = 5000


def key(n: int) -> bytes:
    return b"a/%04d" % n


@pytest.mark.parametrize("is_freed", [False, True], ids=["unfreed", "unflushed"])
def test_only_the_first_scan_passes_them(tmp_path: Path, is_freed: bool) -> None:
    with closing(open_for_write(tmp_path)) as database:
        machine = Machine(database.store, 1, 1)
        run(machine, PutBatch(tuple(Put(key(n)) for n in range(KEYS))))
        run(machine, Delete(b"a/", b"a0"))
        run(machine, Put(key(KEYS // 2)))
        run(machine, Compact(machine.revision))
        while is_freed and machine.free_some(1000):
            pass
        for n in range(10):  # each starts lower, and splits a gap
            start = key(10 - n)
            txn = Txn(
                (Compare(start, 0, 3, number=9, end=b"a0"),),
                (Put(key(100 * n)), Range(start, b"a0"), Delete(key(3000), b"a0")),
            )
            before = work_done()
            assert run(machine, txn)[0] == Code.OK
            assert (work_done() - before < KEYS // 2) == (n > 0)


@pytest.mark.parametrize("spacing", [4, 15, 16, 40])
def test_the_budget_covers_unfreed_keys_between_live_ones(tmp_path: Path, spacing: int) -> None:
    with closing(open_for_write(tmp_path)) as database:
        machine = Machine(database.store, 1, 1)
        run(machine, PutBatch(tuple(Put(key(n)) for n in range(KEYS))))
        run(machine, Delete(b"a/", b"a0"))
        run(machine, PutBatch(tuple(Put(key(n)) for n in range(0, KEYS, spacing))))
        run(machine, Compact(machine.revision))
        txn = Txn((Compare(b"a/", 0, 3, number=9, end=b"a0"),) * 10, (Put(b"mark"),))
        before = work_done()
        assert run(machine, txn)[0] == Code.OK
        assert work_done() - before < machine.last_work


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("seed", range(20))
def test_results_equal_those_of_the_model(seed: int) -> None:
    rng, pair = random.Random(seed), Pair(MemStore(), work_max=17_000)
    keys = sorted(LONG * (seed % 2) + b"%03d" % n + end for n in range(60) for end in (b"", b"\0"))

    def apply(*requests: Request) -> None:
        pair.apply([[Group([request]) for request in requests]])

    apply(*map(Put, keys), Delete(b"\0", b"\0"))
    apply(Compact(pair.machine.revision))
    for _ in range(150):
        start, end = sorted(rng.sample([b"\0", *keys], 2))
        end = rng.choice([end, end, b"\0"])
        revision = pair.machine.revision
        # The model does not check guards, so this one has to hold.
        live = sum(visit.kv is not None for visit in pair.model.mvcc.visits(start, end, 0))
        compare = Compare(start, 0, rng.choice([0, 3]), number=0, end=end)
        apply(
            rng.choice(
                [
                    Put(start),
                    Put(rng.choice(keys)),
                    Delete(start, end, prev_kv=True),
                    Compact(revision - rng.randrange(3)),
                    Txn((compare,), (Put(rng.choice(keys)), Range(start, end))),
                    Txn((), (Range(start, end, revision=revision - rng.randrange(3)),)),
                    PutBatch((Txn((compare,)),) * 3, Kind.TXN_BATCH),
                    Publish((), (), revision, (Guard(start, end, live),)),
                ]
            )
        )
        if rng.random() < 0.03:
            pair.machine.free_some(10)
