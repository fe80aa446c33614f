"""A pause never changes an answer. KVNODE_SEED changes the requests and the random clock.

Each operation that can pause runs under a work clock that jumps at random readings, and under one
that jumps at every reading. It must finish, with the same answer and state as without pauses.
"""

import functools
import os
import random
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from kvnode._core.mvcc.hashkv import HistoryHash
from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared.work import STEP_SHARE
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.base.trees import TREE_KEYS, TREE_LEASE_KEYS, TREE_REVS
from kvnode.config.memory_plan import GatewayBudget
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from kvnode.storage.scrub import ScanTotals, scan
from tests.differential.generator import Op, is_read_only_txn
from tests.differential.large_store import LargeStoreGenerator, numbered_key
from tests.differential.runner import METHODS, show
from tests.ext.local_clients import LocalClients
from tests.ext.memory_store import MemStore
from tests.oracle.requests import (
    Compact,
    Compare,
    Delete,
    Group,
    LeaseGrant,
    LeaseRevoke,
    Put,
    PutBatch,
    Range,
    Request,
    Txn,
    decode_results,
)
from tests.oracle.watch import WatchSpec
from tests.support.faults import work_clocks
from tests.support.faults.work_clocks import Clock, using
from tests.support.in_memory import watching
from tests.support.in_memory.state_machine import LogMaker, Pair, contents, encode_entry, run
from tests.unit.server.gateway.leases.lease_users import AL, EMPTY, FORBIDDEN, LARGE, ROOT, Leases
from tests.unit.server.gateway.one_member import CLUSTER, Call, OneMember

SEED = int(os.environ.get("KVNODE_SEED", "1"))
TURNS_MAX = 200_000

Answers = list[tuple[str, object]]  # what was asked, and the result


@pytest.fixture(params=["random", "always"])
def clock(request: pytest.FixtureRequest) -> Clock:
    print(f"KVNODE_SEED={SEED}")
    if request.param == "random":
        return work_clocks.randomly_jumping(SEED)
    return work_clocks.always_jumping()


def repeat(turn: Callable[[], object], until: Callable[[], object]) -> None:
    for _ in range(TURNS_MAX):
        if until():
            return
        turn()
    raise AssertionError("the operation never finishes")


def finish(step: Callable[[], object]) -> None:
    """Calls `step` until it returns False."""
    assert not all(step() for _ in range(TURNS_MAX)), "the operation never finishes"


def put_keys(machine: Machine, prefix: bytes, count: int, lease: int = 0) -> None:
    puts = tuple(Put(b"%s%05d" % (prefix, number), b"v", lease) for number in range(count))
    assert run(machine, PutBatch(puts))[0] == Code.OK


def limited_member(store: MemStore, delete_bytes_max: int) -> OneMember:
    """Returns a member that estimates the memory of its writes, unless the limit is 0."""

    def newest() -> RangeReader:
        member.reader.refresh()
        return member.reader

    member = OneMember(store, accounts=MemoryAccounts(GatewayBudget(deletes=delete_bytes_max)))
    member.admission.attach(user_of=lambda token, name: 0, newest=newest)
    return member


def code_of(member: OneMember, request: Request, user: int = 0) -> int:
    """Sends a write through the member's gateway, and returns its code."""
    codes: list[int] = []
    clients = LocalClients()
    member.sinks.add(clients)
    body = request.encode()
    clients.send(
        member.dispatcher, request.kind, body, user, 0, 0, lambda code, *_: codes.append(code)
    )
    repeat(member.turn, until=lambda: codes)
    return codes[0]


# --- single cases ---------------------------------------------------------------------------------


def range_after_a_put(machine: Machine, read: Range, clock: Clock) -> pb.RangeResponse:
    with using(clock):
        code, body = run(machine, Txn(success=(Put(b"x"), read)))
    assert code == Code.OK
    return pb.TxnResponse.FromString(body).responses[1].response_range


def test_a_txn_counts_all_keys_at_a_past_revision(clock: Clock) -> None:
    machine = Machine(MemStore(), 1, CLUSTER)
    put_keys(machine, b"a/", 5000)
    read = Range(b"a/", b"a0", limit=10, revision=machine.revision)
    put_keys(machine, b"b/", 10_000)
    for _ in range(10):
        found = range_after_a_put(machine, read, clock)
        assert (len(found.kvs), found.more, found.count) == (10, True, 5000)


def test_a_txn_returns_the_keys_after_many_deleted_ones(clock: Clock) -> None:
    machine = Machine(MemStore(), 1, CLUSTER)
    put_keys(machine, b"a/", 10_020)
    run(machine, Delete(b"a/00010", b"a/10010"))
    read = Range(b"a/", b"a0", revision=machine.revision)
    put_keys(machine, b"b/", 10_000)
    for _ in range(10):
        found = range_after_a_put(machine, read, clock)
        assert (len(found.kvs), found.more, found.count) == (20, False, 20)


@pytest.mark.parametrize(("limit", "code"), [(100, Code.OK), (101, Code.DELETE_TOO_LARGE)])
def test_an_estimate_ends_at_the_limit_of_a_range(clock: Clock, limit: int, code: Code) -> None:
    store = MemStore()
    put_keys(Machine(store, 1, CLUSTER), b"a/", 1000)
    member = limited_member(store, 100 * 138)  # the estimate for each of these keys is 138 bytes
    txn = Txn(success=(Put(b"x"), Range(b"a/", b"a0", limit=limit, keys_only=True)))
    with using(clock):
        assert code_of(member, txn) == code


def test_executing_an_entry_never_reads_the_clock() -> None:
    clock = Mock(return_value=0)
    pair, maker = Pair(MemStore()), LogMaker(SEED)
    machine = Leases(store_with_leases()).machine
    past = Range(b"a/", b"a0", limit=3, revision=machine.revision // 2)
    by_value = Range(b"a/", b"a0", order=1, target=4)
    all_exist = Compare(b"a/", target=0, result=1, end=b"a0")
    large = Group([Txn((all_exist,), (Put(b"a/", lease=LARGE), past, by_value))], user=AL)
    with using(clock):
        ((_, results),) = machine.apply(encode_entry(machine.applied_index + 1, 1, [large]))
        assert decode_results(results)[0].results[0][0] == Code.OK
        pair.apply([maker.opening()])
        for _ in range(200):
            pair.apply([maker.entry()])
            maker.saw(pair.machine)
    assert clock.call_count == 0


# --- the search -----------------------------------------------------------------------------------


class BusyMember:
    """A member on which writes and garbage collection go on while a read is paused."""

    def __init__(self, delete_bytes_max: int) -> None:
        self.member = limited_member(MemStore(), delete_bytes_max)

    def turn(self) -> None:
        self.member.turn()
        self.member.reader.close()
        self.collect_garbage()

    def collect_garbage(self) -> bool:
        lowest = self.member.reads.lowest_reading(0)
        return self.member.machine.free_some(500, lowest or None, STEP_SHARE)

    def finish_reads(self) -> None:
        repeat(self.turn, until=lambda: not self.member.reads.long_reads)

    def start(self, op: Op, method: str) -> Call:
        """Returns when a write has finished, or when a read has chosen its revision."""
        is_read = op.kind == Kind.RANGE or is_read_only_txn(op.message)
        if is_read:
            self.finish_reads()
        call = self.member.start(method, op.message.SerializeToString())
        reads = self.member.reads
        repeat(self.turn, until=lambda: call.status is not None or (is_read and reads.long_reads))
        return call


def requests(delete_bytes_max: int = 0) -> Answers:
    """Ranges, counts, sorts, compares and garbage collection."""
    busy, generator = BusyMember(delete_bytes_max), LargeStoreGenerator(SEED, key_count=8000)
    machine = busy.member.machine
    calls = []
    for step in generator.steps(200):
        for op in step:
            is_stream = op.kind == Kind.RANGE and generator.chance(0.3)
            calls.append((op, busy.start(op, "KV/RangeStream" if is_stream else METHODS[op.kind])))
        generator.observe(machine.revision)
    busy.finish_reads()
    finish(busy.collect_garbage)
    return [
        *((show(op), (call.status, call.text, call.messages)) for op, call in calls),
        ("the state hash", machine.state_hash),
        *contents(busy.member.store).items(),
    ]


def delete_estimates() -> Answers:
    """The same requests under a memory limit, which refuses the larger ones."""
    return requests(delete_bytes_max=500_000)


def store_with_leases() -> MemStore:
    """The last key of the lease FORBIDDEN is outside the prefix that AL may use."""
    rng, store = random.Random(SEED), MemStore()
    machine = Machine(store, 1, CLUSTER)
    for lease in LARGE, EMPTY, FORBIDDEN:
        run(machine, LeaseGrant(lease, 60))
    keys = [b"a/%d" % rng.randrange(5000) for _ in range(8000)] + [b"a/often"] * 300
    puts = [Put(key, key, rng.choice([LARGE, FORBIDDEN])) for key in keys]
    run(machine, PutBatch((*puts, Put(b"a/large", bytes(200_000)), Put(b"z", lease=FORBIDDEN))))
    run(machine, Delete(b"a/2", b"a/3"))
    run(machine, Compact(rng.randrange(machine.revision // 2)))
    return store


def lease_listings() -> Answers:
    """Keep-alives and listings, which check the permission for every key of a lease."""
    store = store_with_leases()
    answers: Answers = []
    for kind in Kind.LEASE_KEEP_ALIVE, Kind.LEASE_TIME_TO_LIVE, Kind.LEASE_LEASES:
        leases = Leases(store.clone())
        for user in AL, ROOT:
            for lease in LARGE, EMPTY, FORBIDDEN:
                leases.send(kind, user, lease)
        repeat(leases.turn, until=lambda leases=leases: leases.calls.open_count == 0)
        assert {code for _, _, code, _ in leases.responses} == {Code.OK, Code.PERMISSION_DENIED}
        answers.append((kind.name, sorted(leases.responses)))
    return answers


def permissions_of_writes() -> Answers:
    """Writes that name a lease. The gateway checks permissions before it estimates a delete."""
    store = store_with_leases()
    Leases(store)  # adds the users
    writes: list[Request] = [LeaseRevoke(LARGE), LeaseRevoke(FORBIDDEN)]
    for lease in LARGE, FORBIDDEN:
        for end in b"a/11", b"a0", b"b":  # small, too large, and forbidden
            writes.append(Txn(success=(Put(b"a/", lease=lease), Delete(b"a/1", end))))
    codes = [code_of(limited_member(store.clone(), 100_000), write, AL) for write in writes]
    assert set(codes) == {Code.OK, Code.PERMISSION_DENIED, Code.DELETE_TOO_LARGE}
    return list(zip(map(str, writes), codes, strict=True))


def hashes() -> Answers:
    reader = RangeReader(store_with_leases())
    reader.refresh()
    answers: Answers = []
    for revision, whole in (0, False), (6000, False), (0, True):
        digest = HistoryHash(reader, revision, whole)
        finish(lambda digest=digest: not digest.step(STEP_SHARE))
        assert digest.code == Code.OK
        answers.append((f"{revision=}, {whole=}", digest.crc))
    reader.close()
    return answers


def scrubber() -> Answers:
    """An intact store, and then one that lacks another entry for each further pass."""
    rng, store = random.Random(SEED), store_with_leases()
    answers: Answers = []
    for tree in None, TREE_LEASE_KEYS, TREE_KEYS, TREE_REVS:
        if tree is not None:
            with store.begin_write() as txn:
                txn.delete(tree, rng.choice([key for key, _ in txn.items(tree)]))
                txn.commit()
        totals = ScanTotals()
        findings = [finding for found, _ in scan(store, totals) for finding in found]
        assert bool(findings) == (tree is not None)
        answers.append((f"without an entry of tree {tree}", (findings, totals)))
    return answers


@functools.cache
def without_pauses(operations: Callable[[], Answers]) -> Answers:
    with using(work_clocks.never_pausing()):
        return operations()


@pytest.mark.slow(seconds=15)
@pytest.mark.parametrize(
    "operations",
    [requests, delete_estimates, lease_listings, permissions_of_writes, hashes, scrubber],
)
def test_pauses_change_nothing(operations: Callable[[], Answers], clock: Clock) -> None:
    expected = without_pauses(operations)
    with using(clock):
        found = operations()
    for (asked, right), (_, answer) in zip(expected, found, strict=True):
        if answer != right:  # pytest would need minutes to show the difference
            pytest.fail(f"{asked}\nexpected {right!r:.500}\nfound    {answer!r:.500}")


@pytest.mark.slow(seconds=10)
def test_watches_catch_up_with_every_event(clock: Clock) -> None:
    """A pause may split a response, so each client compares its events with the history."""
    rng, site = random.Random(SEED), watching.Site(step_work=STEP_SHARE)
    clients = []
    with using(clock):
        for _ in range(100):
            numbers = rng.sample(range(2000), rng.choice([1, 1, 5, 200]))
            revision = site.write(*((numbered_key(n), rng.choice([b"v", None])) for n in numbers))
            if rng.random() < 0.1 or not clients:
                first, start = numbered_key(rng.randrange(1000)), rng.randint(0, revision)
                clients.append(watching.Client(site))
                clients[-1].watch(WatchSpec(first, b"l", start, prev_kv=rng.random() < 0.5))
            site.turn()
        finish(site.turn)
    for client in clients:
        client.read()
        (watch,) = client.watches.values()
        watch.on_revision(revision)  # fails if an event is missing
