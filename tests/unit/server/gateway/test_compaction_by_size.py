"""Runs the compaction mode `size` on a real database, with a clock that skips every wait."""

import asyncio
import random
import selectors
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.state.machine import Machine
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.proto import rpc_pb2
from kvnode.server.gateway.auto_compaction import compact_periodically
from kvnode.state.quota import ALARM_NOSPACE
from tests.oracle.requests import Compact, Delete, Put, PutBatch
from tests.support.in_memory.state_machine import run

MIB = 1 << 20
VALUE = bytes(16_000)
VALUES_IN_A_MIB = 65


class SkippingSelector(selectors.DefaultSelector):
    now = 0.0

    def select(self, timeout: float | None = None) -> list:
        self.now += timeout
        return []


class Member:
    """What the compaction needs of a LocalMember. It keeps 4 MiB of history."""

    member_id = leader_id = 1
    quota_bytes = 100 * MIB
    alarms = ()
    frees = True

    def __init__(self, store: LmdbStore) -> None:
        self.machine = Machine(store, 1, 1)
        self.reader = RangeReader(store)
        self.view = self.requests = self.cluster = self
        self.turns = mock.Mock()
        self.compactions: list[int] = []
        selector = SkippingSelector()
        self.loop = asyncio.SelectorEventLoop(selector)
        self.loop.time = lambda: selector.now
        self.task = self.loop.create_task(compact_periodically("size", 4 * MIB, self))

    def leader(self) -> int:
        return self.leader_id

    def snapshot(self) -> RangeReader:
        self.reader.refresh()
        return self.reader

    def header(self) -> Machine:
        return self.machine

    def status(self) -> SimpleNamespace:
        return SimpleNamespace(
            db_used_bytes=self.machine.used_bytes(),
            alarms=self.alarms,
            quota_bytes=self.quota_bytes,
        )

    def propose(self, kind: int, body: bytes, done: Callable) -> None:
        self.compactions.append(rpc_pb2.CompactionRequest.FromString(body).revision)
        done(*self.compact(self.compactions[-1]))

    def compact(self, revision: int) -> tuple[int, bytes]:
        result = run(self.machine, Compact(revision))
        while self.frees and self.machine.free_some(1000):
            pass
        return result

    def write(self, live_mib: float = 0, history_mib: float = 0) -> None:
        keys = [b"live/%d" % number for number in range(int(live_mib * VALUES_IN_A_MIB))]
        keys += [b"hot"] * int(history_mib * VALUES_IN_A_MIB)
        run(self.machine, PutBatch(tuple(Put(key, VALUE) for key in keys)))

    def used_mib_after(self, minutes: float) -> float:
        self.loop.run_until_complete(asyncio.sleep(minutes * 60))
        assert not self.task.done(), self.task.result()
        return self.machine.used_bytes() / MIB


@pytest.fixture
def member(tmp_path: Path) -> Iterator[Member]:
    store = LmdbStore(tmp_path, 256 * MIB)
    member = Member(store)
    yield member
    member.task.cancel()
    member.loop.run_until_complete(asyncio.wait([member.task]))
    member.loop.close()
    member.reader.close()
    store.close()


@pytest.mark.parametrize("quota_bytes", [100 * MIB, -1])
def test_history_within_the_size_stays_beside_more_live_data(member: Member, quota_bytes) -> None:
    member.quota_bytes = quota_bytes
    member.write(live_mib=8, history_mib=3.9)
    member.used_mib_after(minutes=70)
    assert not member.compactions


def test_the_oldest_part_goes_but_not_within_ten_minutes(member: Member) -> None:
    member.used_mib_after(minutes=20)
    member.write(history_mib=6)
    assert member.used_mib_after(minutes=9.99) > 6
    assert not member.compactions
    assert 3 < member.used_mib_after(minutes=0.3) < 3.3
    member.used_mib_after(minutes=20)
    assert len(member.compactions) == 1


def test_old_history_makes_room_for_new_history_at_once(member: Member) -> None:
    member.write(history_mib=3)
    member.used_mib_after(minutes=20)
    member.write(history_mib=2)
    assert 3 < member.used_mib_after(minutes=0.2) < 3.3


def test_a_large_delete_that_fits_can_still_be_undone(member: Member) -> None:
    member.write(live_mib=3.5, history_mib=1)
    run(member.machine, Delete(b"live/", b"live0"))
    assert member.used_mib_after(minutes=20) < 4
    assert max(member.compactions) < member.machine.revision


def test_history_gets_half_of_the_room_and_waits_for_gc(member: Member) -> None:
    member.quota_bytes, member.frees = 10 * MIB, False
    member.write(live_mib=6, history_mib=3.5)
    member.used_mib_after(minutes=20)
    (revision,) = member.compactions
    assert 1.3 < (member.machine.revision - revision) / VALUES_IN_A_MIB < 1.6


def test_history_does_not_keep_the_alarm_up(member: Member) -> None:
    member.quota_bytes, member.alarms = 10 * MIB, [(ALARM_NOSPACE, 1)]
    member.write(live_mib=8.5, history_mib=1.5)
    assert member.used_mib_after(minutes=11) < 9


def test_the_compaction_of_a_client_counts(member: Member) -> None:
    member.write(live_mib=2, history_mib=3)
    member.used_mib_after(minutes=11)
    member.compact(member.machine.revision)
    member.write(history_mib=3.5)
    member.used_mib_after(minutes=11)
    assert not member.compactions


def test_only_the_leader_compacts(member: Member) -> None:
    member.leader_id = 2
    member.write(history_mib=6)
    assert member.used_mib_after(minutes=11) > 6
    member.leader_id = 1
    assert member.used_mib_after(minutes=0.2) < 4


@pytest.mark.parametrize("value_bytes", [300, 5000, 100_000])
def test_a_steady_load_levels_off(member: Member, value_bytes: int) -> None:
    rng = random.Random(1)
    for _ in range(12):
        puts = (
            Put(b"%d" % rng.randrange(3), bytes(value_bytes))
            for _ in range(MIB // (value_bytes + 80))
        )
        run(member.machine, PutBatch(tuple(puts)))
        run(member.machine, Delete(b"1", b"3"))
        used_mib = member.used_mib_after(minutes=5)
        assert used_mib < 5.5
    assert used_mib > 3
