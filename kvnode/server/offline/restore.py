"""Builds a data directory from an etcd database, for `snapshot restore` and `migrate`.

The result looks like a stopped member: it has an identity, a complete database, and a WAL that
starts after the database's last entry. The node then starts as usual.

Invariants:
  1. `member` gets its name only when all of it is durable. The next run removes the leftovers of
     an interrupted run, and a node refuses to start on them.
  2. The whole source is checked while the database is filled. If it is corrupt, nothing is kept.
  3. Members that restore the same file with the same --initial-cluster form one cluster. They have
     the same state, and their WALs start at the same entry. Raft never compares that state, so
     the cluster's ID is derived from it, and keeps all other members out.
  4. Nothing is written outside the given folders, which may be mount points.
  5. A kvnode that can't read the source refuses the result too.
"""

import contextlib
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from kvnode._core.state.machine import Machine
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import WriteTxn
from kvnode.base.errors import CallerError, DiskError
from kvnode.base.files.atomic_file import (
    fsync_dir,
    fsync_parents,
    optional_folder_fsync,
    rename_durably,
)
from kvnode.base.files.folders import names_in
from kvnode.base.files.safe_paths import locate, work_folder
from kvnode.base.integer_types import MemberID
from kvnode.base.limits import QUOTA_BYTES_DEFAULT, SEGMENT_BYTES_DEFAULT
from kvnode.base.trees import TREE_META
from kvnode.config.loader import load_config
from kvnode.etcd_files.buckets import fill_store, read_fences
from kvnode.etcd_files.data_directory import EtcdMember
from kvnode.etcd_files.replay import replay
from kvnode.etcd_files.v2_keys import refuse_v2_keys
from kvnode.etcd_files.wal import EtcdEntry
from kvnode.etcd_files.without_history import ArchivedEvents
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile
from kvnode.etcd_snapshot.meta_bucket import read_meta
from kvnode.etcd_snapshot.summary import newest_revision
from kvnode.net.members import Member
from kvnode.raft.configuration import Configuration, encode_configuration
from kvnode.server.bootstrap.data_directory import (
    UNFINISHED,
    is_leftover,
    link_log,
    locked_folder,
    record_format,
)
from kvnode.server.bootstrap.discovery import hash_id
from kvnode.server.bootstrap.identity import Identity, bootstrap_cluster, write_identity
from kvnode.server.process import InitialMember, NodeLayout
from kvnode.state.members import MemberTable
from kvnode.storage.disk.disk_space import DiskSpace
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.layout import FIRST_GENERATION, set_current
from kvnode.storage.store import create_generation
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.state import LogState


def new_identity(flags: Mapping[str, str | None]) -> tuple[str, Identity]:
    """Returns an initial member's directory and identity from its flags. Errors: ConfigError."""
    given = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items() if value]
    config = load_config(given, {}).config
    return config.data_dir, bootstrap_cluster(config)


@contextlib.contextmanager
def _unfinished_in(path: str, nested: Path, flag: str) -> Iterator[tuple[Path, Path]]:
    """Yields the folder at `path`, and the folder UNFINISHED in it, which is removed afterwards.

    Both are paths of open descriptors, so another user can't redirect them with a link.
    The folder must be missing or empty, except that it may contain `nested`, and what a node
    leaves beside `member`. Errors: CallerError.
    """
    with locate(path, make_folders=True) as location, contextlib.ExitStack() as stack:
        folder = location.path
        is_new = not location.status()
        allowed = {UNFINISHED}
        if is_new:
            os.mkdir(location.name, 0o700, dir_fd=location.folder)
        if nested.is_relative_to(folder):
            allowed.update(nested.relative_to(folder).parts[:1])
        used = CallerError(f"{folder} exists and is not empty: choose another --{flag}")
        try:
            held = stack.enter_context(locked_folder(location.open(os.O_DIRECTORY), str(folder)))
        except NotADirectoryError:
            raise used from None
        try:
            if not all(map(is_leftover, names_in(_path_of(held)) - allowed)):
                raise used
            shutil.rmtree(UNFINISHED, ignore_errors=True, dir_fd=held)
            with work_folder(held, UNFINISHED) as work, _explaining_errors(folder, _path_of(work)):
                yield _path_of(held), _path_of(work)
            if is_new:
                location.sync_folder()
            fsync_parents(folder)  # A script or a killed run may just have created them.
        finally:
            if is_new and not os.listdir(held):
                os.rmdir(location.name, dir_fd=location.folder)


def _path_of(fd: int) -> Path:
    return Path(f"/proc/self/fd/{fd}")


@contextlib.contextmanager
def _explaining_errors(folder: Path, work: Path) -> Iterator[None]:
    try:
        yield
    except DiskError as error:
        if DiskSpace(str(folder)).low():  # LMDB reports a short write as an I/O error.
            raise DiskError(f"No space left for {folder}") from error
        raise
    except OSError as error:
        if Path(str(error.filename)).is_relative_to(work):
            error.filename = str(folder)
        raise


@contextlib.contextmanager
def new_data_dir(path: str, wal_dir: str = "") -> Iterator[NodeLayout]:
    """Yields a temporary layout inside `path`, and moves its member into place on success.

    `wal_dir` is an optional separate directory for the WAL. Errors: CallerError if either is used.
    """
    data = Path(path).resolve()
    log = Path(wal_dir).resolve() if wal_dir else data / "member" / "wal"
    is_separate = log != data / "member" / "wal"
    if is_separate and (log == data or log.is_relative_to(data / "member")):
        raise CallerError(f"{log} can't hold the WAL of {data}: choose another --wal-dir")
    with contextlib.ExitStack() as stack:
        data_folder, unfinished = stack.enter_context(
            _unfinished_in(path, log if is_separate else data, "data-dir")
        )
        layout = NodeLayout(str(unfinished))
        os.mkdir(layout.member, mode=0o700)
        if is_separate:
            log_folder, new_log = stack.enter_context(_unfinished_in(wal_dir, data, "wal-dir"))
            os.symlink(new_log, layout.wal)
        yield layout
        if is_separate:
            for file in list(new_log.iterdir()):
                rename_durably(file, log_folder / file.name)
            link_log(layout.wal, os.readlink(log_folder))
        fsync_dir(layout.member)
        rename_durably(layout.member, data_folder / "member")


def create_member(
    layout: NodeLayout,
    identity: Identity,
    table: MemberTable,
    fill: Callable[[LmdbStore], None],
    entries: Iterable[EtcdEntry] = (),
) -> None:
    """Writes a stopped member's files. `fill` fills the database, and `entries` from etcd's WAL
    are applied on top. The new WAL starts after them."""
    applied: list[int] = []

    def complete(store: LmdbStore) -> None:
        fill(store)
        machine = Machine(store, identity.member, identity.cluster, work_max=0)
        replay(machine, store, entries)
        txn = WriteTxn(store)
        txn.put(TREE_META, b"members", table.encode())
        txn.commit()
        applied.extend((machine.applied_index, machine.applied_term))

    state = Path(layout.state)
    state.mkdir(mode=0o700)
    create_generation(state, FIRST_GENERATION, QUOTA_BYTES_DEFAULT, complete)
    set_current(state, FIRST_GENERATION)
    index, term = applied
    create_log(layout, identity, table, index, term)
    write_identity(layout, identity)


def create_log(
    layout: NodeLayout,
    identity: Identity,
    table: MemberTable,
    index: int,
    term: int,
    skipped_terms: int = 0,
    segment_bytes: int = SEGMENT_BYTES_DEFAULT,
) -> None:
    """Creates an empty WAL that starts after the entry with this index and term."""
    members = table.members.values()
    configuration = Configuration(
        tuple(MemberID(member.id) for member in members if not member.learner),
        learners=tuple(MemberID(member.id) for member in members if member.learner),
    )
    os.makedirs(layout.wal, mode=0o700, exist_ok=True)
    Log.create(
        RealDisk(),
        layout.wal,
        LogState(
            identity.cluster,
            identity.member,
            term=term + skipped_terms,
            commit=index,
            configuration=encode_configuration(configuration),
            configuration_index=index,
            snapshot_index=index,
            snapshot_term=term,
        ),
        segment_bytes=DiskSpace(layout.wal).segment_bytes(segment_bytes),
    ).close()


def restore(
    source: EtcdDatabaseFile,
    data_dir: str,
    identity: Identity,
    bump: int,
    *,
    upto: int = 0,
    check: bool = True,
    wal_dir: str = "",
    changes: Iterable[ArchivedEvents] = (),
) -> Identity:
    """Creates `data_dir` for a member of a new cluster that starts with the snapshot's state.

    It drops a fence, the alarm that stops writes during a migration from or to etcd. Suppose that
    an archiver takes its daily snapshot just then. Its changes don't include alarms, so every
    restore of that day would keep the fence forever, and would refuse all writes.

    bump: raises the revision by this much and compacts up to it; 0 does neither.
    upto: the revision to restore; 0 is the newest.
    changes: the revisions after the snapshot, up to `upto`.
    Returns the identity that was stored, which has another cluster ID than `identity`.
    Errors: CallerError, CorruptionError, DiskError, OSError. No files are left after an error.
    """
    meta = read_meta(source.file)
    content = source.checksum() if check else source.digest()
    identity = _starting_with(identity, content.hex(), bump, upto)
    # An old member that keeps a fence, or never ends a past lease, restores another state from the
    # same file. Another cluster ID keeps such a member out (invariant 3).
    if read_fences(source.file):
        identity = _starting_with(identity, "without fences")
    if upto and upto < newest_revision(source.file):
        identity = _starting_with(identity, "with ended leases")
    table = initial_members_of(identity)
    with (
        optional_folder_fsync(),
        new_data_dir(data_dir, wal_dir) as layout,
        ThreadPoolExecutor(1) as background,
    ):
        checked = background.submit(source.check) if check else None

        def fill(store: LmdbStore) -> None:
            try:
                fill_store(store, source.file, bump, upto, changes, drops_fences=True)
            finally:
                if checked is not None:
                    checked.result()  # A checksum error is clearer than its consequences.

        create_member(layout, identity, table, fill)
        record_format(layout, meta.format)
    return identity


def _starting_with(identity: Identity, *state: object) -> Identity:
    """Returns the identity with a cluster ID that also depends on the cluster's first state."""
    return replace(identity, cluster=hash_id(f"{identity.cluster:x}", *map(str, state)))


def initial_members_of(identity: Identity) -> MemberTable:
    """Returns the member table of a new cluster."""
    return MemberTable.of(Member(*initial_member) for initial_member in identity.initial_members)


def same_identity(best: EtcdMember, name: str) -> Identity:
    """Returns the identity of the etcd member called `name`, or of `best` itself if `name` is "".
    Errors: CallerError."""
    rows = best.members.members.values()
    own = [row for row in rows if row.name == name or (not name and row.id == best.log.member)]
    if len(own) != 1:
        names = ", ".join(row.name or f"{row.id:x}" for row in rows)
        raise CallerError(f'--name "{name}" must match exactly one of the members: {names}')
    return identity_in(best.members, own[0].id, best.log.cluster)


def identity_in(table: MemberTable, member: int, cluster: int) -> Identity:
    """Returns the identity of a member that remains in its cluster."""
    initial_members = tuple(
        InitialMember(row.id, row.name, row.peer_urls) for row in table.members.values()
    )
    return Identity(table.members[member].name, member, cluster, initial_members)


def migrate(
    best: EtcdMember,
    data_dir: str,
    identity: Identity,
    *,
    keeps_members: bool,
    wal_dir: str = "",
    drops_v2_keys: bool = False,
) -> Identity:
    """Creates `data_dir` for a member that continues a stopped etcd cluster, with its revisions,
    leases and history. The result and the errors are those of `restore`."""
    if not best.meta.version and not drops_v2_keys:  # Only etcd 3.5 stores no version.
        refuse_v2_keys(*best.folders, best.meta.index)
    table = best.members
    if not keeps_members:
        table = initial_members_of(identity)
        last = max(best.log.rank, (best.meta.term, best.meta.index))
        identity = _starting_with(identity, best.log.cluster, *last)
    with new_data_dir(data_dir, wal_dir) as layout:
        create_member(
            layout,
            identity,
            table,
            lambda store: fill_store(store, best.source.file),
            best.log.entries,
        )
        record_format(layout, best.meta.format)
    return identity
