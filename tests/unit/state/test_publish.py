"""A publication is applied whole, and only if the compared keys have not changed."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.base.limits import MIB, PUBLISH_BYTES_MAX, PUBLISH_CHANGES_MAX
from tests.ext.memory_store import MemStore
from tests.oracle.publish import conflicts, covered
from tests.oracle.requests import (
    Alarm,
    Compact,
    Delete,
    Group,
    Guard,
    LeaseGrant,
    Poison,
    Publish,
    Put,
    SessionOpen,
)
from tests.support.in_memory.state_machine import Pair, run

KEYS = [b"a", b"ab", b"aba", b"abba", b"a/\n/b", b"b", b"b/a", b"bab", b"c", b"c" * 600]
PATTERNS = [b"a*", b"*a", b"ab*ba", b"a*b*a", b"*b*b*", b"b", b"a/**", b""]
PUT = (Put(b"k"),)


@pytest.fixture
def machine() -> Machine:
    return Machine(MemStore(), 1, 1)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", range(3))
def test_guards_find_exactly_the_changes_that_the_history_shows(seed: int) -> None:
    rng, pair = random.Random(seed), Pair(MemStore())
    mvcc = pair.model.mvcc
    pair.apply([[Group([LeaseGrant(1, 60), SessionOpen(7)])]])
    verdicts: Counter[bool] = Counter()
    for sequence in range(1, 400):
        first, second, third = rng.sample(KEYS, 3)
        request = Publish(
            (Put(first, b"v"), Put(second))[: rng.randrange(3)],
            (third,) if mvcc.latest(third) else (),
            mvcc.revision,
            excluded=tuple(rng.sample(PATTERNS, rng.randrange(3))),
        )
        guards = [
            Guard(key, end, allow_new=rng.random() < 0.3)
            for key, end in ((b"a", b"b"), (rng.choice(KEYS), b""), (b"b", b"\0"))
            if rng.random() < 0.7
        ]
        request = replace(
            request,
            guards=tuple(
                replace(g, count=len(covered(mvcc, request, g, mvcc.revision))) for g in guards
            ),
        )
        for key in rng.choices(KEYS, k=rng.randrange(4)):
            pair.apply([[Group([rng.choice([Put(key), Put(key, lease=1), Delete(key)])])]])
        if rng.random() < 0.3:
            pair.apply([[Group([Compact(mvcc.revision)])]])
            pair.free_all()
        verdicts[conflicts(mvcc, request)] += 1
        group = Group([request], session=7, sequence=sequence, lowest=sequence, client=True)
        pair.apply([[group], [group]])
    assert min(verdicts[True], verdicts[False]) > 100
    pair.crash(MemStore(), rng)


@pytest.mark.parametrize(
    ("bad", "code"),
    [
        (Publish(PUT, (b"k",)), Code.DUPLICATE_KEY),
        (Publish(PUT, (b"",)), Code.EMPTY_KEY),
        (Publish((*PUT, Put(b"l", lease=5))), Code.LEASE_NOT_FOUND),
        (Publish(PUT, revision=2), Code.FUTURE_REV),
        (Publish(PUT, revision=-1), Code.MALFORMED),
        (Publish(PUT, guards=(Guard(b"a"),)), Code.MALFORMED),
        (Publish(PUT, (), 1, (Guard(b"", b"a"),)), Code.EMPTY_KEY),
        (Publish(PUT, (), 1, (Guard(b"a", b"c"), Guard(b"b", b"d"))), Code.MALFORMED),
        (Publish(PUT, (), 1, (Guard(b"a", b"\0"), Guard(b"b", b"d"))), Code.MALFORMED),
        (Publish(PUT, (), 1, (Guard(b"b", b"a"),)), Code.MALFORMED),
        (Publish(PUT, excluded=(b"a",) * 129), Code.TOO_MANY_OPS),
        (Publish(PUT, excluded=(b"*" * 16,)), Code.TOO_MANY_OPS),
        (Publish(PUT, (b"d",) * PUBLISH_CHANGES_MAX), Code.TOO_MANY_OPS),
    ],
)
def test_a_bad_publication_has_no_effect(machine: Machine, bad: Publish, code: Code) -> None:
    assert run(machine, bad)[0] == code
    assert (machine.revision, machine.stored_bytes) == (1, 0)


def test_replaced_and_deleted_values_count(machine: Machine) -> None:
    run(machine, Publish((Put(b"a", bytes(31 * MIB)), Put(b"b", bytes(100)))))
    room = PUBLISH_BYTES_MAX - 31 * MIB - 102
    for size, code in ((room + 1, Code.REQUEST_TOO_LARGE), (room, Code.OK)):
        assert run(machine, Publish((Put(b"b", bytes(size)),), (b"a",)))[0] == code


def test_guards_cover_any_number_of_keys_but_patterns_cost_work() -> None:
    store = MemStore()
    run(Machine(store, 1, 1), Publish(tuple(Put(b"a%d" % n) for n in range(2000))))
    machine = Machine(store, 1, 1, work_max=500)
    request = Publish(PUT, (), 2, (Guard(b"a", b"b", 2000),), (b"*x",))
    for costly in ((b"*x",) * 2, (b"*x*",)):
        assert run(machine, replace(request, excluded=costly))[0] == Code.TOO_MUCH_WORK
    assert run(machine, replace(request, guards=(Guard(b"x"),) * 50))[0] == Code.TOO_MUCH_WORK
    assert run(machine, replace(request, puts=()))[0] == Code.TOO_MUCH_WORK, "a reader gets less"
    assert run(machine, replace(request, puts=(), excluded=()))[0] == Code.OK
    assert run(machine, request)[0] == Code.OK


def test_matching_stops_inside_a_long_key(machine: Machine) -> None:
    """To the end, it would compare a terabyte."""
    run(machine, Put(b"k" * 2 * MIB))
    request = Publish((), (), 2, (Guard(b"k", b"l", 1),), (b"*" + b"k" * MIB + b"x*",))
    assert run(machine, request)[0] == Code.TOO_MUCH_WORK


def test_only_puts_need_space(machine: Machine) -> None:
    run(machine, Publish(PUT))
    assert run(machine, Publish(PUT), stored_max=100)[0] == Code.NO_SPACE
    run(machine, Alarm(1, 1, 1))
    assert run(machine, Publish(PUT))[0] == Code.NO_SPACE
    assert run(machine, Publish(deletes=(b"k",)))[0] == Code.OK


def test_corrupt_bodies_are_refused_or_applied_whole(machine: Machine) -> None:
    rng = random.Random(1)
    for _ in range(3000):
        before = machine.revision
        guards = Guard(b"a", b"c"), Guard(b"x")
        body = bytearray(Publish(PUT, (), before, guards, (b"a*b*", b"*")).encode())
        body[rng.randrange(len(body))] = rng.randrange(256)
        code, _ = run(machine, Poison(Kind.PUBLISH, bytes(body)))
        assert machine.revision - before <= (code == Code.OK)
