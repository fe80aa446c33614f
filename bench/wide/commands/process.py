"""Runs a command, checks its output, and returns its cost."""

import os
import time
from collections.abc import Sequence
from pathlib import Path
from subprocess import PIPE, Popen
from tempfile import TemporaryFile
from threading import Timer
from typing import NamedTuple

from bench.harness.servers import TIMEOUT_SECONDS
from bench.wide.comparison import Cost, WrongAnswerError

READ_BYTES = 1 << 20
ENV = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
"""Settings such as PYTHONUNBUFFERED would slow only one side."""


class Output(NamedTuple):
    """A command must print `text` at least so many `times`."""

    text: bytes = b""
    times: int = 1
    is_endless: bool = False
    """The command is killed once it has."""


def run(argv: Sequence[str | Path], folder: Path, output: Output, stdin: bytes = b"") -> Cost:
    """Runs `argv` in `folder`. Errors: WrongAnswerError."""
    started = time.perf_counter()
    with (
        TemporaryFile() as errors,
        Popen(
            argv, cwd=folder, env=ENV, stdin=PIPE, stdout=PIPE, stderr=errors, bufsize=0
        ) as process,
    ):
        assert process.stdin and process.stdout
        (timer := Timer(TIMEOUT_SECONDS, process.kill)).start()
        process.stdin.write(stdin)
        process.stdin.close()
        found, tail = 0, b""
        while part := process.stdout.read(READ_BYTES):
            found += (tail + part).count(output.text) - tail.count(output.text)
            tail = (tail + part)[-len(output.text) :]
            if output.is_endless and found >= output.times:
                process.kill()
                break
        _, status, usage = os.wait4(process.pid, 0)
        timer.cancel()
        if (status and not output.is_endless) or (output.text and found < output.times):
            errors.seek(0)
            raise WrongAnswerError(f"{argv} has printed {found:,} of {output}: {errors.read()!r}")
    return Cost(time.perf_counter() - started, usage.ru_utime + usage.ru_stime)
