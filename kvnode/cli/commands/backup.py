"""The `backup` commands, which keep backups of a cluster in a directory or an object store.

That location is the backup archive, and kvnode/backup explains its terms. Revisions of two lineages
can't be compared, so a restore asks which one is meant, until the operator has retired all but one.

Exit status: 0 done and verified; 1 failed, or a backup is corrupt; 128 wrong flags.
"""

import json
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from functools import partial
from shlex import quote
from typing import TYPE_CHECKING, Any

from kvnode.base.connections.ports import Address, decode_zone
from kvnode.base.errors import CorruptionError, KvnodeError
from kvnode.base.limits import REVISION_BUMP
from kvnode.base.text.sizes import format_size
from kvnode.base.text.times import to_ms
from kvnode.cli.archive_flags import ENCRYPT_TO, IDENTITY, open_archive
from kvnode.cli.etcdctl.snapshot import restore_flags, restore_member
from kvnode.cli.fault import EXIT_ARGS, EXIT_ERROR, EXIT_IO, Fault
from kvnode.cli.flags import (
    Args,
    Flag,
    command,
    number,
    parse_seconds,
    positional,
    seconds,
    switch,
    when,
)
from kvnode.cli.global_flags import (
    SIMPLE_OR_JSON,
    client_command,
    connect,
    connect_with,
    endpoints,
    warn_if_unavailable,
    with_endpoints,
)
from kvnode.cli.output.stdio import report, write_line
from kvnode.cli.output.units import duration
from kvnode.cli.progress_bar import PROGRESS_FLAGS, ProgressBar, progress_bar, wants_bar

if TYPE_CHECKING:
    from kvnode.backup.archiver import Archiver
    from kvnode.backup.files.archive import Archive, Backup
    from kvnode.backup.files.changes import Changes
    from kvnode.backup.files.records import Outage
    from kvnode.backup.restore.lineages import Lineage, Lineages
    from kvnode.backup.restore.recovery_windows import RecoveryWindow, Timeline
    from kvnode.backup.restore.restore_point import RestorePoint

_Row = tuple[dict[str, Any], str]
"""An item of `backup list`, for JSON and as a line."""
_SPARE_BYTES = 256 << 10  # otherwise the archiver keeps buffers of 8 MiB after its snapshots
_CALL_SECONDS = 30.0
_COLD = "archived in cold storage"
_PLACE = Flag(
    "archive",
    "The backup archive: a directory, or a URL such as s3://bucket/folder",
    metavar="PLACE",
)


def _period_to_keep(text: str) -> float:
    if text.isdecimal():
        raise ValueError("must be a duration such as 30d; for a number of backups, use --keep-last")
    return parse_seconds(text)


def _address(text: str) -> Address:
    host, _, port = text.removeprefix("http://").rpartition(":")
    if not port.isdecimal() or not 0 < int(port) < 1 << 16:
        raise ValueError("must be HOST:PORT, such as 127.0.0.1:2384")
    return Address("http", decode_zone(host.strip("[]")) or "0.0.0.0", int(port))


@client_command(
    "[list|verify|restore|retire|prune]",
    _PLACE,
    switch(
        "follow", "Run a continuous backup, which stores every change for point-in-time recovery"
    ),
    seconds("every", "With --follow, take a new snapshot this often  [24h]", default=0),
    Flag(
        "keep",
        "With --follow, the retention period, such as 30d  [all]",
        default=0,
        metavar="DURATION",
        parse=_period_to_keep,
    ),
    number(
        "keep-last",
        "Without --follow, keep this many backups of this lineage  [all]",
        default=0,
        least=0,
    ),
    Flag(
        "listen-metrics",
        "With --follow, serve /metrics here",
        default=None,
        metavar="HOST:PORT",
        parse=_address,
    ),
    ENCRYPT_TO,
    *PROGRESS_FLAGS,
)
def take(args: Args) -> None:
    """Takes a compressed backup, and verifies it by reading it back.

    # Take one backup, and keep the newest 30; run this from cron
    kvnode backup --archive backups/ --keep-last 30

    # Run a continuous backup, for point-in-time recovery within 30 days
    kvnode backup --archive s3://bucket/folder --follow --keep 30d

    For s3://, set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION. For a provider other
    than Amazon, also set AWS_ENDPOINT_URL.

    With --encrypt-to, the job needs no private key, and verifies the checksums of what it stored.

    It needs space for the cluster's data in TMPDIR, by default /var/tmp. If that is read-only, it
    uses the backup's directory, or /tmp, or memory. After an interruption, the next backup skips
    the parts that are already stored. The exit status is 0 if the backup is verified.
    """
    positional(
        args,
        0,
        "backup expects list, verify, restore, retire, prune, or only flags",
        "`kvnode backup --archive PLACE` takes a backup",
    )
    if args.keep and not args.follow:
        raise Fault("--keep needs --follow", EXIT_ARGS, "--keep-last 30 keeps 30 snapshot backups")
    if args.keep_last and args.follow:
        raise Fault(
            "--keep-last counts snapshot backups", EXIT_ARGS, "with --follow, use --keep 30d"
        )
    if args.every and not args.follow:
        raise Fault("--every needs --follow", EXIT_ARGS, "to repeat a snapshot backup, use cron")
    if args.listen_metrics and not args.follow:
        raise Fault("--listen-metrics needs --follow", EXIT_ARGS)
    archive = open_archive(args)
    if args.follow:
        _follow(args, archive)
    else:
        _take(args, archive)


def _follow(args: Args, archive: Archive) -> None:
    """Runs the archiver until SIGTERM or Ctrl-C."""
    import asyncio
    import signal

    from kvnode.backup.archiver import Archiver
    from kvnode.backup.capture import CALL_SECONDS, WatchClient
    from kvnode.base.system import malloc
    from kvnode.client.client import Client

    malloc.limit_spare(_SPARE_BYTES)
    malloc.share_one_arena()
    urls = endpoints(args)

    def connect_at(make: Callable[..., Any], timeout: float, attempt: int) -> Any:
        # Each attempt starts at the next endpoint, so that one bad member can't fail them all.
        first = attempt % len(urls)
        return connect_with(make, args, ",".join(urls[first:] + urls[:first]), timeout)

    archiver = Archiver(
        archive,
        connect_watch=partial(connect_at, WatchClient, CALL_SECONDS),
        connect=partial(connect_at, Client, _CALL_SECONDS),
        log=_log,
        every=args.every,
        keep=args.keep,
    )
    if args.listen_metrics:
        _serve_metrics(archiver, args.listen_metrics)
    warn_if_unavailable(args)
    _log(f"the backup archive is {archive.storage.location}")
    if args.keep:
        _log(f"--keep is {duration(args.keep)}: anything older expires")

    async def run() -> None:
        running = asyncio.create_task(archiver.run())
        for stop in signal.SIGTERM, signal.SIGINT:
            asyncio.get_running_loop().add_signal_handler(stop, running.cancel)
        await asyncio.wait([running])
        if not running.cancelled():
            running.result()

    asyncio.run(run())


def _serve_metrics(archiver: Archiver, address: Address) -> None:
    from kvnode.backup.archiver import serve_metrics

    try:
        serve_metrics(archiver, address)
    except OSError as error:
        raise Fault(
            f"can't listen on {address.netloc}: {error.strerror}",
            EXIT_IO,
            "choose another --listen-metrics",
        ) from None


def _take(args: Args, archive: Archive) -> None:
    """Takes one backup, records it in the cluster, and removes old backups."""
    from kvnode.backup import retention, snapshot_backup
    from kvnode.backup.restore.lineages import Lineages

    started = time.monotonic()
    with connect(args, timeout=_CALL_SECONDS) as client:
        with progress_bar(args) as progress:
            backup = snapshot_backup.take(client, archive, progress)
        took = duration(round(time.monotonic() - started, 1))
        _log(
            f"backup {backup.name} is verified: revision {backup.revision}, "
            f"{format_size(backup.bytes)}, in {took}, at {archive.storage.location}"
        )
        lineages = Lineages(archive)
        _warn_of_doubt(args, lineages)
        # A job from cron has no metrics of its own, so the cluster shows its last backup's age. If
        # a restore would have to ask, the backup is not reported. The age then grows, and its alert
        # brings an operator.
        unreported = "Warning: the cluster's metrics will not show this backup"
        if len(lineages.unretired) > 1:
            report(f"{unreported}, because a restore would ask")
        else:
            try:
                snapshot_backup.report(client, backup)
            except KvnodeError as error:
                report(f"{unreported}: {error}")
    if args.keep_last:
        for old in retention.keep_last(archive, args.keep_last, backup):
            _log(f"backup {old.name} is removed: --keep-last {args.keep_last}")


def _retire_command(args: Args, name: str) -> str:
    return f"kvnode backup retire {name} --archive {quote(args.archive)}"


def _warn_of_doubt(args: Args, lineages: Lineages) -> None:
    if len(lineages.unretired) > 1:
        names = ", ".join(lineage.name for lineage in lineages.unretired)
        report(
            f"Warning: a restore would ask which lineage you mean: {names}",
            f"`kvnode backup list` shows them, and `{_retire_command(args, 'NAME')}` retires one",
        )


def _log(text: str) -> None:
    write_line(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ} {text}")
    sys.stdout.flush()


@command("", _PLACE, SIMPLE_OR_JSON)
def list_backups(args: Args) -> None:
    """Lists the lineages, backups and recovery windows in a backup archive.

    # See what you can restore
    kvnode backup list --archive backups/

    A backup is marked as archived if the bucket has moved it to cold storage, such as S3 Glacier.
    """
    from kvnode.backup.files.parallel_fetch import fetch_ahead
    from kvnode.backup.restore.lineages import Lineages

    archive = open_archive(args)
    lineages = Lineages(archive)
    unexpired = lineages.unexpired()
    kept = {backup.name for lineage in unexpired for backup in lineage.backups}
    rows = [_lineage_row(lineage) for lineage in lineages.stored]
    rows += [
        _backup_row(backup, bool(backup.timeline) and backup.name not in kept, is_cold)
        for backup, is_cold in zip(
            lineages.backups, fetch_ahead(archive.is_cold, lineages.backups), strict=True
        )
    ]
    windows = [period for lineage in unexpired for period in lineage.recovery_windows]
    rows += _window_rows(windows, lineages.records.outages)
    if args.write_out == "json":
        write_line(json.dumps([row for row, _ in rows]))
    elif rows:
        write_line("\n".join(line for _, line in rows))
    else:
        report(f"Note: there is no backup in {archive.storage.location}")


def _lineage_row(lineage: Lineage) -> _Row:
    row = {
        "type": "lineage",
        "name": lineage.name,
        "last": lineage.last,
        "retired": lineage.is_retired,
        "timelines": [timeline.name for timeline in lineage.timelines],
        "backups": [backup.name for backup in lineage.backups],
    }
    return row, f"lineage {lineage}"


def _backup_row(backup: Backup, expired: bool, is_cold: bool) -> _Row:
    row = {"type": "backup", **vars(backup), "encrypted": backup.encrypted, "expired": expired}
    del row["parts"], row["auth_epoch"], row["time_ms"], row["latest_ms"], row["format"]
    row["archived"] = is_cold
    if not backup.is_readable:
        return row, f"{backup.name}  {_COLD if is_cold else 'corrupt'}"
    line = (
        f"{backup.name}  revisions {backup.compacted} to {backup.revision}, "
        f"{format_size(backup.bytes)}, cluster {backup.cluster}"
    )
    if backup.encrypted:
        line += ", encrypted"
    if expired:
        line += ", expired"
    if is_cold:
        line += f", {_COLD}"
    return row, line


def _window_rows(
    recovery_windows: list[RecoveryWindow], outages: Sequence[Outage] = ()
) -> Iterator[_Row]:
    from kvnode.backup.restore.recovery_windows import missing_files, time_text

    def span(kind: str, start_ms: int, end_ms: int, text: str, **more: object) -> _Row:
        start, end = time_text(start_ms), time_text(end_ms)
        row = {"type": kind, "start": start, "end": end, **more}
        return row, f"{kind:6}  {start} to {end}  {text}"

    covered_ms = 0
    intervals = [(interval, period) for period in recovery_windows for interval in period.intervals]
    for interval, period in sorted(intervals, key=lambda pair: pair[0].start_ms):
        if 0 < covered_ms < interval.start_ms:
            yield span("gap", covered_ms, interval.start_ms, "can't be restored")
        covered_ms = max(covered_ms, interval.end_ms)
        first = period.first if interval is period.intervals[0] else interval.files[0].first
        last = interval.files[-1].last
        corruption = f"; corrupt: {missing_files(period)}" if period.resumes_at else ""
        yield span(
            "period",
            interval.start_ms,
            interval.end_ms,
            f"revisions {first} to {last}, timeline {period.timeline}{corruption}",
            timeline=period.timeline,
            cluster=period.cluster,
            first=first,
            last=last,
            corrupted=bool(corruption),
        )
    for period in recovery_windows:
        for start_ms, end_ms in period.repeated_times:
            yield span("twice", start_ms, end_ms, "can be restored only by revision")
        for timeline, start_ms, end_ms in outages:
            if timeline == period.timeline and period.covers(end_ms):
                yield span("outage", start_ms, end_ms, "can be restored only by revision")


@client_command(
    "[NAME]...",
    _PLACE,
    IDENTITY,
    Flag(
        "against",
        "Restore test: restore the newest revision, and compare keys and users with this cluster",
        default=None,
        metavar="URLS",
        repeats=True,
    ),
    *PROGRESS_FLAGS,
)
def verify(args: Args) -> int:
    """Reads and checks the named backups, timelines and lineages, or all.

    # Check everything in a backup archive
    kvnode backup verify --archive backups/

    # Run a restore test, and compare the result with the cluster
    kvnode backup verify --archive s3://bucket/folder \\
        --against http://10.0.0.1:2379

    Without --identity, it checks only the checksums of an encrypted backup. The exit status is 1 if
    a backup is corrupt or in cold storage, if the identity does not decrypt one, if there are no
    backups, or if the archive differs from the cluster. --against also fails if a restore would ask
    for a name, or if no archiver stores the cluster's present state within 75 s. For it, TMPDIR
    needs twice the size of the database.
    """
    from kvnode.backup.restore.lineages import Lineages

    names = args.positional
    if args.against == "":
        raise Fault("--against is empty", EXIT_ARGS, "give an endpoint of the cluster")
    if args.against and len(names) > 1:
        raise Fault("--against takes at most one name, as a restore does", EXIT_ARGS)
    archive = open_archive(args)
    lineages = Lineages(archive)
    backups = [
        backup
        for backup in lineages.backups
        if backup.name in names or not (backup.is_readable or names)
    ]
    others = [name for name in names if name not in {backup.name for backup in backups}]
    chosen = [lineages.named(name) for name in others] if names else lineages.unexpired()
    backups += [backup for lineage in chosen for backup in lineage.backups]
    timelines = [timeline for lineage in chosen for timeline in lineage.timelines]
    if not backups and not names:
        raise Fault(f"there is no backup in {archive.storage.location}")
    if args.against:  # first, because the cluster will compact the archive's last revision
        _compare_with_cluster(args, lineages, names[0] if names else "")
    _warn_of_doubt(args, lineages)
    passed = [
        _check(backup.name, partial(_verify_backup, args, archive, backup)) for backup in backups
    ]
    passed += map(_check_timeline, timelines)
    return 0 if all(passed) else EXIT_ERROR


def _compare_with_cluster(args: Args, lineages: Lineages, name: str) -> None:
    from kvnode.restore_check import compare

    with connect(with_endpoints(args, args.against), timeout=_CALL_SECONDS) as client:
        result = compare(lineages, name, client)
    write_line(
        f"{result.lineage}: revision {result.revision} is restored, and its {result.keys} "
        f"keys equal the cluster's, which is now at revision {result.cluster_revision}"
    )
    if result.why_not_users:
        report(f"Warning: users and roles were not compared, because {result.why_not_users}")


def _verify_backup(args: Args, archive: Archive, backup: Backup) -> bool:
    with progress_bar(args) as progress:
        return archive.verify(backup, progress)


def _check_timeline(timeline: Timeline) -> bool:
    """Verifies each recovery window's changes. Prints the result, and returns True on success."""

    def verify() -> bool:
        readable = [
            period.reader.verify(period.first + 1, period.last)
            for period in timeline.recovery_windows
        ]
        for period in timeline.recovery_windows:
            for snapshot in period.snapshots:
                period.reader.check_snapshot(snapshot)
        if corruption := timeline.corruption():
            raise CorruptionError("; ".join(corruption))
        return all(readable)

    if not timeline.snapshots:
        report(
            f"{timeline.name}: {timeline.corruption()[0]}",
            "a new timeline gets one soon. Otherwise put back its .json file, which may be in cold "
            f"storage, or discard it: remove the folder changes/{timeline.name}",
        )
        return False
    return _check(timeline.name, verify)


def _check(name: str, verify: Callable[[], bool]) -> bool:
    """Prints the result of a check, and returns whether it has passed."""
    from kvnode.backup.files.encryption import NoKeyError
    from kvnode.backup.files.storage import ColdStorageError

    try:
        how = "" if verify() else " by its checksums; --identity also decrypts it"
        write_line(f"{name}: intact{how}")
        return True
    except CorruptionError as error:
        report(f"{name}: corrupt: {error}")
    except NoKeyError as error:
        report(f"{name}: {error.flag_text}")
    except ColdStorageError as error:
        report(f"{name}: not checked: {error}")
    return False


@command(
    "[NAME]",
    _PLACE,
    IDENTITY,
    when(
        "at",
        "Restore this revision, or a time such as 2027-01-05T14:03Z or 15m (ago)",
        default=None,
    ),
    *restore_flags(None, "to a billion above the archive's highest revision"),
    *PROGRESS_FLAGS,
)
def restore(args: Args) -> None:
    """Creates a member's data directory from a backup.

    # Restore the newest state
    kvnode backup restore --archive backups/ --data-dir restored

    # Point-in-time recovery (PITR), from a continuous backup
    kvnode backup restore --archive s3://bucket/folder --data-dir restored \\
        --at 2027-01-05T14:03:00Z

    It restores the newest state, or that of --at. NAME is a lineage, a timeline or a backup, from
    `kvnode backup list`. If several lineages could be meant, it lists them and asks for a name.
    Afterwards, start the node with the same member flags.

    If a snapshot is corrupt, the one before replaces it only if it has the same users and roles.

    To restore several members, run it on one machine. On the others, give the NAME, --at and
    --bump-revision that it prints. All need the same --initial-cluster.
    """
    from kvnode.backup.restore.lineages import Lineages
    from kvnode.backup.restore.restore_point import choose

    name = ""
    if args.positional:
        (name,) = positional(args, 1, "backup restore takes one name")
    if isinstance(args.at, int) and args.at < 1:
        raise Fault(f"there is no revision {args.at}: revisions start at 1", EXIT_ARGS)
    archive = open_archive(args)
    lineages = Lineages(archive)
    if isinstance(args.at, datetime):
        point = choose(archive, name, time_ms=to_ms(args.at), lineages=lineages)
    else:
        point = choose(archive, name, args.at or 0, lineages=lineages)
    if args.bump_revision is None:
        # Clients may have seen any revision of any timeline. If revision 500 is restored and a
        # watcher has seen 900, the new cluster must start above 900. Otherwise that watcher would
        # wait for 901, and silently miss the changes until then.
        highest = max(lineage.last for lineage in lineages.stored)
        args.bump_revision = max(highest - point.revision, 0) + REVISION_BUMP
    _restore_point(args, lineages, point)


def _restore_point(args: Args, lineages: Lineages, point: RestorePoint) -> None:
    bar = ProgressBar(wants_bar(args))

    def changes() -> Iterator[Changes]:
        start = point.snapshot.revision  # after the download, which may choose an older one
        for batch in point.changes():
            bar.progress("replaying", batch.last - start, point.revision - start)
            yield batch

    try:
        done = restore_member(
            args,
            f"revision {point.revision}",
            partial(point.download, lineages.archive, progress=bar.progress),
            point.revision,
            bar.progress,
            changes=changes(),
        )
    finally:
        bar.remove_bar()
        for text in point.warnings:
            report(f"Warning: {text}")
    write_line(
        f"{done}\nThe restored cluster begins a new lineage. Unless this is a restore"
        " test, back it up, and then retire what it replaces:"
    )
    for lineage in lineages.unretired:
        write_line(f"  {_retire_command(args, lineage.name)}")
    write_line(
        f"Restore the other members with: {point.snapshot.name} "
        f"--at {point.revision} --bump-revision {args.bump_revision}"
    )


@command("LINEAGE", _PLACE)
def retire(args: Args) -> None:
    """Marks a lineage as no longer in use, so that a restore does not ask about it.

    # After a restore, retire the lost cluster's lineage
    kvnode backup retire L1-6683e5868ba478dc --archive backups/

    A lineage holds all backups of one cluster's data. A restored cluster begins a new one.
    `kvnode backup list` shows the names.

    This deletes nothing. The lineage can still be restored by its name, until --keep or --keep-last
    removes it. If it gets another change or backup, it becomes active again, so stop its archiver
    first. The last lineage can't be retired.
    """
    from kvnode.backup.restore.lineages import Lineages

    (name,) = positional(args, 1, "backup retire takes the name of one lineage")
    lineages = Lineages(open_archive(args))
    write_line(f"lineage {name} is retired at revision {lineages.retire(name).last}")
    _warn_of_doubt(args, lineages)


@command(
    "",
    _PLACE,
    Flag(
        "keep",
        "The retention period, such as 7d  [the archiver's]",
        default=0,
        metavar="DURATION",
        parse=_period_to_keep,
    ),
    switch("dry-run", "Print what would be removed, but remove nothing"),
)
def prune(args: Args) -> None:
    """Permanently removes expired files from a backup archive, to free space.

    # See what would be removed if you kept only a week
    kvnode backup prune --archive backups/ --keep 7d --dry-run

    # Remove it
    kvnode backup prune --archive backups/ --keep 7d

    `kvnode backup --follow` also removes expired files, but it waits for a day first.

    It needs no cluster and no free space. Each lineage's last state stays until you retire it.
    Backups that were taken without --follow stay too. --keep counts back from the last write to the
    archive.
    """
    from kvnode.backup import retention
    from kvnode.backup.clocks import ClockReadings, now_ms, storage_ms

    positional(args, 0, "backup prune takes only flags")
    archive = open_archive(args)
    if not archive.backups():
        raise Fault(f"there is no backup in {archive.storage.location}")
    now = ClockReadings(now_ms(), storage_ms(archive.storage))
    has_found = False
    for text in retention.prune(archive, round(args.keep * 1000), now, args.dry_run):
        write_line(text)
        has_found = True
    if not has_found:
        report(
            "Note: nothing has expired",
            "a shorter --keep removes more, but never the newest snapshot or later changes",
        )


backup = {
    "": take,
    "list": list_backups,
    "verify": verify,
    "restore": restore,
    "retire": retire,
    "prune": prune,
}
