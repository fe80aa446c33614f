"""The output of an import: a progress bar on a terminal, and a summary line at the end.

Caller: cli. rich is imported only when there is a terminal to draw on.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvnode.ingest.run import Summary
from kvnode.ingest.sources import Reader

_DRAW_SECONDS = 0.1
_MIB = 1 << 20


@contextmanager
def progress_bar(
    reader: Reader, total: int | None, wanted: bool | None
) -> Iterator[Callable[[Summary], None] | None]:
    """Shows a bar for `total` bytes on standard error, and yields the function that updates it.

    If `wanted` is None, the bar is shown only on a terminal. Without a bar, this yields None.
    """
    if not (sys.stderr.isatty() if wanted is None else wanted):
        yield None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

    bar = Progress(
        TextColumn("import"), BarColumn(), TextColumn("{task.percentage:>3.0f}%"),
        TextColumn("{task.fields[records]:,} records"), TimeRemainingColumn(),
        console=Console(stderr=True), auto_refresh=False, transient=True,
    )  # fmt: skip
    task = bar.add_task("import", total=total, records=0)
    drawn_at = 0.0

    def update(summary: Summary) -> None:
        nonlocal drawn_at
        if time.monotonic() - drawn_at >= _DRAW_SECONDS:
            drawn_at = time.monotonic()
            bar.update(task, completed=reader.bytes_read, records=summary.records, refresh=True)

    with bar:
        yield update


def summary_line(summary: Summary, job: str) -> str:
    """Formats the result of a run as one line."""
    seconds = max(summary.seconds, 1e-9)
    parts = [
        f"imported {summary.records:,} records, {summary.bytes / _MIB:,.1f} MiB "
        f"in {summary.seconds:.2f} s ({summary.records / seconds:,.0f} records/s)"
    ]
    if summary.unchanged is not None:
        written = summary.records - summary.unchanged
        parts.append(f"{written:,} written, {summary.unchanged:,} unchanged")
    if summary.records_before:
        parts.append(f"{summary.records_before:,} were there from an earlier run")
    if summary.rejected:
        parts.append(f"{summary.rejected:,} rejected")
    if summary.last_revision:
        parts.append(f"last revision {summary.last_revision}")
    return f"{'; '.join(parts)}; job {job}"
