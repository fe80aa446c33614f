"""Begins a live migration: checks the running etcd and its snapshot, and imports the snapshot.

The migrator then applies etcd's WAL from the snapshot's index on. That gives the right data only if
the snapshot, the WAL's files and --endpoints all belong to one cluster.

Invariant: the file `setup` is written last. A migrator takes it as the sign of a complete import,
so an interrupted import begins again.
"""

from contextlib import closing
from pathlib import Path

from kvnode.base.errors import ArgumentError, CallerError
from kvnode.base.failpoint import hit
from kvnode.base.limits import MEMBERS_MAX
from kvnode.base.system import malloc
from kvnode.base.wire import protos
from kvnode.client.client import Client
from kvnode.client.results import StatusResult
from kvnode.etcd_files.buckets import read_members
from kvnode.etcd_files.wal import read_message
from kvnode.etcd_files.wal_tail import read_owner
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile
from kvnode.etcd_snapshot.meta_bucket import read_meta, refuse_newer_etcd
from kvnode.live_migration.directory import (
    Evidence,
    MigrationDirectory,
    MigrationProgress,
    Setup,
    StageRecord,
    short_hash,
)
from kvnode.live_migration.replica import create_replica
from kvnode.net.members import Member
from kvnode.state.members import MemberTable
from kvnode.state.quota import ALARM_CORRUPT

_OLDEST_ETCD = (3, 5)


def checked_status(client: Client, cluster: int) -> StatusResult:
    """Returns etcd's status. Errors: CallerError for another cluster or version, the client's."""
    status = client.status()
    if status.header.cluster_id != cluster:
        raise CallerError(
            f"--endpoints leads to cluster {status.header.cluster_id:x}, but etcd's files belong "
            f"to cluster {cluster:x}"
        )
    refuse_newer_etcd("the data directory", status.version)
    if tuple(map(int, status.version.split(".")[:2])) < _OLDEST_ETCD:
        raise CallerError(f"etcd {status.version} is too old: upgrade it to 3.5 first")
    return status


def commit_no_op(client: Client) -> None:
    """Adds an entry without an effect to etcd's WAL: a request to list the alarms.

    On return, that member has applied all earlier entries. Its WAL also shows their commit, which
    etcd writes only together with a later entry. Errors: the client's.
    """
    client.alarms()


def live_members(client: Client) -> list[Member]:
    """Asks etcd, because a snapshot of etcd 3.5 may list wrong members (etcd_files/membership)."""
    return [
        Member(row.id, row.name, tuple(row.peer_urls), tuple(row.client_urls), row.is_learner)
        for row in client.member_list().members
    ]


def import_snapshot(
    directory: MigrationDirectory, path: str, source_wal: Path, client: Client, wal_dir: str
) -> None:
    """Fills a new directory. Blocking. Durability: on return. Errors: KvnodeError, OSError."""
    if not path:
        raise ArgumentError("the first start needs --snapshot, the same file on all machines")
    with closing(EtcdDatabaseFile(path)) as snapshot:
        setup = _setup(snapshot, source_wal, client)
        create_replica(directory, setup, snapshot, wal_dir)
    malloc.trim()  # The migrator may run for days, so it returns the import's memory.
    hit("imported")
    directory.write(StageRecord())
    directory.write(Evidence([]))
    directory.write(MigrationProgress(setup.snapshot_index))
    directory.write(setup)


def _setup(snapshot: EtcdDatabaseFile, source_wal: Path, client: Client) -> Setup:
    meta = read_meta(snapshot.file)
    cluster, member = read_owner(source_wal)
    # A snapshot with an index beyond etcd's is refused below. But it may come from a member that is
    # just ahead of this one, so let this one catch up first.
    commit_no_op(client)
    status = checked_status(client, cluster)
    table = MemberTable.of(live_members(client))
    stored = read_members(snapshot.file)
    if member not in table.members or len(table.members) > MEMBERS_MAX:
        raise CallerError(f"this etcd must be one of at most {MEMBERS_MAX} members of its cluster")
    if any(row.learner or not row.name for row in table.members.values()):
        raise CallerError("all members must have started and vote: promote or remove the others")
    # A snapshot has no cluster ID, so its members and its index have to tell.
    if table.members.keys() - stored.members.keys() or not 0 < meta.index <= status.raft_index:
        raise CallerError(f"{snapshot.path} is not from this cluster: save a new snapshot")
    for key in snapshot.file.entries(b"alarm"):
        if read_message(key, protos.AlarmMember).integer("alarm") == ALARM_CORRUPT:
            raise CallerError(
                f"{snapshot.path} has a fence or another CORRUPT alarm: save a snapshot while "
                "etcd takes writes"
            )
    snapshot.check()
    removed = frozenset(stored.removed - table.members.keys())
    # `continues_etcd` lets a backup archive take the store for etcd's successor, and not for a
    # copy.
    members = table._replace(removed=removed, continues_etcd=True).encode()
    origin = short_hash(cluster, snapshot.checksum().hex(), members.hex())
    return Setup(str(source_wal.absolute()), cluster, member, members.hex(), meta.index, origin)
