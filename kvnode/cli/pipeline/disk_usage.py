"""The `du` command, which shows what fills a store or a snapshot."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from kvnode.base.system.garbage_collection import rare_garbage_collection
from kvnode.cli.fault import Fault
from kvnode.cli.flags import Args, Flag, number
from kvnode.cli.global_flags import client_command, connect
from kvnode.cli.pipeline.flags import TARGET_PREFIX, folder
from kvnode.cli.pipeline.resources import CALL_SECONDS, open_display
from kvnode.cli.progress_bar import PROGRESS_FLAGS

if TYPE_CHECKING:
    from kvnode.cli.pipeline.display import Display
    from kvnode.pipeline import Usage


@client_command(
    "[FOLDER/]",
    TARGET_PREFIX,
    Flag("snapshot", "Read this snapshot instead of a running store", default=None, metavar="FILE"),
    number("depth", "List folders down to this many levels below the prefix", default=2, least=0),
    number("limit", "List only this many of the largest folders (0 = all)", default=20, least=0),
    number(
        "top",
        "List this many of the largest and the most often written keys",
        default=10,
        least=0,
    ),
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
        "prefix": folder(args, "write it as /shop/; for a snapshot, use --snapshot FILE"),
        "depth": args.depth,
        "limit": args.limit,
        "top": args.top,
    }
    with open_display(args) as display, rare_garbage_collection():
        if args.snapshot is not None:
            usage = _snapshot_usage(args.snapshot, display, options)
        else:
            with connect(args, timeout=CALL_SECONDS) as client, _prefix_hint():
                usage = pipeline.usage(client, warn=False, progress=display.progress, **options)
        display.usage(usage)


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
