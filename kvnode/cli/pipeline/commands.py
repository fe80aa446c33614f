"""The commands that kvnode.pipeline serves: `import`, `diff`, `history`, `du` and their relatives.

`kvnode.pipeline` is imported only when a command runs, because it needs the `import` extra.
"""

from __future__ import annotations

import gc
import os
import re
import signal
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from io import BufferedReader
from typing import TYPE_CHECKING, Any, cast

from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from kvnode.base.text.times import When, format_iso
from kvnode.cli.commands.backup_flags import ARCHIVE_FLAGS, open_source
from kvnode.cli.fault import (
    EXIT_ARGS,
    EXIT_INPUT,
    EXIT_INTERRUPTED,
    EXIT_IO,
    EXIT_PARTIAL,
    EXIT_UNKNOWN,
    Fault,
)
from kvnode.cli.flags import (
    Args,
    Flag,
    command,
    number,
    positional,
    refuse_both,
    when,
)
from kvnode.cli.guesses import REVERT_OR_ROLLBACK
from kvnode.cli.output.printing import report, write_line
from kvnode.cli.output.progress_bar import PROGRESS_FLAGS, wants_bar
from kvnode.cli.pipeline.flags import (
    EXCLUDE,
    FILE_FLAGS,
    LISTS,
    PREFIX,
    REJECTS,
    SAFEGUARD_FLAGS,
    SHOW_VALUES,
    SOURCE_FLAGS,
    TARGET_FLAGS,
    WRITE_FLAGS,
    parse_documents,
)
from kvnode.cli.session import GLOBAL, client_command, connect, output
from kvnode.cli.session import flag as global_flag

if TYPE_CHECKING:
    from kvnode.cli.pipeline.output import Display
    from kvnode.client.client import Client
    from kvnode.pipeline import Files, Plan, Usage
    from kvnode.pipeline.archives import RecordedPast

_CALL_SECONDS = 30.0
_HISTORY_ON_TERMINAL = 20  # revisions
_A_WHEN = "a revision, or a time such as 2027-01-05T12:00Z or 2h (ago)"


@command("[PATH|-]...", PREFIX, *FILE_FLAGS)
def validate(args: Args) -> None:
    """Checks files as `kvnode import` would, without a server.

    # Check that a folder can be imported
    kvnode validate config/

    # Also check its values against a JSON Schema
    kvnode validate config/ --schema config.schema.json

    With --format files, it also checks the syntax of each file, by its extension.

    Exit status: 0 valid; 1 the schema is not usable; 3 invalid; 6 a file can't be read.
    """
    from kvnode import pipeline

    with _source_faults(args):
        found = pipeline.validate(
            _files(args),
            prefix=args.prefix,
            schema=args.schema,
            override=args.override,
            max_record_bytes=args.max_record_bytes,
        )
    for warning in found.warnings:
        report(f"Warning: {warning}")
    noun = "key" if found.keys == 1 else "keys"
    write_line(f"valid; {found.keys:,} {noun}")


@client_command(
    "[PATH|-]...",
    *TARGET_FLAGS,
    *SOURCE_FLAGS,
    *SAFEGUARD_FLAGS,
    SHOW_VALUES,
    when("at", f"Compare with the prefix as it was at {_A_WHEN}"),
    *ARCHIVE_FLAGS,
    Flag("save", "Save a plan for `kvnode import --plan`; it holds the values", None, "FILE"),
)
def diff(args: Args) -> int:
    """Lists the keys that `kvnode import` would add (+), change (~) and delete (-).

    # Compare a folder with the store
    kvnode diff config/ --prefix /shop/ --prune --show-values

    # Save the difference as a plan, to publish it after a review
    kvnode diff config/ --prefix /shop/ --prune --save shop.plan

    # See what has changed in the last two hours
    kvnode diff --prefix /shop/ --at 2h

    With --at and without a source, it lists what has changed in the store since then. With
    --archive, the older side comes from there, and --at defaults to the archive's end.
    It needs only read permission. -w markdown prints a comment for a pull request.

    Exit status: 0 no difference; 1 different; 2 an error, records were skipped, or `import` with
    these flags would refuse; 128 wrong flags or arguments.
    """
    from kvnode.pipeline import PipelineError, plan_since

    refuse_both(args, "save", "at")
    refuse_both(args, "save", "archive")
    with _session(args, allows_markdown=True) as (client, display):
        archive = open_source(args, display.progress)
        is_past = archive or args.at
        if is_past and not args.positional and not _given_source_flags(args):
            plan = plan_since(
                client,
                prefix=args.prefix,
                since=args.at,
                exclude=_patterns(args),
                archive=archive,
                progress=display.progress,
            )
            display.remarks(plan)
        else:
            plan = _plan_import(args, archive or client, display, args.at)
        display.diff(plan, args.show_values)
        if plan.skipped:
            raise Fault("the diff is incomplete, because invalid records were skipped")
        try:
            if not is_past:  # nothing can be imported into the past
                plan.check(**_safeguards(args))
        except PipelineError as error:
            raise Fault(f"`kvnode import` would refuse this: {error}") from None
        if args.save is not None:
            plan.save(args.save, **_safeguards(args))
    return 1 if plan.summary.total else 0


@client_command(
    "[PATH|-]...",
    *TARGET_FLAGS,
    *SOURCE_FLAGS,
    *WRITE_FLAGS,
    REJECTS,
    Flag("plan", "Publish exactly this plan from `kvnode diff --save`", None, "FILE"),
)
def import_command(args: Args) -> int:
    """Publishes files, folders, standard input (-) or another store under a prefix.

    # See what would change
    kvnode import config/ --prefix /shop/ --dry-run

    # Make /shop/ equal to the folder, and delete its other keys
    kvnode import config/ --prefix /shop/ --prune -m "Raise the pool size"

    # Publish a plan from `kvnode diff --save`
    kvnode import --plan shop.plan

    # Copy the keys from another store
    kvnode import --source-endpoints http://staging:2379 --prefix /shop/

    If config/db.yml has the line `pool: 20`, the key /shop/db/pool gets the value 20.

    It reads the whole source, and then writes the keys that differ in one revision. After any
    failure, run the same command again. A plan is refused if a key that it compared has changed.

    Exit status: 0 done; 1 not done; 3 invalid or skipped records; 5 interrupted; 6 a file can't
    be read; 7 unknown whether it was written; 8 partly written; 128 wrong flags or arguments.
    """
    with _session(args) as (client, display):
        if args.plan is None:
            plan = _plan_import(args, client, display)
        else:
            plan = _load_plan(args, client, display)
        if args.rejects is not None and not args.dry_run:
            plan.save_skipped(args.rejects)
        _apply(args, plan, display)
    return EXIT_INPUT if plan.skipped else 0


@client_command(
    "REVISION|FIRST-LAST...",
    *TARGET_FLAGS,
    *WRITE_FLAGS,
    *ARCHIVE_FLAGS,
    Flag("digest", "Refuse any other cluster or change; a printed undo has it", None, "HEX"),
)
def revert(args: Args) -> None:
    """Undoes the changes of a revision, by writing a new one.

    # See what undoing revision 42 would change
    kvnode revert 42 --prefix /shop/ --dry-run

    # Undo revisions 42 to 45; `kvnode history` shows the numbers
    kvnode revert 42-45 --prefix /shop/ -m "The pool was too large"

    It touches only the keys that these revisions changed, and refuses if one of them has changed
    since. To undo that later change too, name both revisions: `kvnode revert 42 47`. A range
    includes both ends. The exit statuses are those of `kvnode import`.
    """
    from kvnode import pipeline

    revisions = [*map(_parse_revisions, args.positional or [""])]
    with _session(args) as (client, display):
        plan = pipeline.plan_revert(
            client,
            revisions,
            prefix=args.prefix,
            exclude=_patterns(args),
            digest=args.digest,
            archive=open_source(args, display.progress),
            progress=display.progress,
        )
        display.remarks(plan)
        _apply(args, plan, display)


@client_command("", when("at", f"Return to {_A_WHEN}"), *TARGET_FLAGS, *WRITE_FLAGS, *ARCHIVE_FLAGS)
def rollback(args: Args) -> None:
    """Returns a prefix to an earlier revision or time, by writing a new revision.

    # See what going back to revision 41 would change
    kvnode rollback --prefix /shop/ --at 41 --dry-run

    # Undo all changes of the last two hours
    kvnode rollback --prefix /shop/ --at 2h -m "The pool was too large"

    # Go back further than the cluster remembers
    kvnode rollback --prefix /shop/ --at 3d --archive s3://bucket/folder

    Keys that were created since are deleted, unless they are leased or excluded. The exit
    statuses are those of `kvnode import`.
    """
    from kvnode import pipeline

    with _session(args) as (client, display):
        plan = pipeline.plan_rollback(
            client,
            prefix=args.prefix,
            to=args.at,
            exclude=_patterns(args),
            archive=open_source(args, display.progress),
            progress=display.progress,
        )
        display.remarks(plan)
        if plan.is_empty and not args.allow_empty:
            raise Fault(
                "nothing was rolled back",
                hint="for one key, `kvnode history KEY` lists "
                "its revisions, and `kvnode revert REVISION` undoes one",
            )
        if not isinstance(args.at, int):
            report(f"Note: {format_iso(args.at)} means revision {plan.source_revision}")
        _apply(args, plan, display)


@client_command(
    "[KEY]",
    *TARGET_FLAGS,
    number(
        "limit",
        "List only so many of the newest revisions; 0 lists all  "
        f"[{_HISTORY_ON_TERMINAL} on a terminal; all for a pipe or -w json]",
        None,
        0,
    ),
    Flag("author", "List only the revisions of this user, certificate or address", None, "NAME"),
    when("since", f"Begin with {_A_WHEN}", begins=True),
    when("until", "End with this revision or time"),
    SHOW_VALUES,
    *ARCHIVE_FLAGS,
)
def history(args: Args) -> None:
    """Lists who changed which keys, when and why. The newest change comes first.

    # See the last ten changes in a folder
    kvnode history --prefix /shop/ --limit 10

    # See the old and new values of one key
    kvnode history /shop/db/pool --show-values

    # See what alice has changed in the last week
    kvnode history --prefix /shop/ --author alice --since 7d

    The cluster forgets its history at a compaction. --archive reads older changes from a backup,
    and needs no cluster. If a part of the period after --since is missing, the command lists the
    rest and exits with 1.
    """
    from kvnode import pipeline

    key = "".join(positional(args, 0, "history takes one key", "use --prefix for more", optional=1))
    with _reading(args) as (store, display):
        limit = args.limit
        if limit is None and sys.stdout.isatty() and output(args).name == "simple":
            limit = _HISTORY_ON_TERMINAL
        found = pipeline.history(
            store,
            prefix=args.prefix,
            key=os.fsencode(key),
            exclude=_patterns(args),
            limit=limit or None,
            since=args.since,
            until=args.until,
            author=args.author,
            progress=display.progress,
        )
        filtered = args.since or args.until or args.author is not None
        nothing = "matches the filters" if filtered else "was found"
        values = pipeline.history_values(store, found) if args.show_values else None
        display.history(found, values, f"no revision {nothing}{_scope_hint(key, args.prefix)}")
    reached_limit = bool(limit) and len(found.revisions) == limit
    if reached_limit and args.limit is None:
        report(f"Note: on a terminal the list stops after {limit} revisions; --limit 0 lists all")
    if args.since and found.compacted and not reached_limit:
        raise Fault(
            "the list is incomplete, because the period begins before the oldest history",
            hint=f"--since {found.compacted} lists all that is left",
        )
    if args.since and any(gap.is_hole for gap in found.gaps):
        raise Fault(
            "the list may be incomplete, because the archive has a gap in this period",
            hint="`kvnode backup list` shows the periods without one",
        )


@client_command("[KEY]", *TARGET_FLAGS, when("at", f"Read at {_A_WHEN}"))
def blame(args: Args) -> None:
    """Lists each key with the revision, time, author and message of its last change.

    # See who last changed each key in a folder
    kvnode blame --prefix /shop/

    # See who had set the value that a key had two hours ago
    kvnode blame /shop/db/pool --at 2h

    A key keeps its time and author through compaction.
    """
    from kvnode import pipeline

    key = "".join(positional(args, 0, "blame takes one key", "use --prefix for more", optional=1))
    if sys.stdout.isatty():
        args.progress = False  # a bar would mix with the data
    with _session(args) as (client, display):
        display.blame(
            pipeline.blame(
                client,
                prefix=args.prefix,
                key=os.fsencode(key),
                exclude=_patterns(args),
                revision=args.at,
                progress=display.progress,
            ),
            f"no key matches{_scope_hint(key, args.prefix)}",
        )


@client_command(
    "",
    *TARGET_FLAGS,
    Flag(
        "format",
        "jsonl, yaml, json, env, properties or files  [by extension, or jsonl]",
        None,
        "WORD",
    ),
    Flag("allow", "For env, protected variables that keys may set", "", "NAMES", repeats=True),
    Flag("output o", "File to write, or a new folder for --format files  [-]", "-", "PATH"),
    LISTS,
    when("at", f"Export the keys as they were at {_A_WHEN}"),
    *ARCHIVE_FLAGS,
)
def export(args: Args) -> None:
    """Writes the keys under a prefix to a file, or prints them.

    # Print a folder of keys as YAML
    kvnode export --prefix /shop/ --format yaml

    # Save it as it was a week ago
    kvnode export --prefix /shop/ --at 7d --output shop.jsonl

    All keys are read at the same revision. Keys with a lease are left out.

    Names are relative to the prefix, so give --prefix again when you import them.
    """
    from kvnode import pipeline

    if args.output == "-" and sys.stdout.isatty():
        args.progress = False  # a bar would mix with the data
    with _reading(args) as (store, display):
        display.exported(
            pipeline.export(
                store,
                sys.stdout.buffer if args.output == "-" else args.output,
                prefix=args.prefix,
                format=args.format,
                revision=args.at,
                exclude=_patterns(args),
                lists=args.lists or "json",
                allow=args.allow.split(","),
                progress=display.progress,
            )
        )


@client_command(
    "",
    PREFIX,
    Flag("snapshot", "Read this snapshot instead of a running store", None, "FILE"),
    number("depth", "List folders down to so many levels below the prefix  [2]", 2, 0),
    number("limit", "List only so many of the largest folders (0 = all)  [20]", 20, 0),
    number("top", "List so many of the largest and the most often written keys  [10]", 10, 0),
    *PROGRESS_FLAGS,
)
def du(args: Args) -> None:
    """Shows which folders and keys fill the store, and which change most often.

    # Find what takes the space
    kvnode du

    # Look into one folder
    kvnode du --prefix /shop/ --depth 1

    Sizes are those of keys and values. History is what a compaction would free. It reads all
    values below the prefix and writes nothing, so it also works when the store is full.
    """
    from kvnode import pipeline

    options = {
        "prefix": args.prefix,
        "depth": args.depth,
        "limit": args.limit or None,
        "top": args.top,
    }
    with _display(args) as display, _without_garbage_collection():
        if args.snapshot is not None:
            found = _snapshot_usage(args.snapshot, display, options)
        else:
            with connect(args, timeout=_CALL_SECONDS) as client, _prefix_hint():
                found = pipeline.usage(client, progress=display.progress, **options)
        display.usage(found)


def _snapshot_usage(path: str, display: Display, options: dict[str, Any]) -> Usage:
    from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile
    from kvnode.etcd_snapshot.meta_bucket import read_meta
    from kvnode.pipeline.reports.disk_usage import usage_of_records
    from kvnode.pipeline.reports.snapshot_records import read_records

    with closing(EtcdDatabaseFile(path)) as source:
        if source.has_checksum:
            display.progress("checking", 0, None)
            source.check()
        return usage_of_records(
            read_records(source, partial(display.progress, "reading")),
            compacted=read_meta(source.file).compacted,
            progress=display.progress,
            **options,
        )


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Records form no cycles, and searching them for some takes a quarter of the time."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


@contextmanager
def _prefix_hint() -> Iterator[None]:
    try:
        yield
    except RequestError as error:
        if error.code != Code.PERMISSION_DENIED:
            raise
        raise Fault(
            str(error),
            hint="name a folder that you may read completely, as in "
            "`kvnode du --prefix /shop/`; `kvnode role get ROLE` lists them",
        ) from None


@contextmanager
def _session(args: Args, allows_markdown: bool = False) -> Iterator[tuple[Client, Display]]:
    with _display(args, allows_markdown) as display, connect(args, timeout=_CALL_SECONDS) as client:
        yield client, display


@contextmanager
def _reading(args: Args) -> Iterator[tuple[Client | RecordedPast, Display]]:
    """Like `_session`, but opens --archive instead of a connection if it is given."""
    with _display(args) as display, ExitStack() as stack:
        archive = open_source(args, display.progress)
        yield archive or stack.enter_context(connect(args, timeout=_CALL_SECONDS)), display


@contextmanager
def _display(args: Args, allows_markdown: bool = False) -> Iterator[Display]:
    from kvnode.cli.pipeline.output import Display

    if allows_markdown and global_flag(args, "write_out") == "markdown":
        format = "markdown"
    else:
        format = output(args, "fields", "protobuf", "table").name
    display = Display(format, wants_bar(args))
    try:
        yield display
    finally:
        display.remove_bar()


def _scope_hint(key: str, prefix: bytes) -> str:
    """A key that was given as a folder matches nothing, and so does a folder given as a key."""
    if key:
        return "; for a folder, use --prefix"
    return "" if prefix[-1:] in (b"", b"/") else "; for one key, leave out --prefix"


def _patterns(args: Args) -> list[bytes]:
    return [] if args.exclude is None else os.fsencode(args.exclude).split(b",")


def _parse_revisions(text: str) -> range:
    match = re.fullmatch(r"([0-9]{1,18})(?:-([0-9]{1,18}))?", text)
    if match and (revisions := range(int(match[1]), int(match[2] or match[1]) + 1)):
        return revisions
    raise Fault(
        f'expected a revision such as 42, or a range such as 42-57, but got "{text}"',
        EXIT_ARGS,
        REVERT_OR_ROLLBACK,
    )


def _plan_import(
    args: Args, client: Client | RecordedPast, display: Display, revision: When = 0
) -> Plan:
    from kvnode import pipeline

    source: pipeline.Files | pipeline.Store
    with ExitStack() as stack:
        if args.source_endpoints is not None:
            positional(args, 0, "give either files or --source-endpoints, not both")
            source = pipeline.Store(
                stack.enter_context(_connect_source(args)), args.source_prefix, args.source_at
            )
        elif given := _given_source_flags(args):
            raise Fault(f"{given[0]} needs --source-endpoints", EXIT_ARGS)
        else:
            source = _files(args)
        with _source_faults(args):
            plan = pipeline.plan(
                client,
                source,
                prefix=args.prefix,
                prune=args.prune,
                exclude=_patterns(args),
                skip_existing=args.skip_existing,
                override=args.override,
                schema=args.schema,
                skip_invalid=args.on_error == "skip",
                max_record_bytes=args.max_record_bytes,
                revision=revision,
                progress=display.progress,
            )
    display.remarks(plan)
    return plan


def _load_plan(args: Args, client: Client, display: Display) -> Plan:
    from kvnode.pipeline import load_plan

    if given := args.positional or _given(args, [PREFIX, EXCLUDE, REJECTS, *SOURCE_FLAGS]):
        raise Fault(
            f"{given[0]} can't be used with --plan",
            EXIT_ARGS,
            "a plan has its own source and prefix; give them to `kvnode diff --save FILE`",
        )
    plan = load_plan(client, args.plan, progress=display.progress)
    display.remarks(plan)
    return plan


def _given(args: Args, flags: Iterable[Flag]) -> list[str]:
    return [flag.spellings[-1] for flag in flags if getattr(args, flag.name) != flag.default]


def _given_source_flags(args: Args) -> list[str]:
    return _given(args, (flag for flag in SOURCE_FLAGS if flag.name.startswith("source_")))


def _files(args: Args) -> Files:
    from kvnode.pipeline import Files

    if not args.positional and not _has_piped_input():
        raise Fault("no source is given", EXIT_ARGS, "name a file or a folder")
    return Files(
        *args.positional or ["-"],
        format=args.format,
        strip_newline=args.strip_newline,
        allow_encrypted=args.allow_encrypted,
        allow_links=args.allow_links,
        lists=args.lists,
        json_depth=args.json_depth,
        file_names=False if args.no_file_names else None,
        empty_map=args.empty_map,
        documents=parse_documents(args.documents),
        ignore=args.ignore.split(",") if args.ignore else (),
    )


@contextmanager
def _source_faults(args: Args) -> Iterator[None]:
    from kvnode.pipeline import SourceError

    try:
        yield
    except SourceError as error:
        unreadable = any(problem.unreadable for problem in error.problems)
        hint = ""
        if not all(path == "-" or os.path.exists(path) for path in args.positional):
            hint = "the arguments are files; name a folder of keys with --prefix PREFIX"
        elif any(path.endswith("plan") for path in args.positional):
            hint = "`kvnode import --plan FILE` publishes a saved plan"
        raise Fault(str(error), EXIT_IO if unreadable else EXIT_INPUT, hint) from None


def _has_piped_input() -> bool:
    """In CI, `kvnode import $UNSET` has empty input. That must not count as an empty source."""
    if sys.stdin.isatty():
        return False
    return cast(BufferedReader, sys.stdin.buffer).peek(1) != b""


def _connect_source(args: Args) -> Client:
    """The source gets none of the target's credentials, not even from a variable."""
    flags = {flag.name: getattr(args, f"source_{flag.name}", "") for flag in GLOBAL}
    flags.update(
        endpoints=args.source_endpoints,
        command_timeout=args.command_timeout,
        insecure_transport=True,
    )
    return connect(Args(**flags), timeout=_CALL_SECONDS)


def _safeguards(args: Args) -> dict[str, Any]:
    return {
        "atomic": not args.no_atomic,
        "max_deletes": args.max_deletes,
        "allow_empty_source": args.allow_empty,
    }


def _apply(args: Args, plan: Plan, display: Display) -> None:
    from kvnode.cli.pipeline.undo_command import undo_command
    from kvnode.pipeline import PartialWriteError, UnknownOutcomeError

    safeguards = _safeguards(args)
    if args.dry_run:
        display.diff(plan, args.show_values)
        plan.check(**safeguards)
        return
    again = "run the same command again to finish"
    # A cancelled CI job gets SIGTERM, and its log should say what was written.
    handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    succeeded = False
    try:
        plan.apply(**safeguards, max_rate=args.max_rate, message=args.message)
        succeeded = True
    except UnknownOutcomeError as error:
        raise Fault(
            str(error),
            EXIT_UNKNOWN,
            f"`kvnode history` shows what was written after revision {plan.revision}; {again}",
        ) from None
    except PartialWriteError as error:
        raise Fault(str(error), EXIT_PARTIAL, again) from None
    except KeyboardInterrupt as error:
        (outcome,) = getattr(error, "__notes__", ["nothing was written"])
        raise Fault(f"interrupted; {outcome}", EXIT_INTERRUPTED, again) from None
    finally:
        signal.signal(signal.SIGTERM, handler)
        if (result := plan.result) and (succeeded or result.total or result.unknown):
            display.result(result, undo_command(args, result))
