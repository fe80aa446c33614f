"""From format 3 on, a writer's first three passes over each key are free."""

import random
from collections import Counter

import pytest

from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.proto.kvnodepb_pb2 import BatchResponse
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Compact, Compare, Delete, Group, Put, PutBatch, Range, Txn
from tests.support.in_memory.state_machine import LONG, Pair, run

KEYS, WORK_MAX = 1000, 12_000  # one pass costs more than the budget
HOLDS = Compare(b"a/", target=0, result=3, number=9, end=b"a0")
FAILS = Compare(b"a/", target=0, result=0, number=9, end=b"a0")
READ, COUNT = Range(b"a/", b"a0"), Range(b"a/", b"a0", count_only=True)
CLEAR, WRITE = Delete(b"a/", b"a0", prev_kv=True), Put(b"mark")
FILL = PutBatch(tuple(Put(b"a/%03d" % n) for n in range(KEYS)))


@pytest.fixture
def machine() -> Machine:
    store = MemStore()
    run(Machine(store, 1, 1, work_max=0), FILL)
    return Machine(store, 1, 1, work_max=WORK_MAX)


ALLOWED = {
    "ten prefixes": Txn((), tuple(Delete(b"a/%d" % n, b"a/%d~" % n) for n in range(10))),
    "compare, read and clear": Txn((HOLDS,), (READ, CLEAR)),
    "counts": Txn((), (COUNT, COUNT, CLEAR)),
    "other bounds": Txn((), (Range(b"\0", b"\0"), Range(b"a", b"b", order=2, target=3), CLEAR)),
    "halves": Txn((HOLDS,), (Range(b"a/5", b"\0"), Range(b"a/", b"a/5"), CLEAR)),
    "a few keys more often": Txn((HOLDS,), (*[Range(b"a/50", b"a/51")] * 4, READ, CLEAR)),
    "compares that stop early": Txn((HOLDS,), (*[Txn((FAILS,))] * 3, READ, CLEAR)),
}
REFUSED = {
    "four passes": Txn((HOLDS,) * 4, (WRITE,)),
    "one of them deferred": Txn((), (COUNT, READ, READ, CLEAR)),
    "other bounds": Txn((), (*(Range(b"%d" % n, b"\0") for n in range(4)), WRITE)),
    "sorting by value": Txn((), (Range(b"a/", b"a/1", target=4), WRITE)),
    "an old revision": Txn((), (Range(b"a/", b"a0", revision=KEYS), WRITE)),
    "many ranges": Txn((), tuple(Delete(b"%d" % n, b"%d/" % n) for n in range(13))),
}


@pytest.mark.parametrize("name", ALLOWED)
def test_three_passes_are_free_from_format_3_on(machine: Machine, name: str) -> None:
    assert run(machine, ALLOWED[name], format=2)[0] == Code.TOO_MUCH_WORK
    assert run(machine, ALLOWED[name], format=3)[0] == Code.OK


@pytest.mark.parametrize("name", REFUSED)
def test_other_work_keeps_its_bound(machine: Machine, name: str) -> None:
    before = machine.state_hash
    assert run(machine, REFUSED[name], format=3)[0] == Code.TOO_MUCH_WORK
    assert machine.state_hash == before


def test_each_request_has_its_own_passes_and_format(machine: Machine) -> None:
    run(machine, Delete(b"a/001", b"a0"))
    txn = Txn((HOLDS,), (READ, CLEAR))
    codes = [run(machine, txn, format=format)[0] for format in (3, 3, 2, 3)]
    assert codes == [Code.OK, Code.OK, Code.TOO_MUCH_WORK, Code.OK]


@pytest.mark.parametrize(("item", "applied"), [(Txn((HOLDS,), (WRITE,)), 3), (Txn((HOLDS,)), 0)])
def test_a_batch_shares_them_if_it_writes(machine: Machine, item: Txn, applied: int) -> None:
    _, body = run(machine, PutBatch((item,) * 5, Kind.TXN_BATCH), format=3)
    assert BatchResponse.FromString(body).applied == applied


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", range(12))
def test_passes_do_not_depend_on_gc_or_replay(seed: int) -> None:
    rng, pair = random.Random(seed), Pair(MemStore(), work_max=10_000, format=3)
    keys = sorted(start + b"%d" % n for start in (b"a", LONG, b"z") for n in range(12))

    def scan() -> Range | Delete | Txn:
        start, end = rng.choice(keys[:20]), rng.choice([*keys[15:], b"\0", b""])
        compare = Compare(start, target=3, result=3, value=rng.choice([b"", b"x"]), end=end)
        read = Range(start, end, limit=rng.choice([0, 5]), count_only=rng.random() < 0.2)
        delete = Delete(start, end, prev_kv=rng.random() < 0.5)
        options: list[Range | Delete | Txn] = [read, read, Txn((compare,)), delete]
        return rng.choice(options)

    exhausted: Counter[bool] = Counter()
    for _ in range(25):
        puts = [Put(key, bytes(rng.choice([0, 10, 4000]))) for key in rng.sample(keys, 12)]
        scans = tuple(scan() for _ in range(rng.randint(8, 9)))
        batch = PutBatch(tuple(Txn((), (scan,)) for scan in scans), Kind.TXN_BATCH)
        pair.apply([[Group([*puts, batch if rng.random() < 0.3 else Txn((), scans)])]])
        exhausted[pair.model.mvcc.budget.exhausted] += 1
        if rng.random() < 0.3:
            pair.apply([[Group([Compact(pair.machine.revision)])]])
            pair.machine.free_some(rng.randint(1, 60))
        if rng.random() < 0.2:
            pair.open()
    assert exhausted[True] and exhausted[False]
    pair.crash(MemStore(), rng)
