"""Runs the `console` blocks of a page, which show commands and their output."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable

CONSOLE = re.compile(r"^```console\n(.*?)^```", re.S | re.M)
TIME = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC")


def check_console(blocks: list[str], run: Callable[..., subprocess.CompletedProcess[str]]) -> None:
    """`run` takes a program and its arguments, and returns both streams in `stdout`."""
    for step in re.split(r"^\$ ", "".join(blocks), flags=re.M)[1:]:
        command, _, printed = step.partition("\n")
        done = run("bash", "-c", command)
        different = command.startswith("kvnode diff") and "||" not in command
        assert TIME.sub("TIME", done.stdout) == TIME.sub("TIME", printed), command
        assert done.returncode == different, command
