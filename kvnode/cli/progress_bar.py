"""The progress bar of the commands that take long."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from kvnode.base.progress import Progress
from kvnode.cli.flags import Args, refuse_both, switch

PROGRESS_FLAGS = (
    switch("progress", "Show a progress bar  [on a terminal]", default=None),
    switch("no-progress", "Do not show a progress bar"),
)
_BYTE_STAGES = "downloading", "saving", "counting", "storing", "verifying", "scanning", "restoring"
_UNITS = dict.fromkeys(_BYTE_STAGES, "bytes") | {"replaying": "revisions", "indexing": ""}
"""What the stages of a snapshot or an archive count. All other stages count keys."""


def wants_bar(args: Args) -> bool:
    """Reads PROGRESS_FLAGS. Errors: Fault."""
    refuse_both(args, "progress", "no-progress")
    wanted = sys.stderr.isatty() if args.progress is None else args.progress
    return wanted and not args.no_progress


class ProgressBar:
    """A bar on standard error. Without `with_bar`, it draws nothing."""

    def __init__(self, with_bar: bool) -> None:
        self._with_bar = with_bar
        self._bar: Any = None

    def progress(self, stage: str, done: int, total: int | None) -> None:
        """Updates the bar. Each stage gets a new one."""
        if not self._with_bar:
            return
        from rich.console import Console
        from rich.progress import Progress as Bar

        if self._bar is None or self._bar.tasks[0].description != stage:
            self.remove_bar()
            unit = _UNITS.get(stage, "keys")
            count = "{task.completed:,} " + unit if unit else ""
            self._bar = Bar(
                *Bar.get_default_columns(),
                count,
                transient=True,
                console=Console(stderr=True, force_terminal=True),
                redirect_stdout=False,
            )
            self._bar.add_task(stage, total=total)
            self._bar.start()
        self._bar.update(self._bar.task_ids[0], completed=done, total=total)

    def remove_bar(self) -> None:
        """Removes the bar until the next progress."""
        if self._bar is not None:
            self._bar.stop()
            self._bar = None


@contextmanager
def progress_bar(args: Args) -> Iterator[Progress]:
    """Shows the block's progress as PROGRESS_FLAGS ask. Errors: Fault."""
    bar = ProgressBar(wants_bar(args))
    try:
        yield bar.progress
    finally:
        bar.remove_bar()
