"""Saves a snapshot from the files of a stopped member.

It needs no quorum and no login, and also reads a member that was removed or fenced off. The
snapshot has what `kvnode recover` would keep: the database, and all later entries of the WAL.

Invariant: the database does not change.
"""

import hashlib
from pathlib import Path

from kvnode._core.mvcc.meta_values import stored_revision
from kvnode._core.state.fsck import ExitOnCrash
from kvnode._core.state.machine import Machine
from kvnode._core.storage.layered_store import LayeredStore
from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.files.atomic_file import atomic_file
from kvnode.base.limits import MIB
from kvnode.base.progress import Progress, no_progress
from kvnode.etcd_files.buckets import small_buckets
from kvnode.etcd_files.exporter import Exporter
from kvnode.server.offline.quorum_recovery import entries_after, stopped_log
from kvnode.server.offline.replay import apply_entries, with_private_memtable
from kvnode.server.offline.salvage.member import locked_read_only, salvaged_store
from kvnode.server.offline.salvage.report import SalvageReport
from kvnode.server.process import NodeLayout
from kvnode.storage import scrub
from kvnode.storage.store import flushed_index, open_database
from kvnode.storage.wal.log import Log

CRASH_MESSAGE = (
    b"Error: the database is corrupt, and reading it crashes. "
    b"`kvnode snapshot save FILE --data-dir DIR --salvage` saves what is intact\n"
)


def save_stopped(data_dir: str, path: Path, progress: Progress = no_progress) -> int:
    """Writes the snapshot to `path`, and returns its revision.

    Blocking. Durability: on return. Errors: CallerError, DiskError, OSError; these leave no file.
    If LMDB crashes on a corrupt page, the process says so, and exits with status 1.
    """
    layout = NodeLayout(data_dir)
    with stopped_log(data_dir) as wal, ExitOnCrash(CRASH_MESSAGE):
        # The export checks what it copies. But the results of entries also depend on the indexes,
        # which have no checksums. If those are corrupt, they have to be built again.
        if wal.last_index > flushed_index(layout.state):
            progress("verifying", 0, None)
            if not scrub.verify(Path(layout.state)).ok:
                with salvaged_store(layout, path.parent) as (store, report):
                    if report.losses or report.notes:
                        raise CorruptionError(f"the database of {data_dir} is corrupt")
                    return _export(store, path, progress)
        database, _ = open_database(layout.state)
        with with_private_memtable(database) as store:
            apply_log(store, wal)
            return _export(store, path, progress)


def save_salvaged(
    data_dir: str, path: Path, progress: Progress = no_progress
) -> tuple[int, SalvageReport]:
    """Like `save_stopped`, but leaves out what is corrupt, and also returns a report on that.

    It changes nothing in the data directory. The folder of `path` needs space for twice the
    database.
    """
    layout = NodeLayout(data_dir)
    progress("salvaging", 0, None)
    with locked_read_only(layout), salvaged_store(layout, path.parent) as (store, report):
        return _export(store, path, progress), report


def _export(store: LayeredStore, path: Path, progress: Progress) -> int:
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
        return stored_revision(txn)


def apply_log(store: LayeredStore, wal: Log) -> Machine:
    """Applies the entries that the database lacks, and returns the machine after them."""
    machine = Machine(store, wal.state.member_id, wal.state.cluster_id)
    if machine.applied_index < wal.state.snapshot_index or not wal.last_index:
        raise CallerError(
            "this member was stopped while it received the cluster's data: use "
            "another member, or let this one run until it has installed them"
        )
    apply_entries(store, machine, entries_after(wal, machine.applied_index))
    return machine
