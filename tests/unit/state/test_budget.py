"""The work of a request and the bytes that it stores are bounded, equally on every member.

Most entries here have format 2. test_passes.py has what format 3 adds.
"""

from collections import Counter

import pytest

from kvnode._core.state.machine import Machine
from kvnode.base import limits
from kvnode.base.codes import Code, Kind
from kvnode.base.limits import PUBLISH_FIELDS_MAX, VALIDATION_STEPS_MAX, WRITELESS_BYTES_MAX
from kvnode.proto.kvnodepb_pb2 import BatchResponse
from tests.ext.memory_store import MemStore
from tests.oracle.requests import (
    Compact,
    Compare,
    Delete,
    Group,
    LeaseGrant,
    LeaseRevoke,
    Poison,
    Put,
    PutBatch,
    Range,
    Request,
    Txn,
    sub,
)
from tests.support.in_memory.state_machine import LONG, LogMaker, Pair, run

KEYS, WORK_MAX, LEASE = 6000, 5000, 7
ALL_KEYS = Compare(b"a/", target=0, result=3, number=9, end=b"a0")
WRITE = Put(b"mark")


def filled(work_max: int) -> Machine:
    store = MemStore()
    unbounded = Machine(store, 1, 1, work_max=0)
    run(unbounded, LeaseGrant(LEASE, 60))
    puts = (*(Put(b"a/%04d" % n, lease=LEASE) for n in range(KEYS)), Put(b"big", bytes(100_000)))
    run(unbounded, PutBatch(puts))
    return Machine(store, 1, 1, work_max=work_max)


@pytest.fixture
def machine() -> Machine:
    return filled(WORK_MAX)


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize(
    "txn",
    [
        Txn((ALL_KEYS,) * 2, (WRITE,)),
        Txn((), (WRITE, Txn((ALL_KEYS,)), Txn((ALL_KEYS,)))),
        Txn((), (WRITE, *[Range(b"a/", b"a0", count_only=True)] * 2)),
        Txn((), (WRITE, *[Range(b"a/", b"a/0100", revision=1)] * 2)),
        Txn((), (Delete(b"a/", b"a0"),) * 2),
        Txn((Compare(b"big", target=3, result=3),) * 10, (WRITE,)),
        Txn((), (WRITE, *[Range(b"big")] * 10)),
        Txn((), (Put(b"new", bytes(100_000)), *[Range(b"new")] * 10)),
        Txn((), (WRITE, Range(b"a/", b"a/0100", target=4, limit=1))),
        Txn((), (WRITE, Range(b"a/", b"a/0100", revision=1, count_only=True))),
        Txn((), tuple(Put(LONG * 20 + b"%d" % n) for n in range(90))),
    ],
    ids=[
        "compares",
        "nested",
        "counts",
        "history",
        "deletes",
        "values",
        "gets",
        "own put",
        "one sort",
        "one old range",
        "long keys",
    ],
)
def test_too_much_work_is_refused_without_effect(machine: Machine, txn: Txn) -> None:
    before = machine.revision, machine.state_hash, machine.stored_bytes
    assert run(machine, txn)[0] == Code.TOO_MUCH_WORK
    assert (machine.revision, machine.state_hash, machine.stored_bytes) == before
    assert run(filled(work_max=0), txn)[0] == Code.OK, "etcd's logs must replay"


@pytest.mark.parametrize(
    "large",
    [
        Delete(b"\0", b"\0", prev_kv=True),
        Txn((), (WRITE, Delete(b"a/", b"a0"))),
        Txn((ALL_KEYS,), (WRITE,)),
        LeaseRevoke(LEASE),
    ],
)
def test_one_operation_may_cover_all_keys(machine: Machine, large: Request) -> None:
    before = machine.revision
    assert run(machine, large)[0] == Code.OK
    assert machine.revision == before + 1


def test_a_batch_refuses_its_remaining_items(machine: Machine) -> None:
    heavy, light = Txn((ALL_KEYS,), (WRITE,)), Txn((), (WRITE,))
    batch = PutBatch((heavy, light, heavy, light), Kind.TXN_BATCH)
    response = BatchResponse.FromString(run(machine, batch)[1])
    assert response.applied == 2
    assert [(r.index, r.code) for r in response.refused] == [
        (2, Code.TOO_MUCH_WORK),
        (3, Code.TOO_MUCH_WORK),
    ]


def test_a_batch_without_writes_gets_less(machine: Machine) -> None:
    reads = (Txn((Compare(b"k", 0, 0),)),) * 100
    for last, applied in ((Txn(), 19), (Txn((), (), (WRITE,)), 101)):
        _, body = run(machine, PutBatch((*reads, last), Kind.TXN_BATCH))
        assert BatchResponse.FromString(body).applied == applied


def test_long_keys_cost_the_same_if_they_start_alike(machine: Machine) -> None:
    for n in range(200):
        run(machine, Put(LONG + b"%d" % n))
    assert run(machine, Txn((), tuple(Put(b"%d" % n + LONG) for n in range(90))))[0] == Code.OK
    work = machine.last_work
    assert run(machine, Txn((), tuple(Put(LONG + b"%d" % n) for n in range(90))))[0] == Code.OK
    assert machine.last_work == work


def test_validation_has_a_bound_too(machine: Machine) -> None:
    nested = Txn((), (Delete(b"k" * 12_800),) * 200)
    for _ in range(60):
        nested = Txn((), (nested,))
    items = sub(1, b"") * (VALIDATION_STEPS_MAX + 1)
    for request in (
        Txn((), (WRITE,), (nested,)),
        Poison(Kind.TXN_BATCH, items),
        Poison(Kind.PUT_BATCH, items),
        Poison(Kind.PUBLISH, sub(4, b"") * (VALIDATION_STEPS_MAX + 1)),
        Poison(Kind.TXN_BATCH, sub(9, bytes(WRITELESS_BYTES_MAX))),
    ):
        assert run(machine, request)[0] == Code.TOO_MUCH_WORK


def test_the_fields_of_a_publication_are_counted_wherever_they_are(machine: Machine) -> None:
    put, unknown = sub(1, sub(1, b"k")), b"\x78\0" * (PUBLISH_FIELDS_MAX - 2)
    for rest in (
        unknown + b"\x78\0",
        b"\x7b" + unknown + b"\x7c",
        *(sub(field, unknown) for field in (1, 4, 5)),
    ):
        assert run(machine, Poison(Kind.PUBLISH, put + rest))[0] == Code.TOO_MUCH_WORK
    assert run(machine, Poison(Kind.PUBLISH, put + unknown))[0] == Code.OK


def test_deleted_keys_count_until_they_are_compacted(machine: Machine) -> None:
    txn = Txn((ALL_KEYS,) * 2, (WRITE,))
    run(machine, Delete(b"a/", b"a0"))
    assert run(machine, txn)[0] == Code.TOO_MUCH_WORK
    run(machine, Compact(machine.revision))
    assert run(machine, txn)[0] == Code.OK


def test_the_quota_holds_across_entries_and_spares_deletes(machine: Machine) -> None:
    copy = Put(b"big", ignore_value=True)
    requests = copy, Txn((), (copy,)), copy, Txn((), (copy,))
    assert [run(machine, request, 250_000)[0] for request in requests] == [
        Code.OK,
        Code.OK,
        Code.NO_SPACE,
        Code.NO_SPACE,
    ]
    assert run(machine, Txn((), (Delete(b"big"),)), 1)[0] == Code.OK


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("work_max", [60, 150, 400, 1150, 1400, 2500])
@pytest.mark.parametrize("format", [2, 3])
def test_verdicts_do_not_depend_on_gc_or_replay(work_max: int, format: int) -> None:
    pair, maker = Pair(MemStore(), work_max=work_max, format=format), LogMaker(work_max)
    budget = pair.model.mvcc.budget
    exhausted: Counter[bool] = Counter()
    for _ in range(500):
        room = maker.random.choice([1, 300, 10**6, 10**6])
        request = maker.txn() if maker.flip(0.4) else maker.request()
        if request.kind in (Kind.ALARM, Kind.AUTOMATIC_ALARM):
            continue
        pair.apply([[Group([request], stored_max=budget.stored + room)]])
        exhausted[budget.exhausted] += 1
        maker.saw(pair.machine)
        if maker.flip(0.1):
            pair.machine.free_some(maker.random.randint(1, 30))
            pair.open()
    assert exhausted[True] and exhausted[False]
    pair.crash(MemStore(), maker.random)


@pytest.mark.slow(seconds=20)
def test_the_largest_request_of_put_batch_fits_the_budget() -> None:
    put = Put(b"k", bytes(limits.BATCH_BYTES_MAX // limits.BATCH_PUTS_MAX - 1))
    code, body = run(Machine(MemStore(), 1, 1), PutBatch((put,) * limits.BATCH_PUTS_MAX))
    assert code == Code.OK and BatchResponse.FromString(body).applied == limits.BATCH_PUTS_MAX
