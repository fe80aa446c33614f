"""The `snapshot` commands, with the flags of etcdctl and etcdutl.

Snapshots use etcd's format. etcdctl and etcdutl read kvnode's snapshots, and kvnode reads those of
etcd 3.5, 3.6 and 3.7.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING

from kvnode.base.errors import ConfigError, DiskError, KvnodeError, command_line_text
from kvnode.base.limits import REVISION_BUMP
from kvnode.base.progress import Progress
from kvnode.base.system.garbage_collection import rare_garbage_collection
from kvnode.cli.fault import (
    EXIT_ARGS,
    EXIT_DATA_LOST,
    EXIT_INTERRUPTED,
    Fault,
    UsageFault,
    hint_for,
)
from kvnode.cli.flags import Args, Flag, command, number, output_path, positional, switch, when
from kvnode.cli.global_flags import client_command, connect, endpoints, output
from kvnode.cli.output import formats
from kvnode.cli.output.stdio import report, report_warnings, write_line
from kvnode.cli.output.tables import row_lines
from kvnode.cli.output.units import human_bytes
from kvnode.cli.progress_bar import PROGRESS_FLAGS, progress_bar

if TYPE_CHECKING:
    from kvnode.client.client import Client
    from kvnode.client.results import SnapshotPart
    from kvnode.etcd_files.without_history import ArchivedEvents
    from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile
    from kvnode.server.bootstrap.identity import Identity

_STATUS_HEAD = ("hash", "revision", "total keys", "total size", "version")

MEMBER_FLAGS = (
    Flag("name", "Name of the member  [default]", metavar="NAME"),
    output_path("data-dir", "New or empty data directory  [NAME.kvnode]", metavar="DIR"),
    output_path("wal-dir", "New or empty directory for the WAL, on a separate disk", metavar="DIR"),
    Flag("initial-cluster", "Members of the new cluster  [only this one]", metavar="NAME=URL,..."),
    Flag("initial-cluster-token", "Distinguishes clusters with the same addresses  [etcd-cluster]"),
    Flag("initial-advertise-peer-urls", "Peer URLs  [http://localhost:2380]", metavar="URL,..."),
)
"""The flags of `serve` that identify the new member."""
FOUNDING_CONFIGMAP = Flag(
    "founding-configmap",
    "Record the new cluster in this Kubernetes ConfigMap, so that members with older data don't "
    "serve",
    metavar="NAME",
)

# As in 127.0.0.1:2379.db. Its colon precedes a port, whereas nas:2027-01-09.db looks remote.
_NAMED_AFTER_ENDPOINT = r"(?=.*:(\d{1,5}\.|2379\D))[^/@]*\.\w+"


def restore_flags(bump: int | None, bump_text: str = "") -> tuple[Flag, ...]:
    """Returns the flags of a restore, with this default for --bump-revision, or a text for it."""
    return (
        *MEMBER_FLAGS,
        FOUNDING_CONFIGMAP,
        number(
            "bump-revision",
            "Raise the revision by this much and drop the history, so that watchers "
            "notice the restore (0 = do neither)" + (bump_text and f"  [{bump_text}]"),
            default=bump,
            least=0,
        ),
    )


@client_command(
    "FILE",
    Flag("data-dir", "Read the files of a stopped member instead", metavar="DIR"),
    switch("salvage", "With --data-dir: leave out what is corrupt, and report what is lost"),
    *PROGRESS_FLAGS,
)
def save(args: Args) -> None:
    """Copies all data of a member into one file, in etcd's format.

    # Save the data of a running member
    kvnode snapshot save backup.db

    # Save that of a stopped member; this needs no quorum and no login
    kvnode snapshot save backup.db --data-dir /var/lib/kvnode

    # Save what is intact in a corrupt data directory, without changing it
    kvnode snapshot save salvaged.db --data-dir /var/lib/kvnode --salvage

    Status 10 means that the snapshot was saved, but may lack data: the member has no quorum, or
    --salvage has left something out. For regular backups, use `kvnode backup`. It also compresses,
    verifies and expires them.
    """
    from kvnode.base.files.atomic_file import remove_leftovers
    from kvnode.base.files.folders import parse_output_path, require_local
    from kvnode.client.reads import snapshot_download

    (path,) = positional(args, 1, "snapshot save expects one argument <filename>")
    if re.fullmatch(_NAMED_AFTER_ENDPOINT, path):
        parse_output_path(path)
    else:
        require_local(path, "use `kvnode backup --archive` for a bucket")
    remove_leftovers(path)
    if args.data_dir:
        _save_stopped(args, path)
        return
    if args.salvage:
        raise Fault("--salvage requires --data-dir", EXIT_ARGS, "stop the node first")
    urls = endpoints(args)
    if len(urls) != 1:
        raise Fault(
            f"snapshot must be requested to one selected node, not multiple [{' '.join(urls)}]",
            EXIT_INTERRUPTED,
            "choose one with --endpoints",
        )
    why_stale = ""

    def parts_from(client: Client) -> Iterator[SnapshotPart]:
        nonlocal why_stale
        why_stale = _catch_up(client)  # only once the file could be opened
        yield from client.snapshot()

    try:
        with connect(args) as client, progress_bar(args) as progress:
            version = snapshot_download.save(parts_from(client), Path(path), progress)
    except KvnodeError as error:
        raise Fault(command_line_text(error), EXIT_INTERRUPTED, hint_for(error)) from None
    write_line(f"Snapshot saved at {path}")
    if version:
        write_line(f"Server version {version}")
    if why_stale:
        raise Fault(
            "the snapshot may lack the latest writes, because its member could not confirm them "
            f"with a quorum: {why_stale}",
            EXIT_DATA_LOST,
            "if the cluster has a quorum, save again from another member",
        )


def _catch_up(client: Client) -> str:
    """Lets the member apply all acknowledged writes. Returns why that has failed, or ""."""
    client.status()  # so that a member which is down costs only one timeout
    try:
        client.range(b"\0", count_only=True)  # A linearizable read waits for those writes.
    except KvnodeError as error:
        return command_line_text(error)
    return ""


def _save_stopped(args: Args, path: str) -> None:
    from kvnode.server.bootstrap.corruption import with_fitting_remedy
    from kvnode.server.offline.salvage.report import SalvageReport
    from kvnode.server.offline.snapshot import save_salvaged, save_stopped
    from kvnode.server.process import NodeLayout

    try:
        with progress_bar(args) as progress:
            if args.salvage:
                revision, found = save_salvaged(args.data_dir, Path(path), progress)
            else:
                revision, found = save_stopped(args.data_dir, Path(path), progress), SalvageReport()
    except DiskError as error:
        hint = "" if args.salvage else "add --salvage to save what is intact"
        raise Fault(with_fitting_remedy(NodeLayout(args.data_dir), str(error)), hint=hint) from None
    write_line(f"Snapshot saved at {path}\nRevision {revision}")
    report_warnings([*found.losses, *found.notes])
    if found.losses:
        raise Fault(
            "the snapshot may lack data, as listed above",
            EXIT_DATA_LOST,
            "clients may have seen that data, so restore with a revision bump: `kvnode snapshot "
            f"restore {quote(path)} --bump-revision {REVISION_BUMP}`",
        )
    if args.salvage:
        write_line("No current key, lease, user or role is lost")


@client_command("FILE", *PROGRESS_FLAGS)
def status(args: Args) -> None:
    """Checks a snapshot and shows its hash, revision, key count, size and version.

    # Check a snapshot before you rely on it
    kvnode snapshot status backup.db -w table
    """
    from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile

    (path,) = positional(args, 1, "snapshot status requires exactly one argument")
    out = output(args, unsupported=["protobuf"])
    with closing(EtcdDatabaseFile(path)) as source, progress_bar(args) as progress:
        source.file.report_to(progress)
        if source.has_checksum:
            source.check(progress)
        summary = source.summary()
    digest, revision, keys, size, version = summary.values()
    if out.name == "json":
        formats.print_json(summary)
    elif out.name == "fields":
        formats.fields(Hash=digest, Revision=revision, Keys=keys, Size=size, Version=version)
    else:
        row = f"{digest:x}", revision, keys, human_bytes(int(size)), version
        write_line(*row_lines(out, _STATUS_HEAD, [row]))


@command(
    "FILE",
    *restore_flags(REVISION_BUMP),
    when("at", "Restore the state at this revision  [the newest]"),
    switch("skip-hash-check", "Accept a copy of member/snap/db, which has no checksum"),
    switch("mark-compacted", "Implied by --bump-revision; accepted as in etcdutl", default=None),
    *PROGRESS_FLAGS,
)
@rare_garbage_collection()
def restore(args: Args) -> None:
    """Creates a member's data directory from a snapshot.

    # Restore a single node, and start it
    kvnode snapshot restore backup.db --name n1 --data-dir n1.kvnode
    kvnode serve --name n1 --data-dir n1.kvnode

    Afterwards, start the node with the same member flags. To restore several members, run it on
    each machine with the same file, --initial-cluster and revision flags. They form a new cluster,
    which no member of the old one can join. To replace one lost member, use `kvnode member add`.
    """
    from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile

    (path,) = positional(args, 1, "snapshot restore requires exactly one argument")
    if not isinstance(args.at, int) or args.at < 0:
        raise Fault(
            "for a snapshot, --at must be a revision",
            EXIT_ARGS,
            "`kvnode backup restore --at TIME` does a point-in-time recovery from a backup archive",
        )
    if args.mark_compacted is False and args.bump_revision:
        raise Fault(
            "--bump-revision requires --mark-compacted",
            EXIT_ARGS,
            "--bump-revision 0 leaves the revisions as they are",
        )
    with progress_bar(args) as progress:
        done = restore_member(
            args,
            path,
            lambda _: EtcdDatabaseFile(path),
            args.at,
            progress,
            check=not args.skip_hash_check,
        )
    write_line(done)


def restore_member(
    args: Args,
    what: str,
    fetch: Callable[[str], EtcdDatabaseFile],
    revision: int,
    progress: Progress,
    check: bool = True,
    changes: Iterable[ArchivedEvents] = (),
) -> str:
    """Creates the data directory that `restore_flags` describe. Returns a line for the user.

    `fetch(data directory)` opens the snapshot `what`. See also server/offline/restore.
    """
    from kvnode.etcd_files.buckets import read_fences
    from kvnode.server.offline.restore import restore

    data_dir, identity = identity_from(args)
    with closing(fetch(data_dir)) as source:
        source.file.report_to(progress)
        identity = restore(
            source,
            data_dir,
            identity,
            args.bump_revision,
            upto=revision,
            check=check,
            wal_dir=args.wal_dir,
            changes=changes,
        )
        if read_fences(source.file):
            report(
                "Warning: the snapshot was taken under the fence of a migration. That fence"
                " is dropped, so the restored store takes writes"
            )
    return announce_member(args, f"Restored {what}", data_dir, identity)


def announce_member(args: Args, done: str, data_dir: str, identity: Identity) -> str:
    """Records the new cluster if that is wanted. Returns how to start the member."""
    if args.founding_configmap:
        from kvnode.server.bootstrap.bootstrap_record import acquire_cluster

        try:
            acquire_cluster(args.founding_configmap, identity.cluster, force=True)
        except KvnodeError as error:
            raise Fault(
                f"{data_dir} is complete, but {error}",
                hint="delete that directory, and run the command again",
            ) from None
    return (
        f"{done} into {data_dir}: start it with "
        f"`kvnode serve --name {quote(identity.name)} --data-dir {quote(data_dir)}`"
    )


def identity_from(args: Args) -> tuple[str, Identity]:
    """Returns the data directory and the identity that MEMBER_FLAGS describe."""
    from kvnode.server.offline.restore import new_identity

    try:
        return new_identity({flag.name: getattr(args, flag.name) for flag in MEMBER_FLAGS})
    except ConfigError as error:
        raise UsageFault(str(error)) from None


snapshot = {"save": save, "status": status, "restore": restore}
