"""Builds the extensions in place, and shows the progress. tools/setup.sh runs it.

A terminal gets a progress bar, and any other output gets a line for each tenth of the work.
The output of the compilers is shown only if the build fails.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterable, Iterator

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskProgressColumn, TimeElapsedColumn

COMMAND = [sys.executable, "-u", "setup.py", "-q", "build_ext", "--inplace"]
STEP = re.compile(r"\[ *(?P<number>\d+)/(?P<count>\d+)\] (?P<stage>Cythonizing|Compiling) ")
PERCENT_OF_STAGE = {"Cythonizing": range(0, 30), "Compiling": range(30, 100)}
LABEL = "kvnode setup: compiling"


def run_build() -> Iterator[float]:
    """Yields the percentage that is done. Errors: CalledProcessError, with the build's output."""
    messages, percent = [], 0.0
    build = subprocess.Popen(COMMAND, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    with build:
        for line in build.stdout:
            if step := STEP.match(line):
                stage = PERCENT_OF_STAGE[step["stage"]]
                finished = (int(step["number"]) - 1) / int(step["count"])
                # Cython counts from 1 again for the typed modules.
                percent = max(percent, stage.start + finished * len(stage))
                yield percent
            elif not line.startswith("Compiling "):  # Cython's list of changed files
                messages.append(line)
    if build.returncode != 0:
        raise subprocess.CalledProcessError(build.returncode, COMMAND, "".join(messages))
    yield 100


def show_bar(percentages: Iterable[float], console: Console) -> None:
    columns = LABEL, BarColumn(), TaskProgressColumn(), TimeElapsedColumn()
    with Progress(*columns, console=console, refresh_per_second=2) as bar:
        task = bar.add_task("", total=100)
        for percent in percentages:
            bar.update(task, completed=percent)


def show_lines(percentages: Iterable[float]) -> None:
    shown = 0
    for percent in percentages:
        if percent >= shown + 10:
            shown = int(percent) // 10 * 10
            print(f"{LABEL}, {shown}% done", file=sys.stderr)


def main() -> int:
    """Runs the build, and returns its exit status."""
    print(
        f"{LABEL} once, which can take a few minutes; later runs compile only what has changed",
        file=sys.stderr,
    )
    console = Console(stderr=True)
    try:
        # With FORCE_COLOR, rich takes a pipe for a terminal.
        if sys.stderr.isatty() and console.is_interactive:
            show_bar(run_build(), console)
        else:
            show_lines(run_build())
    except subprocess.CalledProcessError as error:
        sys.stderr.write(error.output)
        return error.returncode
    return 0


if __name__ == "__main__":
    sys.exit(main())
