"""A gateway's view follows commits and new generations, before any frame announces them."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryFile
from unittest.mock import Mock

import pytest

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared.counters import APPLYING, GENERATION, QUARANTINE, SharedCounters
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Kind
from kvnode.base.limits import MIB
from kvnode.base.trees import TREE_KEYS
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.context.database_view import DatabaseView
from kvnode.storage import layout
from kvnode.storage.disk import files
from kvnode.storage.store import create_generation, open_for_write
from tests.ext.memory_store import MemStore
from tests.oracle.requests import Put, Range
from tests.support.in_memory.state_machine import run
from tests.unit.server.gateway.one_member import new_counters

QUOTA_BYTES = 16 * MIB


@pytest.fixture
def view(tmp_path: Path) -> Iterator[DatabaseView]:
    """A view in the middle of a turn. Its snapshot has the key `old` of generation 1. The applier
    has since switched to generation 2, which has the keys `new` and `newer`."""
    # The writers finish first, because a process can't open a database twice.
    with closing(open_for_write(tmp_path, QUOTA_BYTES)) as database:
        run(Machine(database.store, 1, 9), Put(b"old"))
        create_generation(tmp_path, 2, QUOTA_BYTES)
        with closing(database.open_generation(2)) as copy:
            for key in (b"new", b"newer"):
                run(Machine(copy.store, 1, 9), Put(key))
    paths = Mock(state=tmp_path, memtables=database.registry, run=None)
    with TemporaryFile() as file:
        counters = SharedCounters(f"fd:{file.fileno()}", create=True)
        with closing(DatabaseView(paths, QUOTA_BYTES, counters, 0)) as view:
            view.open()
            view.snapshot()
            database.switch_to(copy)
            counters.set(GENERATION, 2)
            yield view


def keys_of(reader: RangeReader) -> list[bytes]:
    _, body = reader.serve(Kind.RANGE, Range(b"\0", b"\0").encode())
    return [kv.key for kv in rpcpb.RangeResponse.FromString(body).kvs]


def test_the_next_turn_sees_all_writes(view: DatabaseView) -> None:
    view.end_snapshot()
    assert keys_of(view.snapshot()) == [b"new", b"newer"]


def test_a_separate_transaction_sees_all_writes(view: DatabaseView) -> None:
    with view.begin_read() as txn:
        assert txn.entries(TREE_KEYS) == 2


def test_the_former_snapshot_stays_valid_until_the_turn_ends(
    view: DatabaseView, tmp_path: Path
) -> None:
    former = view.reader
    assert former is not None
    assert keys_of(view.snapshot()) == [b"new", b"newer"]
    assert keys_of(former) == [b"old"]
    view.end_snapshot()
    # The applier needs this lock to remove the former generation.
    lock = layout.folder_of(tmp_path, 1) / layout.USE_LOCK
    files.lock_file(lock, exclusive=True, wait_seconds=0).close()


def test_a_quarantined_generation_is_not_opened(view: DatabaseView) -> None:
    view.counters.set(QUARANTINE, 1)
    assert keys_of(view.snapshot()) == [b"old"]


def test_a_snapshot_is_renewed_within_a_turn_only_if_the_applier_has_gone_on() -> None:
    store = MemStore()
    machine = Machine(store, 1, 9)
    view = DatabaseView(Mock(), QUOTA_BYTES, new_counters(), 0)
    view.reader = RangeReader(store)
    assert keys_of(view.snapshot()) == []
    run(machine, Put(b"new"))
    assert keys_of(view.snapshot()) == [], "the requests of a turn share their snapshot"
    view.counters.set(APPLYING, machine.applied_index)
    assert keys_of(view.snapshot()) == [b"new"]
    view.end_snapshot()
