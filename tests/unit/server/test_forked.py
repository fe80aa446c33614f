"""How a forked process exits, and which status its parent sees."""

import os
import signal
import sys
import time
from collections.abc import Callable

import pytest

from kvnode.server.forked import ForkedProcess


def nothing() -> None:
    pass


def fail() -> None:
    raise ValueError("a bug")


@pytest.mark.parametrize(
    ("main", "status"),
    [
        (nothing, 0), (lambda: sys.exit(78), 78), (lambda: sys.exit(), 0),
        (lambda: sys.exit("a text"), 1), (fail, 1),
        (lambda: os.kill(os.getpid(), signal.SIGKILL), -signal.SIGKILL),
    ],
    ids=["returns", "status", "exit", "text", "exception", "signal"],
)  # fmt: skip
def test_status(main: Callable[[], None], status: int) -> None:
    assert ForkedProcess(main, nothing).wait() == status


@pytest.mark.full
def test_a_signal_right_after_the_fork_terminates_the_child() -> None:
    """The child has no signal handlers yet and must not run its parent's."""
    before = signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        for _ in range(20):
            process = ForkedProcess(lambda: time.sleep(60), nothing)
            process.send(signal.SIGTERM)
            assert process.wait(30) == -signal.SIGTERM
    finally:
        signal.signal(signal.SIGTERM, before)


def test_wait_returns_none_while_the_child_runs() -> None:
    read, write = os.pipe()
    process = ForkedProcess(lambda: os.read(read, 1) and None, lambda: os.close(write))
    assert process.wait(0) is None
    os.write(write, b"x")
    assert process.wait() == 0
    os.close(read)
    os.close(write)
