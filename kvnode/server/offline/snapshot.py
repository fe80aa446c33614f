"""Saves a snapshot from the files of a stopped member.

It needs no quorum and no login, and also reads a member that was removed or banned. The snapshot
has what `kvnode recover` would keep: the database, and all later entries of the log.

Invariant: the database does not change. The entries may be uncommitted, so they are applied to a
private memtable that is never flushed.
"""

from __future__ import annotations

import hashlib
from contextlib import closing
from pathlib import Path

from kvnode._core.etcd_files.exporter import Exporter
from kvnode._core.state.machine import Machine
from kvnode._core.storage.layered_store import LayeredStore
from kvnode.base.errors import CallerError
from kvnode.base.files.atomic_file import atomic_file
from kvnode.base.limits import MIB
from kvnode.base.progress import Progress, no_progress
from kvnode.base.system import address_space
from kvnode.base.system.clock import random_u64
from kvnode.base.trees import TREE_META
from kvnode.base.versions import require_readable
from kvnode.etcd_files.buckets import small_buckets
from kvnode.net.frames import ENTRY
from kvnode.raft.configuration import decode_change
from kvnode.raft.types import ENTRY_CONFIGURATION
from kvnode.server.offline.quorum_recovery import entries_after, stopped_log
from kvnode.server.process import NodeLayout
from kvnode.state.members import MemberTable
from kvnode.storage.log.log import Log
from kvnode.storage.memtable_registry import MemtableRegistry
from kvnode.storage.store import open_database

TABLE_BYTES = 8192 * MIB  # of address space; only the changes after the last flush take memory


def save_stopped(data_dir: str, path: Path, progress: Progress = no_progress) -> int:
    """Writes the snapshot to `path`, and returns its revision.

    Blocking. Durability: on return. Errors: CallerError, DiskError, OSError; these leave no file.
    """
    with stopped_log(data_dir) as wal, closing(MemtableRegistry()) as registry:
        database, generation = open_database(NodeLayout(data_dir).state)
        table_bytes = address_space.spare_bytes(TABLE_BYTES)
        store = LayeredStore(database, registry, generation, table_bytes, random_u64())
        with closing(store):
            revision = apply_log(store, wal).revision
            with store.begin_read() as txn, atomic_file(path, shared=True) as file:
                exporter = Exporter(txn, small_buckets(txn, ()))
                progress("saving", 0, None)
                size = exporter.plan()
                digest = hashlib.sha256()
                while pages := exporter.read(MIB):
                    digest.update(pages)
                    file.write(pages)
                    progress("saving", file.tell(), size)
                file.write(digest.digest())
    return revision


def apply_log(store: LayeredStore, wal: Log) -> Machine:
    """Applies the entries that the database lacks, and returns the machine after them."""
    machine = Machine(store, wal.state.member_id, wal.state.cluster_id)
    if machine.applied_index < wal.state.snapshot_index or not wal.last_index:
        raise CallerError(
            "this member was stopped while it received the cluster's data: use "
            "another member, or let this one run until it has installed them"
        )
    with store.begin_read() as txn:
        table = MemberTable.decode(txn.get(TREE_META, b"members") or b"")
    for index, term, kind, data in entries_after(wal, machine.applied_index):
        entry = ENTRY.pack(index, term, kind, len(data)) + data
        if kind == ENTRY_CONFIGURATION:
            table = table.apply(decode_change(data))
            require_readable("the cluster", table.format)
            machine.apply(entry, respond=False, members=table.encode())
        else:
            machine.apply(entry, respond=False)
    return machine
