"""Runs the `console` blocks of a page, which show commands and their output."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Iterator

CONSOLE = re.compile(r"^```console\n(.*?)^```", re.S | re.M)
PYTHON = re.compile(r"^```python\n(.*?)^```\n\n```text\n(.*?)^```", re.S | re.M)
TIME = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC")
DIGEST = re.compile(r"--digest [0-9a-f]{6}\b")


def masked(output: str) -> str:
    """Hides what differs in each run: times, and the digests that the random store ID goes into."""
    return DIGEST.sub("DIGEST", TIME.sub("TIME", output))


def commands_in(block: str) -> Iterator[tuple[str, str]]:
    """Yields each command of a block, with the output that is shown for it."""
    for step in re.split(r"^\$ ", block, flags=re.M)[1:]:
        command, _, printed = step.partition("\n")
        yield command, printed


def check_console(blocks: list[str], run: Callable[..., subprocess.CompletedProcess[str]]) -> None:
    """`run` takes a program and its arguments, and returns both streams in `stdout`."""
    for command, printed in commands_in("".join(blocks)):
        done = run("bash", "-c", command)
        different = command.startswith("kvnode diff") and "||" not in command
        assert masked(done.stdout) == masked(printed), command
        assert done.returncode == different, command
