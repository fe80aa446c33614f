"""The `migrate` command: offline migration from a stopped etcd, or live from a running one.

A stopped etcd is converted in one step. For a running one, a migrator (--follow) on each machine
reads etcd's WAL, and keeps a kvnode data directory current. --finish then runs a two-phase commit.
It sets the fence, so that etcd refuses writes. If all migrators vote that they have the same data,
it writes the decision Go into etcd's Raft log, and they stop etcd.

kvnode/live_migration explains the protocol and its terms. In the shadow phase, before --finish, the
migrators compare their data with etcd's. A machine misses the decision if its etcd dies after the
vote. The operator then brings it evidence: a token from --status on another machine, which says
how far that one has come.

After Go, kvnode may have taken writes. So a failure from then on exits with 7 (unknown), and not
with 1, which tells a script that etcd still serves.
"""

import sys
from contextlib import closing
from dataclasses import asdict, fields
from shlex import quote
from typing import TYPE_CHECKING, NamedTuple

from kvnode.base import failpoint
from kvnode.base.errors import KvnodeError
from kvnode.base.fence import MANUAL_FENCE, is_fence
from kvnode.base.files.atomic_file import optional_folder_fsync
from kvnode.cli.confirmation import YES, confirm
from kvnode.cli.etcdctl.snapshot import (
    FOUNDING_CONFIGMAP,
    MEMBER_FLAGS,
    announce_member,
    identity_from,
)
from kvnode.cli.fault import EXIT_ARGS, EXIT_UNKNOWN, Fault
from kvnode.cli.flags import Args, CommandFunction, Flag, seconds, size, switch
from kvnode.cli.global_flags import client_command, connect, output
from kvnode.cli.output import formats
from kvnode.cli.output.stdio import report_warnings, write_line

if TYPE_CHECKING:
    from kvnode.client.client import Client
    from kvnode.live_migration.directory import MigrationDirectory

_FLAGS = (
    Flag(
        "source-data-dir",
        "etcd's data directory. For a stopped cluster, give those of a majority, separated by "
        "commas or by repeating the flag",
        metavar="DIR",
        repeats=True,
    ),
    Flag(
        "source-wal-dir",
        "The WAL directory for each --source-data-dir, if etcd has a --wal-dir",
        metavar="DIR",
        repeats=True,
    ),
    *MEMBER_FLAGS,
    FOUNDING_CONFIGMAP,
    switch("drop-v2-keys", "Migrate although etcd has keys of the v2 API, which are lost"),
    switch(
        "follow",
        "Live migration: replicate a running etcd member into --data-dir until the cutover",
    ),
    Flag(
        "snapshot",
        "The etcd snapshot that --follow starts from; use the same file on all machines",
        metavar="FILE",
    ),
    Flag("stop-command", "Executable file that stops this etcd member permanently", metavar="FILE"),
    seconds("compare-every", "How often --follow compares with etcd", 3600.0),
    size("quota-backend-bytes", "The quota of kvnode  [etcd's; 2GiB for etcd 3.5]", 0, least=-1),
    switch("status", "Show the shadow phase's report, and whether etcd or kvnode must serve"),
    switch(
        "finish", "Cut over: fence etcd, replace it on all machines, and wait until kvnode serves"
    ),
    Flag(
        "evidence",
        "With --finish: what --status prints on other machines, if this one can't decide",
        metavar="TOKEN",
        repeats=True,
    ),
    switch("abort", "Abort a cutover that is not decided yet, and lift its fence"),
    switch("fence", "Make a store refuse all writes, for a rollback to etcd"),
    switch("unfence", "Lift all fences, once every kvnode has stopped"),
    YES,
)


@client_command("", *_FLAGS)
def migrate(args: Args) -> None:
    """Migrates etcd's data to kvnode: keys, history, leases, users and alarms.

    # Offline migration: convert a stopped single node
    kvnode migrate --source-data-dir /var/lib/etcd --data-dir /var/lib/kvnode

    # Convert member n1 of three, from the directories of a majority
    kvnode migrate --source-data-dir n1.etcd,n2.etcd --name n1 \\
        --data-dir n1.kvnode

    # Live migration: follow a running member; do this on each machine
    kvnode migrate --follow --snapshot etcd.db \\
        --source-data-dir /var/lib/etcd --data-dir /var/lib/kvnode \\
        --stop-command ./stop-etcd

    # Read the report, then cut over the whole cluster
    kvnode migrate --status --data-dir /var/lib/kvnode
    kvnode migrate --finish --data-dir /var/lib/kvnode

    The old directory is not modified. Revisions are preserved, so watchers can resume. Members keep
    their IDs. For a stopped cluster, run it once for each --name, with the same --source-data-dir.
    With --initial-cluster, its members form a new cluster instead.

    In a live migration, writes pause for a few seconds. Before --finish, start `kvnode serve` on
    each migrator's --data-dir. It waits for the cutover. See docs/guides/migrate-from-etcd.md.
    """
    name = next((name for name in _MODES if name and getattr(args, name)), "")
    mode = _MODES[name]
    for flag in _FLAGS:
        is_given = getattr(args, flag.name) != flag.default
        if is_given and flag.name not in (name, *mode.required, *mode.optional):
            where = f"with --{name}" if name else "for a stopped etcd"
            raise Fault(f"{flag.spellings[-1]} can't be used {where}", EXIT_ARGS, _SEE_HELP)
        if not is_given and flag.name in mode.required:
            raise Fault(f"{flag.spellings[-1]} is missing", EXIT_ARGS, _SEE_HELP)
    mode.run(args)


def _say(line: str) -> None:
    write_line(line)
    sys.stdout.flush()


def _convert(args: Args) -> None:
    from kvnode.etcd_files.data_directory import best_of
    from kvnode.server.offline.restore import migrate, same_identity

    sources = [path for path in args.source_data_dir.split(",") if path]
    if not sources:
        raise Fault("--source-data-dir is missing", EXIT_ARGS, "give that of a stopped etcd")
    wal_dirs = [path for path in args.source_wal_dir.split(",") if path]
    # In a majority, the most up-to-date log by Raft's rule has every acknowledged write.
    with optional_folder_fsync(), best_of(sources, wal_dirs) as best:
        if args.initial_cluster:
            data_dir, identity = identity_from(args)
        else:
            identity = same_identity(best, args.name)
            if not args.data_dir and ("/" in identity.name or not identity.name.isprintable()):
                raise Fault(
                    f"the member's name {identity.name!r} can't name a directory",
                    EXIT_ARGS,
                    "choose one with --data-dir",
                )
            data_dir = args.data_dir or f"{identity.name}.kvnode"
        identity = migrate(
            best,
            data_dir,
            identity,
            wal_dir=args.wal_dir,
            keeps_members=not args.initial_cluster,
            drops_v2_keys=args.drop_v2_keys,
        )
        report_warnings(best.warnings())
        entries = len(best.log.entries)
    done = f"Migrated {best.path}, including {entries} entries of its WAL,"
    write_line(announce_member(args, done, data_dir, identity))


def _follow(args: Args) -> None:
    from kvnode.live_migration.migrator import Options, follow

    failpoint.arm("migrator")
    options = Options(**{field.name: getattr(args, field.name) for field in fields(Options)})
    with connect(args) as client:
        follow(options, client, _say)


def _status(args: Args) -> None:
    from kvnode.live_migration.directory import MigrationDirectory
    from kvnode.live_migration.shadow_phase import report, warnings
    from kvnode.live_migration.status import describe_node, read_status

    out = output(args, unsupported=["protobuf", "fields", "table"])
    directory = MigrationDirectory(args.data_dir)
    status = read_status(directory)
    node = describe_node(directory)
    if out.name == "json":
        values = status._asdict() | asdict(status.progress)
        # `fences` only serves to resume reading the WAL. The other two are printed in another form.
        del values["progress"], values["fences"], values["limit_warnings"]
        formats.print_json(values | {"node": node, "warnings": warnings(status.progress)})
    else:
        lines = f"{status.verdict}: {status.advice}", node, *report(status.progress)
        write_line("\n".join([*lines, f"Evidence: {status.evidence}"]))


def _finish(args: Args) -> None:
    from kvnode.live_migration.directory import MigrationDirectory
    from kvnode.live_migration.finisher import wait_for_kvnode
    from kvnode.live_migration.status import add_evidence, read_status

    directory = MigrationDirectory(args.data_dir)
    with connect(args) as client:
        if args.evidence:
            add_evidence(directory, args.evidence.split(","))
            _require_go(directory)
        else:
            try:
                _decide(args, directory, client)
            except KvnodeError, OSError:  # Another run may have decided, and stopped etcd.
                if not read_status(directory).may_have_go:
                    raise
                _require_go(directory)
        _say("Go: waiting until kvnode serves on all machines")
        try:
            why_not = wait_for_kvnode(directory, client)
        except (KvnodeError, OSError) as error:  # Status 1 would say that etcd still serves.
            why_not = str(error)
    if why_not:
        raise Fault(
            f"the cutover is decided, but kvnode does not serve on all machines: {why_not}",
            EXIT_UNKNOWN,
            "don't lift etcd's fence, because kvnode may have taken writes. On each machine, run "
            f"`kvnode migrate --status --data-dir {quote(args.data_dir)}`, and read the logs of "
            "the migrator and the node. Remove the cause, restart both, and repeat this command. "
            "See docs/guides/migrate-from-etcd.md#if-the-cutover-fails",
        )
    _say("Moved: kvnode serves on all machines")


def _require_go(directory: MigrationDirectory) -> None:
    from kvnode.live_migration.protocol import StoreToServe
    from kvnode.live_migration.status import read_status

    status = read_status(directory)
    if status.verdict is not StoreToServe.KVNODE:
        raise Fault(f"{status.verdict}: {status.advice}", EXIT_UNKNOWN)


def _decide(args: Args, directory: MigrationDirectory, client: Client) -> None:
    from kvnode.live_migration.directory import MigrationProgress
    from kvnode.live_migration.finisher import Finisher
    from kvnode.live_migration.protocol import Phase
    from kvnode.live_migration.shadow_phase import report

    failpoint.arm("finisher")
    with closing(Finisher(directory, client)) as finisher:
        since = finisher.catch_up()  # a log index; comparisons before it don't count
        _say("Waiting until all migrators have caught up, and have compared with etcd")
        finisher.wait_until_ready(since)
        _say("\n".join(report(directory.read(MigrationProgress))))
        if not args.yes:
            _say(
                "Writes will fail for a few seconds, and kvnode will replace etcd on all machines."
            )
            confirm()
            finisher.wait_until_ready(since)  # a migrator may have failed while the prompt waited
        attempt = finisher.decide()
    if attempt.phase is not Phase.GO:
        raise Fault(
            f"the cutover was aborted: {attempt.why_aborted}", hint="etcd takes writes again"
        )


def _abort(args: Args) -> None:
    from kvnode.live_migration.directory import MigrationDirectory
    from kvnode.live_migration.finisher import Finisher

    with (
        connect(args) as client,
        closing(Finisher(MigrationDirectory(args.data_dir), client)) as finisher,
    ):
        finisher.abort()
    _say("Aborted: no attempt fences etcd")


def _fence(args: Args) -> None:
    with connect(args) as client:
        if not args.yes:
            _say("The store will refuse all writes, until `kvnode migrate --unfence`.")
            confirm()
        # The alarm names a member that does not exist, which tells it from real corruption.
        revision = client.alarms("ACTIVATE", "CORRUPT", MANUAL_FENCE).header.revision
    _say(f"Fenced at revision {revision}")


def _unfence(args: Args) -> None:
    with connect(args) as client:
        alarms = client.alarms(alarm="CORRUPT").alarms
        fences = [alarm.member_id for alarm in alarms if is_fence(alarm.member_id)]
        if fences and not args.yes:
            _say("This store will take writes again. The other must have stopped on all machines.")
            confirm()
        for fence in fences:
            client.alarms("DEACTIVATE", "CORRUPT", fence)
    _say("Lifted the fence" if fences else "There is no fence")


class _Mode(NamedTuple):
    """What a switch selects, and the flags that go with it."""

    run: CommandFunction
    required: tuple[str, ...] = ()
    optional: tuple[str, ...] = ()


_SEE_HELP = "`kvnode migrate --help` has examples"
_MODES = {
    "": _Mode(
        _convert,
        ("source_data_dir",),
        (
            "source_wal_dir",
            "drop_v2_keys",
            FOUNDING_CONFIGMAP.name,
            *(flag.name for flag in MEMBER_FLAGS),
        ),
    ),
    "follow": _Mode(
        _follow,
        ("source_data_dir", "data_dir"),
        (
            "source_wal_dir",
            "wal_dir",
            "snapshot",
            "stop_command",
            "compare_every",
            "drop_v2_keys",
            "quota_backend_bytes",
        ),
    ),
    "status": _Mode(_status, ("data_dir",)),
    "finish": _Mode(_finish, ("data_dir",), ("evidence", "yes")),
    "abort": _Mode(_abort, ("data_dir",)),
    "fence": _Mode(_fence, optional=("yes",)),
    "unfence": _Mode(_unfence, optional=("yes",)),
}
