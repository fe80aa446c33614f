"""Shows a run in the terminal: a live view on standard error, and the result on standard output."""

import os
import time
from collections.abc import Sequence
from typing import Self

import numpy as np
from rich import box
from rich.columns import Columns
from rich.console import Console, Group
from rich.live import Live
from rich.padding import Padding
from rich.progress_bar import ProgressBar
from rich.table import Column, Table
from rich.text import Text

from kvnode.loadgen.judging.verdicts import Assessment, Verdict
from kvnode.loadgen.measurement import Observer
from kvnode.loadgen.output import summary
from kvnode.loadgen.recorder import Errors, Recorder
from kvnode.loadgen.results import ALL, Case, describe_clients, figure, over_rounds
from kvnode.loadgen.workload import Workload

REFRESH_SECONDS = 0.45
CHART_WIDTH = 48
LABEL_WIDTH = 20
PIPE_WIDTH = 200
COLUMN_GAP = 2
_BARS = " ▁▂▃▄▅▆▇█"


class LiveView(Observer):
    """Shows the current measurement. Without a terminal, it prints a line when each one starts."""

    def __init__(self) -> None:
        self._console = Console(stderr=True, markup=False, highlight=False)
        self._live = Live(
            console=self._console,
            auto_refresh=False,
            transient=True,
            redirect_stdout=False,
            redirect_stderr=False,
        )
        self._refresh_at = 0.0

    def __enter__(self) -> Self:
        self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()

    def say(self, text: str) -> None:
        """Shows what is happening now."""
        if self._console.is_interactive:
            self._live.update(Text(text, "bold"), refresh=True)
        else:
            self._console.print(text, soft_wrap=True)

    def on_start(self, target: str, workload: Workload, preloading: bool) -> None:
        self._workload = workload
        self._title = f"{target}: {workload.name}"
        if workload.nodes:
            self._title += f", {workload.nodes:,} nodes"
        elif workload.rate:
            self._title += f" at {figure(workload.rate)}/s"
        if not preloading:
            self._title += f", {describe_clients(workload.clients)}"
        self.say(self._title)

    def on_leases(self, target: str, action: str, done: int, total: int) -> None:
        title = f"{target}: {action} {total:,} {'lease' if total == 1 else 'leases'}"
        if not done:
            self.say(title)
        elif self._is_refresh_due():
            bar = ProgressBar(total=total, completed=done, width=self._chart_width())
            self._refresh(Text(title, "bold"), bar, Text(f" {done:,} done"))

    def on_samples(self, recorder: Recorder, samples: np.ndarray, errors: Errors) -> None:
        width = self._chart_width()
        points = recorder.series[-width:]
        workload = self._workload
        if not points or not self._is_refresh_due():
            return
        done = max(
            points[-1].seconds / (workload.duration or np.inf),
            recorder.count / (workload.total or np.inf),
        )
        self._refresh(
            Text(self._title, "bold"),
            _chart([point.rate for point in points], width, "requests/s", "green"),
            _chart([(point.p99 or 0) * 1000 for point in points], width, "ms p99", "yellow"),
            ProgressBar(total=1, completed=done, width=width),
            Text(
                f" {recorder.count:,} done, {recorder.failed:,} errors",
                "red" if recorder.failed else "",
            ),
        )

    def on_step(self, target: str, case: Case, outcome: str) -> None:
        text = f"{target} at {case.load:,}{' nodes' if case.workload.nodes else '/s'}: {outcome}."
        if target in case.measurements:
            total = over_rounds(case.measurements[target], ALL)
            text += f" It served {figure(total.rate)} requests/s{summary.describe_p99(total)}."
        self._console.print(text, soft_wrap=True)

    def _chart_width(self) -> int:
        return max(min(CHART_WIDTH, self._console.width - LABEL_WIDTH), 1)

    def _is_refresh_due(self) -> bool:
        return self._console.is_interactive and time.monotonic() >= self._refresh_at

    def _refresh(self, *parts: Text | ProgressBar) -> None:
        self._refresh_at = time.monotonic() + REFRESH_SECONDS
        self._live.update(Group(*parts), refresh=True)


def _chart(values: Sequence[float], width: int, unit: str, colour: str) -> Text:
    scale = (len(_BARS) - 1) / (max(values) or 1)
    bars = "".join(_BARS[round(value * scale)] for value in values)
    return Text.assemble((bars.ljust(width), colour), f" {figure(values[-1])} {unit}")


def print_run(assessment: Assessment) -> None:
    """Prints the comparisons, the tables, the notes, the conclusions, and the verdict."""
    run = assessment.run
    console = Console(markup=False, highlight=False)
    if not console.is_terminal and "COLUMNS" not in os.environ:
        console.width = PIPE_WIDTH
    if assessment.pairs:
        for text, is_warning in summary.headlines(assessment):
            console.print(Text(text, "yellow" if is_warning else ""), end="\n\n")
    for name, about in run.targets.items():
        _scheme, _, address = about.partition("://")
        console.print(about if address.startswith(name) else f"{name}: {about}")
    for table in summary.tables(assessment):
        console.print(f"\n{table.title}", style="bold")
        _print_table(console, table)
    if settings := summary.shared_settings(run):
        console.print(f"\nSettings: {settings}")
    notes = [Text(str(text), "yellow") for text in (*summary.notes(run), *assessment.unpaired)]
    conclusions = [*map(_coloured, summary.conclusions(run))]
    ending = [
        Text(f"Passed: {check}") for check in assessment.checks if check.verdict == Verdict.PASSED
    ]
    if verdict := summary.maybe_verdict(assessment):
        ending.append(_coloured(verdict))
    for lines in notes, conclusions, run.leftovers, ending:
        if lines:
            console.print("", *lines, sep="\n", soft_wrap=True)


def _coloured(statement: summary.Statement) -> Text:
    return Text(statement.text, "yellow" if statement.is_warning else "green")


def _print_table(console: Console, table: summary.TextTable) -> None:
    """Prints each row as lines of text if the terminal is too narrow for the columns."""
    _, head, rows, labels = table
    widths = [max(map(len, column)) for column in zip(head, *rows, strict=True)]
    if sum(widths) + COLUMN_GAP * (len(widths) - 1) > console.width:
        for row in rows:
            console.print(", ".join(filter(None, row[:labels])), style="bold")
            cells = [
                Text.assemble((f"{name} ", "dim"), cell)
                for name, cell in zip(head[labels:], row[labels:], strict=True)
                if cell
            ]
            console.print(Padding.indent(Columns(cells, padding=(0, COLUMN_GAP)), 2))
        return
    columns = [
        Column(name, justify="left" if number < labels else "right")
        for number, name in enumerate(head)
    ]
    grid = Table(
        *columns, box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, collapse_padding=True
    )
    for row in rows:
        grid.add_row(*row)
    console.print(grid)
