"""The commands that tell who changed a key: `history` and `blame`."""

import sys

from kvnode.cli.archive_flags import ARCHIVE_FLAGS
from kvnode.cli.fault import Fault
from kvnode.cli.flags import Args, Flag, number, when
from kvnode.cli.global_flags import client_command, output
from kvnode.cli.output.stdio import report
from kvnode.cli.pipeline.flags import (
    TARGET_FLAGS,
    VALUE_FLAGS,
    WHEN_HELP,
    exclude_patterns,
    key_or_folder,
    require_shown,
    shown_keys,
)
from kvnode.cli.pipeline.resources import open_cluster, open_cluster_or_archive

_HISTORY_ON_TERMINAL = 20  # revisions


@client_command(
    "[KEY|FOLDER/]",
    *TARGET_FLAGS,
    number(
        "limit",
        "List only this many of the newest revisions; 0 lists all  "
        f"[{_HISTORY_ON_TERMINAL} on a terminal; all for a pipe or -w json]",
        default=None,
        least=0,
    ),
    Flag(
        "author",
        "List only the revisions of this user, certificate or address",
        default=None,
        metavar="NAME",
    ),
    when("since", f"Begin with {WHEN_HELP}"),
    when("until", "End with this revision or time"),
    *VALUE_FLAGS,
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

    The cluster discards its history at a compaction. --archive reads older changes from a backup,
    and needs no cluster. If a part of the period after --since is missing, the command lists the
    rest and exits with 1.
    """
    from kvnode import pipeline

    key, prefix = key_or_folder(args)
    shown = shown_keys(args, prefix)
    with open_cluster_or_archive(args) as (store, display):
        limit = args.limit
        if limit is None and sys.stdout.isatty() and output(args).name == "simple":
            limit = _HISTORY_ON_TERMINAL
        listing = pipeline.history(
            store,
            prefix=prefix,
            key=key,
            exclude=exclude_patterns(args),
            limit=limit,
            since=args.since,
            until=args.until,
            author=args.author,
            warn=False,
            progress=display.progress,
        )
        filtered = args.since or args.until or args.author is not None
        nothing = "matches the filters" if filtered else "was found"
        listed = (key for revision in listing.revisions for _, key in revision.first_keys)
        require_shown(shown, listed, store)
        values = pipeline.history_values(store, listing) if shown else None
        display.history(listing, values, shown, f"no revision {nothing}{_scope_hint(key, prefix)}")
    reached_limit = bool(limit) and len(listing.revisions) == limit
    if reached_limit and args.limit is None:
        report(f"Note: on a terminal the list stops after {limit} revisions; --limit 0 lists all")
    if args.since and listing.compacted and not reached_limit:
        raise Fault(
            "the list is incomplete, because the period begins before the oldest history",
            hint=f"--since {listing.compacted} lists all that is left",
        )
    if args.since and any(gap.is_hole for gap in listing.gaps):
        raise Fault(
            "the list may be incomplete, because the archive has a gap in this period",
            hint="`kvnode backup list` shows the recovery windows",
        )


@client_command("[KEY|FOLDER/]", *TARGET_FLAGS, when("at", f"Read at {WHEN_HELP}"))
def blame(args: Args) -> None:
    """Lists each key with the revision, time, author and message of its last change.

    # See who last changed each key in a folder
    kvnode blame --prefix /shop/

    # See who had set the value that a key had two hours ago
    kvnode blame /shop/db/pool --at 2h

    A key keeps its time and author through compaction.
    """
    from kvnode import pipeline

    key, prefix = key_or_folder(args)
    # On a terminal, a bar would mix with the list.
    with open_cluster(args, allows_bar=not sys.stdout.isatty()) as (client, display):
        keys = pipeline.blame(
            client,
            prefix=prefix,
            key=key,
            exclude=exclude_patterns(args),
            revision=args.at,
            warn=False,
            progress=display.progress,
        )
        display.blame(keys, if_empty=f"no key matches{_scope_hint(key, prefix)}")


def _scope_hint(key: bytes, prefix: bytes) -> str:
    """A key that was given as a folder matches nothing, and so does a folder given as a key."""
    if key:
        return "; for a folder, add a final slash"
    return "" if not prefix or prefix.endswith(b"/") else "; for one key, leave out --prefix"
