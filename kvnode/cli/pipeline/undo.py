"""The commands that undo changes: `revert` and `rollback`."""

import re

from kvnode.base.text.times import format_iso
from kvnode.cli.archive_flags import ARCHIVE_FLAGS, open_source
from kvnode.cli.fault import EXIT_ARGS, Fault
from kvnode.cli.flag_suggestions import REVERT_OR_ROLLBACK
from kvnode.cli.flags import Args, Flag, switch, when
from kvnode.cli.global_flags import client_command
from kvnode.cli.output.stdio import report
from kvnode.cli.pipeline.apply_plan import apply_plan
from kvnode.cli.pipeline.environment_flags import (
    TARGET_ENVIRONMENT_FLAGS,
    maybe_environment,
    patterns_to_exclude,
    without_allow_links,
)
from kvnode.cli.pipeline.flags import TARGET_FLAGS, WHEN_HELP, WRITE_FLAGS, folder
from kvnode.cli.pipeline.resources import open_cluster

_ALLOW_EMPTY = switch("allow-empty", "Let a source without any key prune the whole prefix")


@client_command(
    "REVISION|FIRST-LAST...",
    *TARGET_ENVIRONMENT_FLAGS,
    *TARGET_FLAGS,
    *WRITE_FLAGS,
    _ALLOW_EMPTY,
    *ARCHIVE_FLAGS,
    Flag(
        "digest",
        "Revert only if the cluster and the change match this digest from a printed undo command",
        default=None,
        metavar="HEX",
    ),
)
@without_allow_links()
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
    environment = maybe_environment(args)
    with open_cluster(args) as (client, display):
        plan = pipeline.plan_revert(
            client,
            revisions,
            prefix=args.prefix,
            exclude=patterns_to_exclude(args, args.prefix, (client, 0)),
            environment=environment,
            digest=args.digest,
            archive=open_source(args, display.progress),
            progress=display.progress,
        )
        display.remarks(plan)
        apply_plan(args, plan, client, display)


def _parse_revisions(text: str) -> range:
    match = re.fullmatch(r"([0-9]{1,18})(?:-([0-9]{1,18}))?", text)
    if match:
        first, last = int(match[1]), int(match[2] or match[1])
        if first <= last:
            return range(first, last + 1)
    raise Fault(
        f'expected a revision such as 42, or a range such as 42-57, but got "{text}"',
        EXIT_ARGS,
        REVERT_OR_ROLLBACK,
    )


@client_command(
    "[FOLDER/]",
    when("at", f"Return to {WHEN_HELP}"),
    *TARGET_ENVIRONMENT_FLAGS,
    *TARGET_FLAGS,
    *WRITE_FLAGS,
    _ALLOW_EMPTY,
    *ARCHIVE_FLAGS,
)
@without_allow_links()
def rollback(args: Args) -> None:
    """Returns a prefix to an earlier revision or time, by writing a new revision.

    # See what a rollback to revision 41 would change
    kvnode rollback --prefix /shop/ --at 41 --dry-run

    # Undo all changes of the last two hours
    kvnode rollback --prefix /shop/ --at 2h -m "The pool was too large"

    # Roll back one service of an environment, except its excluded keys
    kvnode rollback --env production --prefix /production/cart/ --at 2h

    # Roll back to before the last compaction, using a backup archive
    kvnode rollback --prefix /shop/ --at 3d --archive s3://bucket/folder

    Keys that were created since are deleted, unless they are leased or excluded. A key that had a
    lease then is not restored. The exit statuses are those of `kvnode import`.
    """
    from kvnode import pipeline

    prefix, environment = folder(args, REVERT_OR_ROLLBACK), maybe_environment(args)
    with open_cluster(args) as (client, display):
        archive = open_source(args, display.progress)
        plan = pipeline.plan_rollback(
            client,
            prefix=prefix,
            exclude=patterns_to_exclude(args, prefix, (client, 0), (archive or client, args.at)),
            environment=environment,
            to=args.at,
            archive=archive,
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
        apply_plan(args, plan, client, display)
