"""Leases in the state machine: each request's effect and events, corruption, and retries."""

import random
import struct

import pytest

from kvnode._core.state.fsck import StoreChecker
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.base.trees import TREE_LEASE_KEYS, TREE_LEASES
from kvnode.proto import rpc_pb2 as pb
from tests.ext import codec_probe
from tests.ext.memory_store import MemStore
from tests.fuzz import fuzz_leases
from tests.oracle.requests import (
    Alarm,
    Compact,
    Compare,
    Delete,
    Group,
    LeaseCheckpoint,
    LeaseGrant,
    LeaseRevoke,
    Put,
    Request,
    SessionOpen,
    Txn,
)
from tests.oracle.state_machine import StateMachine
from tests.support.checkers.fsck import check_state
from tests.support.in_memory.state_machine import Pair

ROW = struct.Struct("<QqqqQ")
KEPT = b"k" * 600


def machine_pair(*requests: Request) -> Pair:
    pair = Pair(MemStore())
    pair.apply([[Group(list(requests))]])
    return pair


def events(machine: Machine) -> list[tuple[int, ...]]:
    return list(ROW.iter_unpack(machine.lease_events))


def codes(pair: Pair, *requests: Request) -> list[int]:
    """Applies the requests as one group, compares with the model, and returns their codes."""
    pair.apply([[Group(list(requests))]])
    return [code for code, _, _ in last_results(pair)]


def last_results(pair: Pair) -> list[tuple[int, int, bytes]]:
    """Returns the results of the last entry by replaying the log on a fresh model."""
    model = StateMachine()
    results = [model.apply(*entry) for entry in pair.entries][-1]
    return list(results[0].results)


def test_a_revoke_deletes_its_keys_sorted_in_one_revision() -> None:
    puts = [Put(key, b"v", lease=7) for key in (b"c", b"a", KEPT, b"b", KEPT + b"1")]
    pair = machine_pair(LeaseGrant(7, 60), LeaseGrant(8, 60), *puts, Put(b"d", b"v", lease=8))
    before = pair.machine.revision
    pair.apply([[Group([LeaseRevoke(7)])]])
    assert pair.machine.revision == before + 1
    deleted = [key for main, _, key in pair.model.mvcc.log if main == before + 1]
    assert deleted == [b"a", b"b", b"c", KEPT, KEPT + b"1"]
    pair.apply([[Group([LeaseRevoke(8), LeaseGrant(8, 5), LeaseRevoke(8)])]])
    assert pair.machine.revision == before + 2, "revoking an empty lease adds no revision"
    check_state(pair.store, pair.model.mvcc)


def test_keys_move_between_leases() -> None:
    pair = machine_pair(LeaseGrant(7, 60), LeaseGrant(8, 60), Put(b"a", b"1", lease=7))
    for request in (
        Put(b"a", b"2", lease=8),
        Put(b"a", b"3", ignore_lease=True),
        Put(b"b", b"1", lease=7),
        Txn(success=(Put(b"a", b"4", ignore_lease=True), Put(b"c", b"1", lease=7), Delete(b"b"))),
        Put(b"c", b"2"),
        Txn(success=(Delete(b"a"),)),
        Put(b"a", b"5", lease=7),
        Compact(6),
    ):
        pair.apply([[Group([request])]])
        check_state(pair.store, pair.model.mvcc)
    pair.free_all()
    check_state(pair.store, pair.model.mvcc, freed=True)
    pair.apply([[Group([LeaseRevoke(7), LeaseRevoke(8)])]])
    assert pair.model.mvcc.latest(b"a") is None
    pair.free_all()
    check_state(pair.store, pair.model.mvcc, freed=True)


def test_errors_match_etcd() -> None:
    pair = machine_pair(LeaseGrant(7, 60))
    assert codes(pair, LeaseGrant(7, 60)) == [Code.LEASE_EXIST]
    assert codes(pair, LeaseGrant(7, 9_000_000_001)) == [Code.LEASE_TTL_TOO_LARGE]
    assert codes(pair, LeaseGrant(0, 5)) == [Code.LEASE_NOT_FOUND]
    assert codes(pair, LeaseRevoke(8), LeaseRevoke(0)) == [Code.LEASE_NOT_FOUND] * 2
    assert codes(pair, Put(b"a", lease=8)) == [Code.LEASE_NOT_FOUND]
    txn = Txn((Compare(b"a", 4, 0, number=7),), (), (Put(b"x"), Put(b"y", lease=8)))
    before = pair.machine.revision
    assert codes(pair, txn) == [Code.LEASE_NOT_FOUND]
    assert pair.machine.revision == before, "leases are checked before the first write"


def test_alarms() -> None:
    pair = machine_pair(LeaseGrant(7, 60), LeaseGrant(8, 60), Put(b"a", lease=7), Alarm(1, 1, 1))
    assert codes(pair, LeaseGrant(9, 60), LeaseRevoke(7)) == [Code.NO_SPACE, Code.OK]
    assert codes(pair, Alarm(1, 1, 2), LeaseGrant(9, 60), LeaseRevoke(8)) == [
        Code.OK,
        Code.CORRUPT,
        Code.CORRUPT,
    ]
    assert codes(pair, LeaseCheckpoint(((8, 5),))) == [Code.OK]


def test_events_report_only_changes() -> None:
    pair = machine_pair(LeaseGrant(7, 60), LeaseGrant(7, 60), LeaseGrant(-8, 0))
    assert events(pair.machine) == [(1, 7, 60, 0, 1), (1, -8, 1, 0, 1)]
    pair.apply([[Group([Put(b"a", lease=7)])]])
    assert pair.machine.lease_events == b""
    pair.apply([[Group([LeaseCheckpoint(((7, 30), (99, 1), (7, 61)))])]])
    assert events(pair.machine) == [(3, 7, 60, 30, 3), (3, 7, 60, 0, 3)]
    pair.apply([[Group([Put(b"b", lease=7), LeaseRevoke(7), LeaseRevoke(7)])]])
    assert events(pair.machine) == [(4, 7, 60, 2, 2)], "a revoke reports its number of keys"
    assert pair.machine.lease_count() == 1


def test_a_repeated_grant_returns_its_id() -> None:
    pair = Pair(MemStore())
    pair.apply([[Group([SessionOpen(7)], client=True)]])
    grant = Group([LeaseGrant(300, 60), LeaseRevoke(300)], session=7, sequence=1, client=True)
    pair.apply([[grant]])
    pair.apply([[grant]])
    assert pair.model.mvcc.leases == {}


@pytest.mark.parametrize("how", ["crc", "lease gone", "entry gone", "stray entry", "key"])
def test_corruption_is_found(how: str) -> None:
    pair = machine_pair(LeaseGrant(7, 60), Put(b"a", lease=7), Put(b"b", lease=7), Put(b"b"))
    name, entry = struct.pack(">q", 7), struct.pack(">qQI", 7, 2, 0)
    with pair.store.begin_write() as txn:
        if how == "crc":
            value = bytearray(txn.get(TREE_LEASES, name))
            value[9] ^= 1
            txn.put(TREE_LEASES, name, bytes(value))
        elif how == "lease gone":
            txn.delete(TREE_LEASES, name)
        elif how == "entry gone":
            assert txn.delete(TREE_LEASE_KEYS, entry)
        elif how == "stray entry":
            txn.put(TREE_LEASE_KEYS, struct.pack(">qQI", 7, 3, 0), b"")
        else:
            txn.put(TREE_LEASE_KEYS, b"short", b"")
        txn.commit()
    checker = StoreChecker(pair.store)
    found = [
        text
        for chunk in (
            checker.keys(b"\0", 99),
            checker.entries(TREE_LEASES, b"", 99),
            checker.entries(TREE_LEASE_KEYS, b"", 99),
        )
        for _, _, text in chunk.findings
    ]
    assert len(found) == 1
    wanted = {
        "crc": "corrupt",
        "lease gone": "does not exist",
        "entry gone": "missing among",
        "stray entry": "not its key's latest",
        "key": "not (lease, revision)",
    }
    assert wanted[how] in found[0]


@pytest.mark.parametrize(
    ("ttl", "lease", "wanted"),
    [(5, 7, (5, 7)), (5, 0, (5, 300)), (1, 7, (2, 7)), (-9, 0, (2, 300)), (0, -4, (2, -4))],
)
def test_a_grant_gets_an_id_and_a_minimum_ttl(
    ttl: int, lease: int, wanted: tuple[int, int]
) -> None:
    body = pb.LeaseGrantRequest(TTL=ttl, ID=lease).SerializeToString()
    completed = codec_probe.complete_grant(body, 300, 2)
    assert completed.startswith(body)
    read = pb.LeaseGrantRequest.FromString(completed)
    assert wanted == (read.TTL, read.ID)
    assert codec_probe.parse_lease(Kind.LEASE_GRANT, completed)[:2] == (wanted[1], wanted[0])


def test_fuzz() -> None:
    rng = random.Random(3)
    good = [
        LeaseGrant(7, 60).encode(),
        LeaseRevoke(-1).encode(),
        LeaseCheckpoint(((7, 5), (-9, 1 << 62))).encode(),
        b"",
    ]
    for _ in range(4000):
        data = bytearray(rng.choice(good))
        for _ in range(rng.randrange(5)):
            at = rng.randrange(len(data) + 1)
            data[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        fuzz_leases.fuzz(bytes([rng.randrange(256)]) + bytes(data))


@pytest.mark.parametrize(("format", "survives"), [(3, False), (4, True)])
def test_the_leaders_entries_pass_over_a_later_grant_of_the_id(format: int, survives: bool) -> None:
    pair = Pair(MemStore(), format=format)
    pair.apply([[Group([LeaseGrant(7, 60)])], [Group([LeaseRevoke(7), LeaseGrant(7, 600)])]])
    pair.open()
    pair.apply([[Group([LeaseCheckpoint(((7, 5),), granted_before=2)])]])
    assert (events(pair.machine) == []) == survives
    pair.apply([[Group([LeaseRevoke(7, granted_before=2)])]])
    assert (7 in pair.model.mvcc.leases) == survives
    check_state(pair.store, pair.model.mvcc)
    pair.apply([[Group([LeaseRevoke(7, granted_before=3)])]])
    assert not pair.model.mvcc.leases
