"""A busy applier still collects garbage and defragments. The tests count work, not time."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from kvnode._core.shared.counters import (
    DB_DISK_PRESSURE,
    HASHING,
    READING,
    WAL_DISK_PRESSURE,
    WATCHING,
)
from kvnode.base.codes import Code
from kvnode.base.errors import DiskError
from kvnode.base.limits import READING_SECONDS_MAX, WATCHING_SECONDS_MAX
from kvnode.net.frames import Frame, Install
from kvnode.server.applier import defrag
from kvnode.storage.disk.files import DiskFullError
from kvnode.storage.generation import GenerationBuilder
from tests.oracle.requests import Delete, Put, Request
from tests.unit.server.applier.busy_applier import BUDGET_BYTES, Busy, puts


@pytest.fixture
def busy(tmp_path: Path) -> Iterator[Busy]:
    made = Busy(tmp_path)
    yield made
    made.stop()


@pytest.mark.parametrize(
    "requests",
    [puts(), puts(5000)[:20], [*puts(0), Delete(b"\0", b"\0")]],
    ids=["small values", "large values", "deletes"],
)
def test_a_compaction_is_freed_before_the_next_one(busy: Busy, requests: list[Request]) -> None:
    used = []
    for _ in range(5):
        waits = [busy.write(requests) for _ in range(20)]
        assert not busy.machine.free_some(1)
        assert max(waits) <= 6, "the work is spread over the writes"
        used.append(busy.machine.used_bytes())
        busy.compact()
    assert max(used) < 1.5 * used[0]


def test_gc_continues_under_load_after_a_restart(busy: Busy) -> None:
    for _ in range(40):
        busy.write(puts())
    busy.compact()
    for _ in range(5):
        busy.write(puts())
    assert 0 < busy.machine.freed_revision < busy.machine.compact_revision
    busy.stop()
    busy.start()
    for _ in range(35):
        busy.write(puts())
    assert not busy.machine.free_some(1)


def test_gc_continues_beside_requests_that_store_nothing(busy: Busy) -> None:
    """Under a full quota, all puts are such requests, and only GC ends that."""
    for _ in range(20):
        busy.write(puts())
    busy.compact()
    store = busy.applier.database.store
    # A batch takes 5 ms, and a step 1 ms.
    busy.loop.clock_us = lambda: 4000 * busy.machine.applied_index + 1000 * store.commits
    for _ in range(20):
        assert busy.write([Delete(b"absent")]) <= 3, "the work is spread over the requests"
    assert not busy.machine.free_some(1)


def test_a_defragmentation_catches_up_and_frees_meanwhile(busy: Busy) -> None:
    busy.write(puts())
    done = busy.start_copy()
    busy.loop.now += 60  # the copy takes long, so the writes during it add no backlog
    for _ in range(8):
        for _ in range(5):
            busy.write(puts())
        busy.compact()
    busy.finish_copy()
    used, backlog = busy.machine.used_bytes(), len(busy.log)
    while not done.called:
        assert busy.write(puts()) <= 20, "the work is spread over the writes"
        if len(busy.log) % 6 == 0:
            busy.compact()
        assert len(busy.log) < 2.3 * backlog
    done.assert_called_once_with(Code.OK, b"")
    assert busy.applier.database.generation == 2 and busy.machine.used_bytes() < 3 * used


def test_a_copy_that_has_nearly_caught_up_ends_at_once(busy: Busy) -> None:
    """Small writes add little backlog, but would always be one entry ahead."""
    busy.write(puts())
    done = busy.start_copy()
    busy.write([Put(b"a")])
    busy.finish_copy()
    busy.turns = 0  # two writes get ahead of the first chunk
    for _ in range(3):
        busy.write([Put(b"a")])
    assert done.called


def test_writes_wait_for_the_copier_but_not_for_ever(
    busy: Busy, monkeypatch: pytest.MonkeyPatch
) -> None:
    copied = Mock(return_value=0)
    monkeypatch.setattr(GenerationBuilder, "copied_bytes", copied)
    busy.start_copy()
    for cause in ("copying", "time"):
        while not busy.waits_for_defrag():
            busy.write(puts())
            assert len(busy.log) < 10
        if cause == "copying":
            copied.return_value += BUDGET_BYTES
        else:
            busy.loop.now += BUDGET_BYTES / defrag.COPY_BYTES_PER_SECOND_MIN
        assert busy.write(puts()) == 0


def test_gc_continues_after_a_full_disk(busy: Busy) -> None:
    busy.write(puts())
    busy.write(puts())
    busy.compact()
    busy.loop.now += 60  # recent writes would throttle it
    state, machine = busy.applier.state, busy.machine
    free_some = Mock(side_effect=DiskFullError("full"))
    state.machine = Mock(compact_revision=machine.compact_revision, free_some=free_some)
    assert busy.applier.garbage_collection.on_idle()
    state.machine = machine
    assert busy.machine.freed_revision < busy.machine.revision
    while busy.applier.garbage_collection.on_idle():
        pass
    assert busy.machine.freed_revision == busy.machine.revision


def test_a_write_that_fails_on_a_faulty_disk_is_not_repeated(busy: Busy) -> None:
    transaction = Mock(side_effect=DiskError("I/O error"))
    with pytest.raises(DiskError, match="I/O error"):
        busy.applier.state.write(transaction)
    transaction.assert_called_once()


def test_a_repeated_install_is_confirmed_and_keeps_the_later_entries(busy: Busy) -> None:
    busy.write(puts())
    busy.feed(puts())
    with patch.object(busy.applier.consensus, "send") as send:
        busy.applier.on_consensus(Frame.INSTALL, Install(1, 1).encode())
    send.assert_called_once_with(Frame.INSTALLED, Install(1, 1).encode())
    busy.turn()
    assert busy.machine.applied_index == 2


@pytest.mark.parametrize(
    ("quota_part", "pressures", "waits"),
    [
        (0, {}, True),
        (2, {}, True),
        (1, {}, False),
        (2, {DB_DISK_PRESSURE: 1}, False),
        (0, {WAL_DISK_PRESSURE: 1}, False),
    ],
)
def test_a_long_hash_does_not_keep_a_store_full(
    busy: Busy, quota_part: int, pressures: dict[int, int], waits: bool
) -> None:
    """A full store refuses writes, so they never take half of its room."""
    applier = busy.applier
    busy.write(puts())
    busy.write(puts())
    quota = quota_part * busy.machine.used_bytes()
    applier.config = replace(applier.config, quota_backend_bytes=quota)
    for slot, value in {HASHING: 1, **pressures}.items():
        applier.counters.set(slot, value)
    assert applier.garbage_collection.reads.poll(compact_revision=2) == 1
    busy.loop.now += READING_SECONDS_MAX + 1
    assert applier.garbage_collection.reads.poll(compact_revision=2) == (1 if waits else None)


def compact_and_collect(busy: Busy) -> int:
    """Writes two revisions, compacts at the second, and returns it once GC has stopped."""
    busy.write([Put(b"k"), Put(b"k")])
    busy.compact()
    while busy.applier.garbage_collection.on_idle():
        pass
    return busy.machine.compact_revision


def test_gc_waits_until_the_watches_have_their_events(busy: Busy) -> None:
    counters, gc = busy.applier.counters, busy.applier.garbage_collection
    counters.set(WATCHING, 2)
    compacted = compact_and_collect(busy)
    assert busy.machine.freed_revision == 2 < compacted
    assert busy.loop.want_idle in busy.soon, "nothing else tells GC that the gateway has run"
    counters.set(WATCHING, compacted)
    busy.soon.clear()
    assert not gc.on_idle() and busy.machine.freed_revision == compacted
    assert busy.loop.want_idle not in busy.soon


def test_frequent_compactions_do_not_prolong_the_wait_for_a_frozen_gateway(busy: Busy) -> None:
    busy.applier.counters.set(WATCHING, 2)
    compacted = [2, 2]
    for _ in range(5):
        compacted.append(compact_and_collect(busy))
        assert busy.machine.freed_revision == compacted[-3]
        busy.loop.now += WATCHING_SECONDS_MAX / 2


@pytest.mark.parametrize("slots", [{}, {WATCHING: 2, DB_DISK_PRESSURE: 1}])
def test_gc_does_not_wait_without_watches_or_without_space(
    busy: Busy, slots: dict[int, int]
) -> None:
    busy.write([Put(b"k"), Put(b"k")])
    busy.compact()
    for slot, value in slots.items():
        busy.applier.counters.set(slot, value)
    assert not busy.applier.garbage_collection.on_idle()
    assert busy.machine.freed_revision == busy.machine.compact_revision


def test_the_time_of_a_read_starts_with_the_compaction(busy: Busy) -> None:
    """A gateway publishes only its oldest read. If that one's time could run out beforehand, a new
    read of the same gateway would get none."""
    busy.write([Put(b"k")])
    reading = busy.machine.revision
    busy.applier.counters.set(READING, reading)
    busy.applier.garbage_collection.run_step()
    busy.loop.now += READING_SECONDS_MAX + 1
    compacted = compact_and_collect(busy)
    assert busy.machine.freed_revision == reading < compacted
