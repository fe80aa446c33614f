"""Builds a temporary store with the latest state that a corrupt data directory still has.

The intact entries of the database are copied into a new one. The entries of the WAL after the last
flush are then applied to that. No other file is needed, not even the member's identity.

Invariants:
  1. Nothing in the data directory changes, so it may be on a read-only file system.
  2. If the report lists no losses, the store has the member's latest keys, leases, users and roles.
     docs/reference/snapshots.md names the faults that leave no evidence.
  3. The temporary files have no names, so a process that is killed leaves no copy of the data.
"""

import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from kvnode._core.mvcc.meta_values import (
    applied_position,
    last_compaction,
    stored_auth_epoch,
    stored_cluster_id,
    stored_revision,
)
from kvnode._core.state.machine import Machine
from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.auth_epoch import is_enabled_in
from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.files.file_types import exists, is_folder
from kvnode.base.files.safe_paths import closing_fd
from kvnode.base.limits import MAP_BYTES_MAX
from kvnode.base.system import address_space
from kvnode.server.bootstrap.data_directory import (
    check_owners,
    refuse_etcd_dir,
    refuse_newer_format,
)
from kvnode.server.copier import check_formats
from kvnode.server.offline.replay import apply_entries, with_private_memtable
from kvnode.server.offline.salvage.records import SalvagedRecords
from kvnode.server.offline.salvage.report import SalvageReport
from kvnode.server.offline.salvage.small_trees import SmallTrees
from kvnode.server.offline.salvage.wal import SalvagedWal
from kvnode.server.process import NodeLayout
from kvnode.storage.layout import (
    DATA,
    find_current,
    folder_of,
    refuse_other_format,
    require_flushed,
)
from kvnode.storage.quarantine import QUARANTINE_FILE


@contextmanager
def locked_read_only(layout: NodeLayout) -> Iterator[None]:
    """Keeps nodes out of a data directory without writing to it. Errors: KvnodeError, OSError."""
    refuse_etcd_dir(layout.data)
    check_owners(layout)
    refuse_newer_format(layout)
    with ExitStack() as stack:
        for path in filter(exists, (layout.lock, layout.wal)):
            fd = stack.enter_context(closing_fd(os.open(path, os.O_RDONLY)))
            try:
                fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                raise CallerError(f"{path} is in use by a node: stop it first") from None
        yield


@contextmanager
def salvaged_store(
    layout: NodeLayout, folder: Path
) -> Iterator[tuple[LayeredStore, SalvageReport]]:
    """Yields a store that is fit for an export, and what it lacks. The caller holds the locks.

    `folder` needs space for twice the database. Blocking. Errors: KvnodeError, OSError.
    """
    check_formats()
    path, report = _database_file(layout), SalvageReport()
    with closing(_temporary_store(folder)) as database:
        small_trees = SmallTrees(path, database, report)
        with database.begin_read() as txn:
            revision, (compacted, _) = stored_revision(txn), last_compaction(txn)
        with closing(_temporary_store(folder)) as staging:
            records = SalvagedRecords(path, staging, revision, compacted)
            records.import_into(database)
        with database.begin_write() as txn:
            small_trees.repair(txn, records.newest)
            report.losses += _doubts_from_small_files(path, applied_position(txn)[0])
            txn.commit()
        with with_private_memtable(database) as store:
            _apply_wal(store, layout.wal, small_trees, report)
            with store.begin_write() as txn:
                records.finish(txn, report)
                if report.losses:
                    state = "enabled" if is_enabled_in(stored_auth_epoch(txn)) else "NOT enabled"
                    report.notes.append(f"authentication is {state} in the snapshot")
                txn.commit()
            yield store, report


def _database_file(layout: NodeLayout) -> Path:
    state = Path(layout.state)
    generation = find_current(state) if is_folder(state) else None
    if generation is None:
        raise CallerError(f"{layout.data} is not a member's data directory: it has no database")
    refuse_other_format(layout.state)
    path = folder_of(state, generation) / DATA
    path.open("rb").close()  # Otherwise a missing permission would look like corruption.
    return path


def _temporary_store(folder: Path) -> LmdbStore:
    map_bytes = address_space.spare_bytes(min(shutil.disk_usage(folder).total, MAP_BYTES_MAX))
    with TemporaryDirectory(prefix=".kvnode-salvage-", dir=folder) as name:
        return LmdbStore(name, map_bytes)


def _doubts_from_small_files(path: Path, applied: int) -> Iterator[str]:
    """Yields a loss for each sign that the database file `path` is wrong despite its checksums."""
    with suppress(CorruptionError, OSError):
        if 0 < applied < require_flushed(path.parent).index:
            yield "the database has lost its last flush: any data may be missing or older"
    if exists(path.parents[1] / QUARANTINE_FILE):
        yield "the member is in quarantine: any data may differ from that of its cluster"


def _apply_wal(store: LayeredStore, folder: str, trees: SmallTrees, report: SalvageReport) -> None:
    with store.begin_read() as txn:
        flushed, cluster_id = stored_revision(txn), stored_cluster_id(txn)
        applied, _ = applied_position(txn)
    problem = "the database's position in the WAL is lost"
    if trees.knows_position:
        wal = SalvagedWal(folder, applied, cluster_id)
        problem = wal.problem
        if wal.entries:
            if report.losses or not (trees.sessions.is_intact and trees.owners.is_intact):
                report.losses.append(
                    f"the writes after revision {flushed} were applied to incomplete data: their "
                    "keys may be missing, have other values, or exist although they were deleted"
                )
            try:
                apply_entries(store, Machine(store, 0, cluster_id), wal.entries)
            except CorruptionError:
                problem = "an entry of the WAL needs data that is lost"
    if problem:
        with store.begin_read() as txn:
            report.losses.append(
                f"{problem}: any writes after revision {stored_revision(txn)} are lost. Keys may "
                "be missing, have older values, or exist although they were deleted. The same "
                "goes for leases, users, roles and the state of authentication"
            )
