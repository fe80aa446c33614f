"""Opens and closes what a command works with: its display, and a cluster or a backup archive."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from kvnode.cli.archive_flags import open_source
from kvnode.cli.flags import Args
from kvnode.cli.global_flags import connect, output, setting
from kvnode.cli.progress_bar import wants_bar

if TYPE_CHECKING:
    from kvnode.cli.pipeline.display import Display
    from kvnode.client.client import Client
    from kvnode.pipeline.recorded_past import RecordedPast

CALL_SECONDS = 30.0


@contextmanager
def open_cluster(
    args: Args, *, allows_markdown: bool = False, allows_bar: bool = True
) -> Iterator[tuple[Client, Display]]:
    """Connects to the cluster, and opens the display."""
    with (
        open_display(args, allows_markdown=allows_markdown, allows_bar=allows_bar) as display,
        connect(args, timeout=CALL_SECONDS) as client,
    ):
        yield client, display


@contextmanager
def open_cluster_or_archive(
    args: Args, *, allows_bar: bool = True
) -> Iterator[tuple[Client | RecordedPast, Display]]:
    """Like `open_cluster`, but opens --archive instead of a connection if it is given."""
    with open_display(args, allows_bar=allows_bar) as display, ExitStack() as stack:
        archive = open_source(args, display.progress)
        yield archive or stack.enter_context(connect(args, timeout=CALL_SECONDS)), display


@contextmanager
def open_display(
    args: Args, *, allows_markdown: bool = False, allows_bar: bool = True
) -> Iterator[Display]:
    """Opens the output in the format of -w. Its warnings are printed at the end."""
    from kvnode.cli.pipeline.display import Display

    if allows_markdown and setting(args, "write_out") == "markdown":
        format = "markdown"
    else:
        format = output(args, unsupported=["fields", "protobuf", "table"]).name
    display = Display(format, with_bar=allows_bar and wants_bar(args))
    try:
        yield display
    finally:
        display.close()
