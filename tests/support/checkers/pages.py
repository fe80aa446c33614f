"""Finds the `sh` blocks of a page, and runs its `console` blocks, which also show the output."""

import re
import subprocess
import textwrap
from collections.abc import Callable, Iterator

CONSOLE = re.compile(r"^```console\n(.*?)^```", re.S | re.M)
PYTHON = re.compile(r"^```python\n(.*?)^```\n\n```text\n(.*?)^```", re.S | re.M)
TIME = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3} UTC")
DIGEST = re.compile(r"--digest [0-9a-f]{6}\b")


def shell_blocks(page: str, depth: int = 2) -> dict[str, list[str]]:
    """Returns the `sh` blocks under each heading that has at most `depth` number signs."""
    return {
        section.partition("\n")[0]: [
            textwrap.dedent(block) for block in re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
        ]
        for section in re.split(rf"^#{{1,{depth}}} ", page, flags=re.MULTILINE)[1:]
    }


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
    moves = ""  # each command has a new shell, which repeats every earlier `cd`
    for command, printed in commands_in("".join(blocks)):
        done = run("bash", "-c", moves + command)
        if command.startswith("cd "):
            moves += f"{command}; "
        different = command.startswith("kvnode diff") and "||" not in command
        assert masked(done.stdout) == masked(printed), command
        assert done.returncode == different, command
