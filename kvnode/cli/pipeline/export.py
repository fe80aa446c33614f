"""The `export` command, which writes the keys under a prefix to a file."""

import sys

from kvnode.base.system.garbage_collection import rare_garbage_collection
from kvnode.cli.archive_flags import ARCHIVE_FLAGS
from kvnode.cli.fault import EXIT_ARGS, Fault
from kvnode.cli.flags import Args, Flag, switch, when
from kvnode.cli.global_flags import client_command
from kvnode.cli.output.responses import FORMATS
from kvnode.cli.output.stdio import report
from kvnode.cli.pipeline.environment_flags import (
    TARGET_ENVIRONMENT_FLAGS,
    maybe_environment,
    patterns_to_exclude,
    without_allow_links,
)
from kvnode.cli.pipeline.flags import (
    EXACT,
    LISTS,
    TARGET_FLAGS,
    WHEN_HELP,
    folder,
)
from kvnode.cli.pipeline.resources import open_cluster_or_archive


@client_command(
    "[FOLDER/]",
    *TARGET_ENVIRONMENT_FLAGS,
    *TARGET_FLAGS,
    Flag(
        "format",
        "jsonl, yaml, json, env, properties or files  [by extension, or jsonl]",
        default=None,
        metavar="WORD",
    ),
    Flag("allow", "For env, protected variables that keys may set", metavar="NAMES", repeats=True),
    switch("keep-names", "For env, keep the spelling of names, as in TF_VAR_region"),
    Flag(
        "output o",
        "File to write, or a new folder for --format files",
        default="-",
        metavar="PATH",
    ),
    EXACT,
    LISTS,
    when("at", f"Export the keys as they were at {WHEN_HELP}"),
    *ARCHIVE_FLAGS,
)
@rare_garbage_collection()
@without_allow_links()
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

    prefix = folder(args, "write it as /shop/; to write a file, use --output PATH")
    environment = maybe_environment(args)
    if args.write_out and args.write_out not in FORMATS:
        raise Fault(
            "-w formats only the summary", EXIT_ARGS, "choose with --format, as in --format yaml"
        )
    bar_would_mix_with_data = args.output == "-" and sys.stdout.isatty()
    with open_cluster_or_archive(args, allows_bar=not bar_would_mix_with_data) as (store, display):
        exported = pipeline.export(
            store,
            sys.stdout.buffer if args.output == "-" else args.output,
            prefix=prefix,
            exclude=patterns_to_exclude(args, prefix, (store, 0), (store, args.at)),
            environment=environment,
            format=args.format,
            revision=args.at,
            lists=args.lists,
            exact=args.exact,
            allow=args.allow.split(","),
            keep_names=args.keep_names,
            progress=display.progress,
        )
        display.exported(exported)
    if args.write_out == "json" and args.output == "-" and not args.format:
        report("Note: this is JSONL; for one document, give --format json in place of -w json")
