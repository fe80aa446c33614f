"""Replays etcd's log on data that has been moved before."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from kvnode._core.codec.messages import encode_put
from kvnode._core.state.machine import Machine
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import TREE_META
from kvnode.base.limits import MIB
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.etcd_files.replay import replay
from kvnode.etcd_files.wal import ENTRY_NORMAL, EtcdEntry
from kvnode.storage.flush_position import APPLIED


def test_the_session_of_an_earlier_move_drops_no_write(tmp_path: Path) -> None:
    """`etcdutl snapshot restore` keeps that session, and starts the log's indexes again."""
    put = encode_fields([(4, encode_put(b"key", b"value"))])
    with closing(LmdbStore(tmp_path, 16 * MIB)) as store:
        for index in (1000, 3):
            with store.begin_write() as txn:
                txn.put(TREE_META, b"applied", APPLIED.pack(index, 1))
                txn.commit()
            machine = Machine(store, 1, 1, work_max=0)
            before = machine.revision
            replay(machine, store, [EtcdEntry(index + 1, 1, ENTRY_NORMAL, put)])
            assert machine.revision == before + 1
