"""Checks the invariants of storage/flusher on a real database."""

import errno
import os
import select
from collections.abc import Iterator
from pathlib import Path
from threading import Event

import pytest

from kvnode._core.mvcc.meta_values import applied_position
from kvnode._core.shared.work import work_done
from kvnode._core.state.machine import Machine
from kvnode.base import failpoint
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.base.limits import MIB
from kvnode.base.system.thread_activity import Activity
from kvnode.base.trees import TREE_KEYS
from kvnode.server.applier.pending_entries import EncodedEntry
from kvnode.server.applier.state_writer import FlushNeededError, StateWriter
from kvnode.storage import flush_position, store
from kvnode.storage.disk.files import DiskFullError
from kvnode.storage.flush_position import read_flushed
from kvnode.storage.flusher import HANG_SECONDS, RETRY_SECONDS, FlushPolicy
from kvnode.storage.store import WritableDatabase, open_for_write
from tests.oracle.requests import Delete, Group, Put, PutBatch, Request
from tests.support.files.writable_database import applied, apply, content
from tests.support.in_memory.state_machine import encode_entry


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def database(tmp_path: Path) -> Iterator[WritableDatabase]:
    database = open_for_write(tmp_path, policy=FlushPolicy(30.0, MIB))
    database.flusher.clock = Clock()
    yield database
    database.close()


@pytest.fixture
def disk_responds() -> Iterator[Event]:
    """Flushes hang until the event is set."""
    event = Event()
    failpoint.put("flush-written", lambda: not event.wait(60))
    yield event
    event.set()
    failpoint.put("flush-written", None)


def finish(database: WritableDatabase) -> bool:
    assert select.select([database.flusher.fileno()], [], [], 60)[0]
    return database.flusher.poll()


def in_database(database: WritableDatabase) -> int:
    with database.store.base.begin_read() as txn:
        return applied_position(txn)[0]


def test_a_table_is_flushed_when_its_first_change_is_old(database: WritableDatabase) -> None:
    flusher = database.flusher
    flusher.clock.now += 1000
    assert not flusher.poll() and not flusher.running, "an empty table is never flushed"
    for index in (1, 2):
        apply(database, index)
        assert not flusher.poll() and not flusher.running
        flusher.clock.now += 15
    assert not flusher.poll() and flusher.running
    assert finish(database) and flusher.index == 2 == in_database(database)
    assert not flusher.running and len(database.store.tables) == 1


def test_entries_that_change_little_are_flushed_by_their_size(database: WritableDatabase) -> None:
    apply(database, 1)
    database.flusher.committed(MIB // 2)
    database.flusher.poll()
    assert finish(database) and database.flusher.index == 1


def test_writes_wait_only_when_both_tables_are_full(
    database: WritableDatabase, disk_responds: Event
) -> None:
    """F1, F2, F5."""
    flusher, index = database.flusher, 0
    while not flusher.running:
        apply(database, index := index + 1, 100)
        flusher.poll()
    frozen_at = index
    while not flusher.must_wait():
        apply(database, index := index + 1, 100)
        flusher.poll()
    assert index > frozen_at * 1.9 and sum(t.used_bytes for t in database.store.tables) < MIB
    assert flusher.index == 0 == in_database(database) and applied(database) == index
    assert not flusher.hangs()
    flusher.clock.now += 21
    assert flusher.hangs()
    disk_responds.set()
    assert finish(database) and flusher.index == frozen_at and not flusher.must_wait()
    assert finish(database) and flusher.index == index == read_flushed(database.folder).index


def test_a_slow_flush_does_not_hang(database: WritableDatabase, disk_responds: Event) -> None:
    flusher, steps, hangs = database.flusher, iter([1, 2, 3, 4, 4, 4]), []
    flusher.activity.read = lambda _: Activity(next(steps))
    apply(database, 1)
    flusher.request(lambda: None)
    flusher.poll()
    for _ in range(6):
        flusher.clock.now += 0.6 * HANG_SECONDS
        flusher.poll()
        hangs.append(flusher.hangs())
    assert hangs == [False] * 5 + [True]


def test_with_little_memory_entries_never_bypass_the_tables_together(
    database: WritableDatabase,
) -> None:
    database.flusher.policy = FlushPolicy(30.0, MIB, pages_bytes=MIB)
    state = StateWriter(database, lambda store: Machine(store, 1, 1))
    database.flusher.flush_now()
    group = Group([Put(b"k", bytes(60_000))] * 5)
    entries = [(n, 1, memoryview(encode_entry(n, 1, [group]))) for n in range(1, 5)]
    with pytest.raises(FlushNeededError):
        state.apply(entries, respond=False)
    state.apply(entries[: state.entries_max], respond=False)
    assert (in_database(database), applied(database)) == (0, 2)
    database.flusher.flush_now()
    state.apply(entries[2:], respond=False)
    assert state.entries_max is None


def test_a_request_waits_for_all_earlier_commits(
    database: WritableDatabase, disk_responds: Event
) -> None:
    flusher, seen = database.flusher, []

    def note() -> None:
        seen.append(in_database(database))

    for index in range(3):
        if index:
            apply(database, index)
        flusher.request(note)
        flusher.poll()
    assert seen == [0]
    disk_responds.set()
    assert finish(database) and finish(database) and seen == [0, 1, 2]


def test_an_entry_without_room_waits_for_the_flush(
    database: WritableDatabase, disk_responds: Event
) -> None:
    """An applier that blocked here would cost a leader its leadership."""

    def batch(index: int, puts: int) -> list[EncodedEntry]:
        group = Group([Put(b"%d" % n, bytes(60_000)) for n in range(puts)])
        return [(index, 1, memoryview(encode_entry(index, 1, [group])))]

    state, flusher = StateWriter(database, lambda store: Machine(store, 1, 1)), database.flusher
    state.apply(batch(1, 5), respond=False)
    with pytest.raises(FlushNeededError):
        state.apply(batch(2, 14), respond=False)
    flusher.poll()
    assert flusher.must_wait() and state.machine.applied_index == 1
    disk_responds.set()
    assert finish(database) and not flusher.must_wait()
    state.apply(batch(2, 14), respond=False)
    assert (in_database(database), applied(database)) == (1, 2), "it fits into the empty table"


@pytest.mark.parametrize("is_flushing", [False, True])
def test_a_repeated_entry_does_not_pass_the_keys_of_its_first_attempt(
    database: WritableDatabase, is_flushing: bool
) -> None:
    """If each new record passed all of them, a large delete would take quadratic time."""

    def write(request: Request) -> None:
        index = state.machine.applied_index + 1
        entry = encode_entry(index, 1, [Group([request])])
        state.apply([(index, 1, memoryview(entry))], respond=False)

    state, keys = StateWriter(database, lambda store: Machine(store, 1, 1)), 2000
    database.flusher.flush_now()
    write(PutBatch(tuple(Put(b"k%d" % n, bytes(250)) for n in range(keys))))
    if is_flushing:
        database.flusher.poll()
    with pytest.raises(FlushNeededError):
        write(Delete(b"k", b"l"))
    database.flusher.flush_now()
    before = work_done()
    write(Delete(b"k", b"l"))
    assert work_done() - before < 100 * keys


def test_a_table_stays_while_the_disk_is_full(
    database: WritableDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    """F3. tests/faults fills real disks."""

    def full(path: Path, data: bytes) -> None:
        raise DiskFullError("no space")

    flusher = database.flusher
    apply(database, 1)
    expected = content(database.store)
    monkeypatch.setattr(flush_position, "write_durably", full)
    with pytest.raises(DiskFullError):
        flusher.flush_now()
    assert not flusher.poll() and not flusher.running, "it does not retry at once"
    assert flusher.disk_full and flusher.index == 0 and content(database.store) == expected
    monkeypatch.undo()
    flusher.clock.now += RETRY_SECONDS
    flusher.poll()
    assert finish(database) and flusher.index == 1 and not flusher.disk_full
    assert content(database.store.base) == expected


def test_a_failed_fsync_is_fatal(
    database: WritableDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    """F4."""

    def broken(path: Path, data: bytes) -> None:
        raise OSError(errno.EIO, "Input/output error")

    apply(database, 1)
    monkeypatch.setattr(flush_position, "write_durably", broken)
    for _ in range(2):
        with pytest.raises(DiskError, match="Input/output"):
            database.flusher.flush_now()
        monkeypatch.undo()
    assert database.flusher.index == 0 == read_flushed(database.folder).index


def test_a_flush_grows_a_full_map(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "map_bytes", lambda quota_bytes: MIB)
    database = open_for_write(tmp_path)
    with database.store.begin_write() as txn:
        txn.put(TREE_KEYS, b"large", bytes(5 * MIB))
        txn.commit()
    database.flusher.flush_now()
    assert database.store.base.info()["map_bytes"] // MIB == 8
    assert content(database.store.base)[-1] == [(b"large", bytes(5 * MIB))]
    database.close()


def test_a_collected_flush_does_not_wake_the_loop(
    database: WritableDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A descriptor that stayed readable would keep an idle applier spinning."""
    write, collected, written = os.eventfd_write, Event(), Event()

    def late_write(fd: int, value: int) -> None:
        collected.wait(0.1)
        write(fd, value)
        written.set()

    monkeypatch.setattr(os, "eventfd_write", late_write)
    apply(database, 1)
    database.flusher.request(collected.set)
    while not collected.is_set():
        database.flusher.poll()
    assert written.wait(30)
    database.flusher.poll()
    assert not select.select([database.flusher.fileno()], [], [], 0)[0]


def test_a_flush_that_finds_corruption_keeps_the_type_of_its_error(
    database: WritableDatabase,
) -> None:
    def find_corruption() -> bool:
        raise CorruptionError("any wording")

    apply(database, 1)
    failpoint.put("flush-written", find_corruption)
    try:
        database.flusher.clock.now += 1000
        with pytest.raises(CorruptionError, match="flushing the memtable failed"):
            database.flusher.poll()
            finish(database)
    finally:
        failpoint.put("flush-written", None)


def test_the_tables_grow_and_shrink_with_the_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def memory_with(index_bytes: int) -> int:
        for _ in range(2):  # a table is sized before the previous one is in the index
            with database.store.begin_write() as txn:
                for number in range(500):
                    txn.delete(TREE_KEYS, b"%03d" % number)
                for number in range(index_bytes // 1000 + 1):
                    txn.put(TREE_KEYS, b"%03d" % number, bytes(1000))
                txn.commit()
            database.flusher.flush_now()
        assert database.flusher.table_bytes == int(0.4 * database.store.memory_bytes)
        return database.store.memory_bytes

    monkeypatch.setattr("kvnode.storage.flusher.SMALL_INDEX_BYTES", 100_000)
    policy = FlushPolicy(30.0, MIB, growth_bytes=MIB // 2)
    database = open_for_write(tmp_path, policy=policy)
    assert MIB == memory_with(30_000) < memory_with(120_000) < memory_with(400_000) == 1.5 * MIB
    database.close()
    database = open_for_write(tmp_path, policy=policy)
    assert database.store.memory_bytes == 1.5 * MIB and memory_with(0) == MIB
    database.close()
