"""The `backup` commands, which keep backups of a cluster in a directory or an object store.

Exit status: 0 done and verified; 1 failed, or a backup is damaged; 128 wrong flags.
"""

from __future__ import annotations

import json
import sys
import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NoReturn

from kvnode.base.errors import CorruptionError, KvnodeError
from kvnode.cli.backup_flags import ENCRYPT_TO, IDENTITY, open_archive
from kvnode.cli.cluster_view import human_bytes
from kvnode.cli.fault import EXIT_ERROR, Fault, hint_for
from kvnode.cli.flags import Args, Flag, choice, command, number, positional
from kvnode.cli.printing import duration, report, write_line
from kvnode.cli.session import client_command, connect, parse_seconds
from kvnode.cli.snapshot import RESTORE_FLAGS, restore_member

if TYPE_CHECKING:
    from kvnode.backup.archive import Archive, Backup
    from kvnode.etcd_files.source import Source

_CALL_SECONDS = 30.0
_PLACE = Flag("to from", "A directory, or a URL such as s3://bucket/folder", metavar="PLACE")


@client_command(
    "[list|verify|restore]",
    _PLACE,
    Flag("every", "Keep running and back up at this interval, such as 6h", metavar="DURATION"),
    number("keep", "Number of verified backups of this cluster to keep (0 = all)  [0]", 0, least=0),
    ENCRYPT_TO,
)
def take(args: Args) -> None:
    """Takes a compressed backup, and verifies it by reading it back.

    See also `kvnode backup list --help`, `verify` and `restore`.

    kvnode backup --to /var/backups/kvnode --keep 30                for cron
    kvnode backup --to s3://bucket/folder --every 6h --keep 30      for a service

    For s3://, set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION. For a provider other
    than Amazon, also set AWS_ENDPOINT_URL.

    With --encrypt-to, the job needs no private key, and verifies the checksums of what it stored.

    TMPDIR [/var/tmp] needs space for the cluster's data. If it is read-only, the backup's folder is
    used, or /tmp, or memory. After an interruption, the next backup skips the parts that are
    already stored. The exit status is 0 if the backup is verified.
    """
    positional(args, 0, "backup expects list, verify, restore, or only flags",
               "see `kvnode backup --help`")
    every = args.every and parse_seconds("every", args.every, positive=True)
    archive = open_archive(args.to, args)
    if every:
        _repeat(args, archive, every)
    _take(args, archive)


def _take(args: Args, archive: Archive) -> None:
    """Takes one backup, records it in the cluster, and removes old backups."""
    from kvnode.backup import job

    started = time.monotonic()
    with connect(args, timeout=_CALL_SECONDS) as client:
        backup = job.take(client, archive)
        took = duration(round(time.monotonic() - started, 1))
        _log(f"backup {backup.name} is verified: revision {backup.revision}, "
             f"{human_bytes(backup.bytes)}, in {took}")
        try:
            job.report(client, backup)
        except KvnodeError as error:
            report(f"Warning: the cluster's metrics will not show this backup: {error}")
    if args.keep:
        for old in archive.keep(args.keep, backup):
            _log(f"backup {old.name} is removed: --keep {args.keep}")


def _repeat(args: Args, archive: Archive, every: float) -> NoReturn:
    """Takes a backup whenever one is due, and keeps retrying after failures."""
    from kvnode.backup import job

    failures = 0
    while True:
        try:
            with connect(args, timeout=_CALL_SECONDS) as client:
                rest = job.due_in(client, archive, every)
            if not rest:
                _take(args, archive)
            failures = 0
        except (KvnodeError, OSError) as error:
            failures += 1
            rest = job.retry_in(failures, every)
            _log(f"the backup failed, the next try is in {duration(rest)}: {error}")
            if hint := hint_for(error):
                _log(f"hint: {hint}")
        time.sleep(rest)


def _log(text: str) -> None:
    write_line(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ} {text}")
    sys.stdout.flush()


@command("", _PLACE, choice("write-out w", "simple or json  [simple]", ("simple", "json")))
def list_backups(args: Args) -> None:
    """Lists the verified backups, and the revisions that each of them can restore.

    kvnode backup list --from s3://bucket/folder
    """
    positional(args, 0, "backup list takes no arguments", "give the location with --from PLACE")
    found = open_archive(args.to, args).backups()
    if args.write_out == "json":
        rows = [{k: v for k, v in vars(backup).items() if k != "parts"}
                | {"encrypted": backup.encrypted} for backup in found]
        write_line(json.dumps(rows))
        return
    for backup in found:
        write_line(f"{backup.name}  revisions {backup.compacted} to {backup.revision}, "
                   f"{human_bytes(backup.bytes)}, cluster {backup.cluster}"
                   f"{', encrypted' * backup.encrypted}" if backup.cluster
                   else f"{backup.name}  damaged")


@command("[NAME]...", _PLACE, IDENTITY)
def verify(args: Args) -> int:
    """Reads and checks the named backups, or all of them.

    Without --identity, it checks only the checksums of an encrypted backup. The exit status is 1 if
    a backup is damaged, if the identity does not decrypt one, or if there are no backups.

    kvnode backup verify --from /var/backups/kvnode
    """
    from kvnode.backup.encryption import NoKeyError

    archive = open_archive(args.to, args)
    found = archive.backups()
    if args.positional:
        found = [_named(found, name) for name in args.positional]
    elif not found:
        raise Fault(f"there is no backup in {args.to}")
    failed = 0
    for backup in found:
        try:
            how = "" if archive.verify(backup) else " by its checksums; --identity also decrypts it"
            write_line(f"{backup.name}: intact{how}")
        except CorruptionError as error:
            failed += 1
            report(f"{backup.name}: damaged: {error}")
        except NoKeyError as error:
            failed += 1
            report(f"{backup.name}: {error}")
    return EXIT_ERROR if failed else 0


@command("[NAME]", _PLACE, IDENTITY, *RESTORE_FLAGS)
def restore(args: Args) -> None:
    """Creates a member's data directory from a backup.

    Without NAME it uses the newest backup or, with --revision, the oldest one that contains that
    revision. Afterwards, start the node with the same member flags.

    kvnode backup restore --from s3://bucket/folder --data-dir /var/lib/kvnode
    kvnode backup restore --from s3://bucket/folder --data-dir /var/lib/kvnode --revision 81234

    To restore several members, run it on each machine with the same NAME and --initial-cluster.
    """
    archive = open_archive(args.to, args)
    backup = _wanted(archive.backups(), args)

    def download(data_dir: str) -> Source:
        from kvnode.backup.job import scratch, source_of

        with scratch(data_dir) as file:
            file.writelines(archive.read(backup))
            return source_of(file)

    restore_member(args, backup.name, download)


def _named(found: list[Backup], name: str) -> Backup:
    for backup in found:
        if backup.name == name:
            return backup
    raise Fault(f"there is no backup {name}", hint="`kvnode backup list` shows the names")


def _wanted(found: list[Backup], args: Args) -> Backup:
    if args.positional:
        (name,) = positional(args, 1, "backup restore takes one name")
        found = [_named(found, name)]
    found = [backup for backup in found if backup.cluster]
    if not found:
        raise Fault(f"there is no backup in {args.to}")
    if len({backup.cluster for backup in found}) > 1:
        raise Fault("there are backups of several clusters",
                    hint="choose one by name from `kvnode backup list`")
    if not args.revision:
        return found[-1]
    for backup in found:
        if backup.compacted <= args.revision <= backup.revision:
            return backup
    raise Fault(f"no backup holds revision {args.revision}",
                hint="`kvnode backup list` shows which revisions each holds")


backup = {"": take, "list": list_backups, "verify": verify, "restore": restore}
