"""Builds the extensions in place, and shows one progress bar. tools/setup.sh runs it.

The output of the compilers is shown only if the build fails.
"""

from __future__ import annotations

import re
import subprocess
import sys

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskProgressColumn, TimeElapsedColumn

COMMAND = [sys.executable, "-u", "setup.py", "-q", "build_ext", "--inplace"]
STEP = re.compile(r"\[ *(?P<number>\d+)/(?P<count>\d+)\] (?P<stage>Cythonizing|Compiling) ")
PERCENT_OF_STAGE = {"Cythonizing": range(0, 25), "Compiling": range(25, 100)}


def main() -> int:
    """Runs the build, and returns its exit status."""
    bar = Progress(
        "kvnode setup: compiling",
        BarColumn(),
        TaskProgressColumn(),
        TimeElapsedColumn(),
        console=Console(stderr=True),
        refresh_per_second=2,
    )
    task = bar.add_task("", total=100)
    messages, percent = [], 0.0
    build = subprocess.Popen(COMMAND, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    with bar, build:
        for line in build.stdout:
            if step := STEP.match(line):
                stage = PERCENT_OF_STAGE[step["stage"]]
                finished = (int(step["number"]) - 1) / int(step["count"])
                # Cython counts from 1 again for the typed modules.
                percent = max(percent, stage.start + finished * len(stage))
                bar.update(task, completed=percent)
            elif not line.startswith("Compiling "):  # Cython's list of changed files
                messages.append(line)
        if build.wait() == 0:
            bar.update(task, completed=100)
    if build.returncode != 0:
        sys.stderr.writelines(messages)
    return build.returncode


if __name__ == "__main__":
    sys.exit(main())
