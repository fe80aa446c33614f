"""Tests that a migration runs once, at its entry, and in that entry's transaction."""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path

import pytest

from kvnode._core.state.machine import Machine
from kvnode._core.storage.store_txn import TREE_META, TREE_REVS, ReadTxn, WriteTxn
from kvnode.base import versions
from kvnode.base.errors import NewerFormatError
from kvnode.net.frames import ENTRY
from kvnode.raft.types import ENTRY_CONFIGURATION
from kvnode.server.applier.state_writer import FlushNeededError, StateWriter
from kvnode.state.members import MemberTable
from kvnode.state.migrations import MIGRATIONS, Migration, MigrationError, migrations_between
from kvnode.storage.flusher import FlushPolicy
from kvnode.storage.store import open_for_write
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Group, Put
from tests.support.in_memory.state_machine import encode_entry

ENTRIES = [
    encode_entry(1, 1, [Group([Put(b"a")])]),
    ENTRY.pack(2, 1, ENTRY_CONFIGURATION, 0),
    encode_entry(3, 1, [Group([Put(b"b")])]),
]


def note_revision(txn: WriteTxn) -> None:
    txn.put(
        TREE_META,
        b"seen",
        (txn.get(TREE_META, b"seen") or b"") + (txn.get(TREE_META, b"rev") or b""),
    )


@pytest.mark.parametrize("batches", [ENTRIES, [b"".join(ENTRIES)]])
def test_it_sees_the_same_state_in_any_batch(batches: list[bytes]) -> None:
    store = MemStore()
    machine = Machine(store, 1, 1)
    for batch in batches:
        machine.apply(batch, False, None, {2: [note_revision]})
    with ReadTxn(store) as txn:
        assert txn.get(TREE_META, b"seen") == (2).to_bytes(8, "little") and machine.revision == 3


def test_an_interrupted_one_leaves_nothing() -> None:
    def fail(txn: WriteTxn) -> None:
        raise MemoryError

    store = MemStore()
    with pytest.raises(MemoryError):
        Machine(store, 1, 1).apply(b"".join(ENTRIES), False, None, {2: [note_revision, fail]})
    with ReadTxn(store) as txn:
        assert txn.get(TREE_META, b"seen") is None
    assert Machine(store, 1, 1).applied_index == 0


def test_those_of_all_skipped_formats_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "FORMAT", 91)
    for format in (89, 91):
        monkeypatch.setitem(MIGRATIONS, format, note_revision)
    counts = [
        len(migrations_between(MemberTable(format=old), MemberTable(format=new)))
        for old, new in ((88, 91), (89, 90), (90, 91), (91, 91))
    ]
    assert counts == [2, 0, 1, 0]
    with pytest.raises(NewerFormatError, match=r"has format 92, .* up to 91"):
        migrations_between(MemberTable(format=91), MemberTable(format=92))


@pytest.mark.parametrize("size", [1, 4 << 20], ids=["small", "larger than the memtables"])
@pytest.mark.parametrize("commits", [False, True])
def test_a_rehearsal_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int, commits: bool
) -> None:
    def migrate(txn: WriteTxn) -> None:
        txn.put(TREE_META, b"seen", bytes(size))
        if commits:
            txn.commit()

    monkeypatch.setattr(versions, "FORMAT", 91)
    monkeypatch.setitem(MIGRATIONS, 91, migrate)
    with closing(open_for_write(tmp_path, policy=FlushPolicy(memory_bytes=1 << 20))) as database:
        state = StateWriter(database, lambda store: Machine(store, 1, 1))
        with suppress(FlushNeededError):
            state.rehearse(91)
        database.flusher.flush_now()
        failure = state.rehearse(91)
        assert "must not commit" in failure if commits else not failure
        state.apply([(1, 1, memoryview(ENTRIES[0]))], False)
        with database.store.begin_read() as txn:
            assert txn.get(TREE_META, b"seen") is None and state.machine.revision == 2


@pytest.mark.parametrize("bypasses", [False, True])
@pytest.mark.parametrize(
    "migration",
    [
        lambda txn: txn.put(TREE_META, bytes(512), b""),
        lambda txn: txn.append(TREE_META, b"a", b""),
        lambda txn: txn.append(TREE_REVS, b"\0", b""),
    ],
)
def test_an_invalid_write_is_the_migrations_fault(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, migration: Migration, bypasses: bool
) -> None:
    monkeypatch.setattr(versions, "FORMAT", 91)
    monkeypatch.setitem(MIGRATIONS, 91, migration)
    migrations = migrations_between(MemberTable(format=90), MemberTable(format=91))
    with closing(open_for_write(tmp_path)) as database:
        machine = Machine(database.store.base if bypasses else database.store, 1, 1)
        with pytest.raises(MigrationError):
            machine.apply(b"".join(ENTRIES), False, None, {2: migrations})
