"""Steps and turns end by time if pages are slow, but results, verdicts and loads stay the same.

The store sleeps in each lookup. A busy machine makes it sleep longer, which only shortens steps.
"""

import time
from collections.abc import Callable, Iterator

import pytest

from kvnode._core.mvcc.hashkv import HistoryHash
from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared.work import STEP_SHARE, use_real_time, work_clock, work_done
from kvnode._core.state.fsck import StoreChecker
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.base.trees import TREE_LEASE_KEYS
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Compact, Compare, LeaseGrant, Put, PutBatch, Range, Txn
from tests.oracle.watch import WatchSpec
from tests.support.in_memory.state_machine import run
from tests.support.in_memory.watching import Client, Site
from tests.unit.server.gateway.leases.lease_users import AL, Leases
from tests.unit.server.gateway.one_member import CLUSTER, OneMember

KEYS = [b"a/%03d" % number for number in range(200)]
LEASE = 7
PUTS = PutBatch(tuple(Put(key, key[::-1], lease=LEASE) for key in KEYS))
ALL_EXIST = Compare(b"a/", target=0, result=1, end=b"a0")
FAULT_US = 500
FAULTS_MAX = 150  # of a turn with a few steps; without the clock, each key adds at least one


@pytest.fixture(autouse=True)
def real_time() -> Iterator[None]:
    use_real_time()
    yield
    use_real_time(False)


@pytest.fixture
def store() -> MemStore:
    store = MemStore()
    machine = Machine(store, 1, CLUSTER)
    run(machine, LeaseGrant(LEASE, 60))
    run(machine, PUTS)
    return store


def most_faults(store: MemStore, turn: Callable[[], object]) -> int:
    """Slows the store down, and runs turns until one returns False. Measures the longest."""
    store.slow_down(FAULT_US)
    most, more = 0, True
    while more:
        before = store.faults
        more = bool(turn())
        most = max(most, store.faults - before)
    store.slow_down(0)
    return most


@pytest.mark.parametrize("enabled", [False, True])
def test_time_moves_only_the_clock_and_only_in_a_real_node(enabled: bool) -> None:
    use_real_time(enabled)
    count, clock = work_done(), work_clock()
    time.sleep(0.03)
    assert work_done() == count
    assert work_clock() > clock + STEP_SHARE if enabled else work_clock() == clock


@pytest.mark.parametrize(
    ("method", "read"),
    [
        ("Range", Range(b"a/", b"a0")),
        ("Range", Range(b"a/", b"a0", count_only=True)),
        ("Range", Range(b"a/", b"a0", order=1, target=4)),
        ("Txn", Txn((ALL_EXIST,), (Range(b"a/", b"a0"),))),
    ],
)
def test_a_read_pauses_and_returns_the_same(
    store: MemStore, method: str, read: Range | Txn
) -> None:
    member = OneMember(store)
    expected = member.call(f"KV/{method}", read.encode()).messages
    call = member.start(f"KV/{method}", read.encode())
    assert most_faults(store, member.turn) < FAULTS_MAX
    assert (call.status, call.messages) == (0, expected)


def test_many_gets_take_several_turns(store: MemStore) -> None:
    member = OneMember(store)
    calls = [member.start("KV/Range", Range(key).encode()) for key in KEYS]
    assert most_faults(store, member.turn) < len(KEYS)
    assert {call.status for call in calls} == {0}


def test_a_hash_pauses_and_returns_the_same(store: MemStore) -> None:
    reader = RangeReader(store)
    reader.refresh()
    whole, stepped = HistoryHash(reader), HistoryHash(reader)
    assert whole.step(1 << 40)
    assert most_faults(store, lambda: not stepped.step(STEP_SHARE)) < FAULTS_MAX
    assert stepped.crc == whole.crc
    reader.close()


def test_a_watch_that_catches_up_pauses() -> None:
    site = Site(step_work=STEP_SHARE)
    for key in KEYS:
        site.writer.write((key, b""))
    site.commit()
    Client(site).watch(WatchSpec(b"other", start=2))
    assert most_faults(site.store, site.turn) < FAULTS_MAX
    assert site.hub.events_read == len(KEYS)


@pytest.mark.parametrize("others_wait", [False, True])
def test_time_splits_a_history_only_for_newer_events_of_others(others_wait: bool) -> None:
    site = Site(step_work=STEP_SHARE)
    for key in KEYS:
        site.writer.write((key, b""))
    site.commit()
    Client(site).watch(WatchSpec(b"other"))
    client = Client(site)
    client.watch(WatchSpec(b"a/", b"a0", start=2))
    site.store.slow_down(FAULT_US)
    site.turn()
    if others_wait:
        site.write((b"other", b""))
    most_faults(site.store, site.turn)
    sizes = [len(response.events) for response in client.read() if response.events]
    assert sum(sizes) == len(KEYS) and (len(sizes) > 1) == others_wait


@pytest.mark.parametrize("kind", [Kind.LEASE_KEEP_ALIVE, Kind.LEASE_TIME_TO_LIVE])
def test_the_check_of_a_lease_goes_on_where_it_has_paused(store: MemStore, kind: Kind) -> None:
    def turn() -> bool:
        leases.turn()
        assert store.faults < 20 * len(KEYS)
        return leases.calls.wants_turn

    leases = Leases(store)
    leases.send(kind, AL, LEASE)
    assert most_faults(store, turn) < len(KEYS)
    assert leases.finish() == [(AL, LEASE, Code.OK)]


def test_gc_pauses_and_frees_everything(store: MemStore) -> None:
    machine = Machine(store, 1, CLUSTER)
    run(machine, PUTS)
    run(machine, Compact(machine.revision))
    assert most_faults(store, lambda: machine.free_some(500, None, STEP_SHARE)) < FAULTS_MAX
    assert StoreChecker(store).records(b"", 1 << 30).records == len(KEYS)


@pytest.mark.parametrize("phase", ["records", "keys", "changes", "entries"])
def test_the_scrubber_pauses(store: MemStore, phase: str) -> None:
    check = getattr(StoreChecker(store, STEP_SHARE), phase)
    store.slow_down(FAULT_US)
    trees = [TREE_LEASE_KEYS] if phase == "entries" else []
    first = check(*trees, b"\0", 1 << 30)
    assert 0 < first.records < len(KEYS) / 4 and first.after and not first.findings


def test_no_verdict_in_the_log_depends_on_the_clock(store: MemStore) -> None:
    """The applier shares its code for compares and ranges with the gateway."""
    machine = Machine(store, 1, CLUSTER, work_max=8 * STEP_SHARE)
    store.slow_down(FAULT_US)
    fast = Machine(store.clone(), 1, CLUSTER, work_max=8 * STEP_SHARE)
    for request in (
        PutBatch((Txn((ALL_EXIST,)),), Kind.TXN_BATCH),
        Txn((ALL_EXIST,), (Range(b"a/", b"a0"), Put(b"b"))),
    ):
        assert run(machine, request) == run(fast, request)
    assert machine.state_hash == fast.state_hash
