"""The commands that read a source: `validate`, `diff` and `import`."""

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from io import BufferedReader
from itertools import chain
from typing import TYPE_CHECKING, Any, cast

from kvnode.base.errors import command_line_text
from kvnode.base.system.garbage_collection import rare_garbage_collection
from kvnode.base.text.times import When
from kvnode.cli.archive_flags import ARCHIVE_FLAGS, open_source
from kvnode.cli.fault import EXIT_ARGS, EXIT_INPUT, EXIT_IO, Fault
from kvnode.cli.flags import Args, Flag, command, positional, refuse_both, switch, when
from kvnode.cli.global_flags import GLOBAL, client_command, connect
from kvnode.cli.output.stdio import report, write_line
from kvnode.cli.pipeline.apply_plan import apply_plan, safeguard_options
from kvnode.cli.pipeline.environment_flags import (
    SOURCE_ENVIRONMENT_FLAGS,
    environment_directory,
    maybe_environment,
    patterns_to_exclude,
)
from kvnode.cli.pipeline.flags import (
    ALLOW_EMPTY_PARTS,
    EXCLUDE,
    FILE_FLAGS,
    REJECTS,
    SAFEGUARD_FLAGS,
    SOURCE_FLAGS,
    TARGET_FLAGS,
    TARGET_PREFIX,
    VALUE_FLAGS,
    WHEN_HELP,
    WRITE_FLAGS,
    exclude_patterns,
    parse_documents,
    require_shown,
    shown_changes,
    shown_keys,
)
from kvnode.cli.pipeline.resources import CALL_SECONDS, open_cluster

if TYPE_CHECKING:
    from kvnode.cli.pipeline.display import Display
    from kvnode.client.client import Client
    from kvnode.pipeline import Environment, Files, Plan
    from kvnode.pipeline.recorded_past import RecordedPast

_STORE_HAS_NO_FILES = "a store has no files, and is copied as it is; --exclude leaves out keys"
_NAME_THE_DIRECTORY = "an environment has its own layers; --env-dir DIR says where .kvnode.yml is"


@command(
    "[PATH|-]...",
    *SOURCE_ENVIRONMENT_FLAGS,
    switch("all-envs", "Check each environment of .kvnode.yml"),
    TARGET_PREFIX,
    *FILE_FLAGS,
    switch("show-keys", "List the merged keys, each with the file that it comes from"),
    *(flag._replace(help=flag.help.replace("old and new ", "")) for flag in VALUE_FLAGS),
)
def validate(args: Args) -> None:
    """Checks files as `kvnode import` would, without a server.

    # Check each environment that .kvnode.yml names
    kvnode validate --all-envs

    # See which layer gives each key its value
    kvnode validate --env production --show-keys

    # Check that a folder can be imported
    kvnode validate config/

    # Also check its values against a JSON Schema
    kvnode validate config/ --schema config.schema.json

    With --format files, it also checks the syntax of each file, by its extension.

    Exit status: 0 valid; 1 the schema is not usable; 3 invalid; 6 a file can't be read;
    128 wrong flags or arguments, or an option selects nothing.
    """
    if args.all_envs:
        _validate_environments(args)
    else:
        _validate(args)


def _validate_environments(args: Args) -> None:
    """Checks all of them, so that one run shows every problem."""
    from kvnode.pipeline import PipelineError, environment_names

    if args.env is not None or args.positional:
        raise Fault("--all-envs takes neither --env nor files", EXIT_ARGS, _NAME_THE_DIRECTORY)
    with _source_faults(args):
        names = environment_names(environment_directory(args), allow_links=args.allow_links)
    failures: dict[str, Fault | PipelineError | OSError] = {}
    for name in names:
        try:
            _validate(Args(**vars(args) | {"env": name}), label=f"{name}: ")
        except (Fault, PipelineError, OSError) as error:
            failures[name] = error
            report(f"{name}: {command_line_text(error)}")
    if failures:
        first = next(iter(failures.values()))
        status = first.status if isinstance(first, Fault) else EXIT_INPUT
        raise Fault(f"these environments are not valid: {', '.join(failures)}", status)


def _validate(args: Args, label: str = "") -> None:
    from kvnode import pipeline
    from kvnode.cli.pipeline.plan_text import key_lines, overriding_nothing_lines

    with _source_faults(args), rare_garbage_collection():
        validated = pipeline.validate(
            _files(args),
            prefix=args.prefix,
            schema=args.schema,
            override=args.override,
            max_record_bytes=args.max_record_bytes,
        )
    shown = shown_keys(args, validated.prefix)
    require_shown(
        shown, chain(validated.excluded, (key for key, _, _ in validated.entries())), None
    )
    for line in key_lines(validated, shown) if args.show_keys or shown else ():
        write_line(label + line)
    noun = "key" if validated.keys == 1 else "keys"
    write_line(f"{label}valid; {validated.keys:,} {noun}")
    for note in chain(validated.notes, overriding_nothing_lines(validated.overriding_nothing)):
        write_line(label + note)


@client_command(
    "[PATH|-]...",
    *SOURCE_ENVIRONMENT_FLAGS,
    *TARGET_FLAGS,
    *SOURCE_FLAGS,
    ALLOW_EMPTY_PARTS,
    *SAFEGUARD_FLAGS,
    *VALUE_FLAGS,
    when("at", f"Compare with the prefix as it was at {WHEN_HELP}"),
    *ARCHIVE_FLAGS,
    Flag(
        "save",
        "Save a plan for `kvnode import --plan`; it holds the new values",
        default=None,
        metavar="FILE",
    ),
)
def diff(args: Args) -> int:
    """Lists the keys that `kvnode import` would add (+), change (~) and delete (-).

    # Compare an environment of .kvnode.yml with the store
    kvnode diff --env production

    # Compare a folder with the store
    kvnode diff config/ --prefix /shop/ --prune --show-values

    # Save the difference as a plan, to publish it after a review
    kvnode diff config/ --prefix /shop/ --prune --save shop.plan

    # See what has changed in the last two hours
    kvnode diff --prefix /shop/ --at 2h

    Each new value is followed by the file that it comes from.

    With --at and without a source, it lists what has changed in the store since then. With
    --archive, the older side comes from there, and --at defaults to the archive's end.
    It needs only read permission. -w markdown prints a comment for a pull request.

    Exit status: 0 no difference; 1 different; 2 an error, records were skipped, or `import` with
    these flags would refuse; 128 wrong flags or arguments.
    """
    from kvnode.pipeline import PipelineError, plan_since

    refuse_both(args, "save", "at")
    refuse_both(args, "save", "archive")
    with open_cluster(args, allows_markdown=True) as (client, display):
        archive = open_source(args, display.progress)
        is_past = archive or args.at
        has_source = args.positional or _given_flags(args, SOURCE_ENVIRONMENT_FLAGS)
        if is_past and not has_source and not _given_source_flags(args):
            plan = plan_since(
                client,
                prefix=args.prefix,
                since=args.at,
                exclude=exclude_patterns(args),
                archive=archive,
                progress=display.progress,
            )
            display.remarks(plan)
        else:
            plan = _plan_import(args, archive or client, display, args.at)
        display.diff(plan, shown_changes(args, plan, archive or client), args.max_deletes)
        if plan.skipped:
            raise Fault("the diff is incomplete, because invalid records were skipped")
        try:
            if not is_past:  # nothing can be imported into the past
                plan.check(**safeguard_options(args))
        except PipelineError as error:
            raise Fault(f"`kvnode import` would refuse this: {error.flag_text}") from None
        if args.save is not None:
            plan.save(args.save, **safeguard_options(args))
    return 1 if plan.summary.total else 0


@client_command(
    "[PATH|-]...",
    *SOURCE_ENVIRONMENT_FLAGS,
    *TARGET_FLAGS,
    *SOURCE_FLAGS,
    ALLOW_EMPTY_PARTS,
    *WRITE_FLAGS,
    REJECTS,
    Flag(
        "plan", "Publish exactly this plan from `kvnode diff --save`", default=None, metavar="FILE"
    ),
)
def import_command(args: Args) -> int:
    """Publishes files, folders, standard input (-) or another store under a prefix.

    # Publish an environment, whose layers and prefix are in .kvnode.yml
    kvnode import --env production -m "Raise the pool size"

    # See what would make /shop/ equal to a folder
    kvnode import config/ --prefix /shop/ --prune --dry-run

    # Merge layers, of which the later one wins
    kvnode import base/ envs/production/ --override --prefix /production/

    # Store a sheet, with one key for each row
    kvnode import flags.csv --prefix /ui/ --key-template '{flag}' --value-field on

    # Publish a plan from `kvnode diff --save`
    kvnode import --plan shop.plan

    # Copy the keys from another store
    kvnode import --source-endpoints http://staging:2379 --prefix /shop/

    If config/db.yml has the line `pool: 20`, the key /shop/db/pool gets the value 20.

    An environment in .kvnode.yml ties its layers to their prefix. That file can also give a key
    template to some files only, so that a sheet and settings are published together.

    Each visible file of a folder is read or refused, unless you ignore it. An option that selects
    nothing is an error.

    It reads the whole source, and then writes the keys that differ in one revision. After any
    failure, run the same command again. A plan is refused if a key that it compared has changed.

    Exit status: 0 done; 1 not done; 3 invalid or skipped records; 5 stopped by SIGTERM; 6 a file
    can't be read; 7 unknown whether it was written; 8 partly written; 128 wrong flags or arguments.
    """
    with open_cluster(args) as (client, display):
        if args.plan is None:
            is_atomic_write = not (args.no_atomic or args.dry_run)
            plan = _plan_import(args, client, display, check_atomic=is_atomic_write)
        else:
            plan = _load_plan(args, client, display)
        if args.rejects is not None and not args.dry_run:
            plan.save_skipped(args.rejects)
        with _source_faults(args):
            apply_plan(args, plan, client, display)
    return EXIT_INPUT if plan.skipped else 0


def _plan_import(
    args: Args,
    client: Client | RecordedPast,
    display: Display,
    revision: When = 0,
    check_atomic: bool = False,
) -> Plan:
    from kvnode import pipeline
    from kvnode.pipeline.selection import nothing_selected

    source: Files | Environment | pipeline.Store
    with ExitStack() as stack:
        if args.source_endpoints is not None:
            positional(args, 0, "give either files or --source-endpoints, not both")
            if _given_flags(args, SOURCE_ENVIRONMENT_FLAGS):
                raise Fault("give either an environment or --source-endpoints, not both", EXIT_ARGS)
            for flag in _given_flags(args, FILE_FLAGS):
                if flag != "--schema":
                    raise nothing_selected(flag, _STORE_HAS_NO_FILES)
            source = pipeline.Store(
                stack.enter_context(_connect_source(args)), args.source_prefix, args.source_at
            )
        elif given := _given_source_flags(args):
            raise Fault(f"{given[0]} needs --source-endpoints", EXIT_ARGS)
        else:
            with _source_faults(args):
                source = _files(args)
        with _source_faults(args), rare_garbage_collection():
            exclude = exclude_patterns(args)
            if args.prune and args.prefix:  # an environment's export lacks its excluded keys
                exclude = patterns_to_exclude(args, args.prefix, (client, revision))
            plan = pipeline.plan(
                client,
                source,
                prefix=args.prefix,
                prune=args.prune,
                exclude=exclude,
                skip_existing=args.skip_existing,
                override=args.override,
                schema=args.schema,
                skip_invalid=args.on_error == "skip",
                max_record_bytes=args.max_record_bytes,
                revision=revision,
                check_atomic=check_atomic,
                progress=display.progress,
            )
    display.remarks(plan)
    return plan


def _load_plan(args: Args, client: Client, display: Display) -> Plan:
    from kvnode.pipeline import load_plan

    flags = [*SOURCE_ENVIRONMENT_FLAGS, TARGET_PREFIX, EXCLUDE, REJECTS, *SOURCE_FLAGS]
    given = args.positional or _given_flags(args, flags)
    if given:
        raise Fault(
            f"{given[0]} can't be used with --plan",
            EXIT_ARGS,
            "a plan has its own source and prefix; give them to `kvnode diff --save FILE`",
        )
    plan = load_plan(client, args.plan, progress=display.progress)
    display.remarks(plan)
    return plan


def _given_flags(args: Args, flags: Iterable[Flag]) -> list[str]:
    return [flag.spellings[-1] for flag in flags if getattr(args, flag.name) != flag.default]


def _given_source_flags(args: Args) -> list[str]:
    return _given_flags(args, (flag for flag in SOURCE_FLAGS if flag.name.startswith("source_")))


def _files(args: Args) -> Files | Environment:
    from kvnode.pipeline import Files

    if args.env is not None:
        positional(args, 0, "give either files or --env, not both", _NAME_THE_DIRECTORY)
    if environment := maybe_environment(args, **_file_options(args)):
        return environment
    if not args.positional and not _has_piped_input():
        hint = "name a file or a folder, or an environment with --env"
        raise Fault("no source is given", EXIT_ARGS, hint)
    return Files(*args.positional or ["-"], **_file_options(args))


def _file_options(args: Args) -> dict[str, Any]:
    return dict(
        format=args.format,
        strip_newline=args.strip_newline,
        allow_encrypted=args.allow_encrypted,
        allow_links=args.allow_links,
        exact=args.exact or None,
        lists=args.lists,
        json_depth=args.json_depth,
        file_names=False if args.no_file_names else None,
        empty_map=args.empty_map,
        documents=parse_documents(args.documents),
        key_template=args.key_template,
        value_field=args.value_field,
        encoding=args.encoding,
        inline_comments=args.inline_comments or None,
        ignore=() if args.ignore is None else args.ignore.split(","),
    )


@contextmanager
def _source_faults(args: Args) -> Iterator[None]:
    """Turns a SourceError into a Fault."""
    from kvnode.pipeline import SourceError

    try:
        yield
    except SourceError as error:
        unreadable = any(problem.unreadable for problem in error.problems)
        hint = ""
        missing = [path for path in args.positional if path != "-" and not os.path.exists(path)]
        if any(path.isdigit() for path in missing):
            hint = (
                "the arguments are files; `kvnode diff --at REVISION` shows what has changed "
                "since then, and `kvnode history --since FIRST --until LAST` lists a span"
            )
        elif missing and args.prefix:
            hint = "the arguments are files or folders on this machine"
        elif missing:
            hint = "the arguments are files; name a folder of keys with --prefix PREFIX"
        elif any(path.endswith("plan") for path in args.positional):
            hint = "`kvnode import --plan FILE` publishes a saved plan"
        raise Fault(error.flag_text, EXIT_IO if unreadable else EXIT_INPUT, hint) from None


def _has_piped_input() -> bool:
    """Returns whether standard input has at least one byte.

    In CI, `kvnode import $UNSET` has no argument, and an empty input that is no terminal. It must
    fail because no source is given, instead of importing an empty source.
    """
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
    return connect(Args(**flags), timeout=CALL_SECONDS)
