"""The command of `lock`, `watch` or `exec` gets each signal once, wherever that was sent."""

import os
import pty
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from kvnode import Client
from tests.support.clients.commands import KVNODE
from tests.support.servers.node import Node
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = pytest.mark.full

WORKER = """
import os, signal, sys
caught = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1
signal.pthread_sigmask(signal.SIG_BLOCK, caught)
if sys.argv[1:]:
    os.setpgid(0, 0)
print("ready", os.getpid(), flush=True)
received = [signal.sigwait(caught)]
while again := signal.sigtimedwait(caught, 1):
    received.append(again.si_signo)
print("received", *map(int, received), flush=True)
"""
"""Prints its first signal, and all that follow until a second passes without one."""
DIRECT = sys.executable, "-c", WORKER
IN_OWN_GROUP = *DIRECT, "own-group"
IN_SCRIPT = "sh", "-c", '"$@"; echo after', "sh", *DIRECT
WRAPPERS = {"lock": "lock signals", "watch": "watch /s/a --rev=1", "exec": "exec --prefix=/s/"}


def children_of(pid: int) -> list[int]:
    output = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True).stdout
    return [int(child) for child in output.split()]


def tree_of(pid: int) -> list[int]:
    return [pid, *(member for child in children_of(pid) for member in tree_of(child))]


def to_each_process(pid: int, number: int) -> None:
    for member in tree_of(pid):
        os.kill(member, number)


def to_those_named_kvnode(pid: int, number: int) -> None:
    """As `pkill -f kvnode` would, without the worker, whose Python may have that in its path."""
    command_lines = {
        member: Path(f"/proc/{member}/cmdline").read_bytes() for member in tree_of(pid)
    }
    for member, line in list(command_lines.items())[:-1]:
        if b"kvnode" in line.replace(os.fsencode(sys.prefix), b""):
            os.kill(member, number)


def to_kvnode_and_its_children(pid: int, number: int) -> None:
    """As `kill $(pgrep -P $pid) $pid` does."""
    for member in [*children_of(pid), pid]:
        os.kill(member, number)


def to_kvnode_last(pid: int, number: int) -> None:
    """On a busy machine, kvnode may be the last of its group to notice a signal."""
    for member in tree_of(pid)[1:]:
        if os.getpgid(member) == pid:
            os.kill(member, number)
    time.sleep(0.4)
    os.kill(pid, number)


def as_timeout_does(pid: int, number: int) -> None:
    os.kill(pid, number)
    os.killpg(pid, number)


@contextmanager
def running(
    node: Node, wrapper: str, command: tuple[str, ...], terminal: str = ""
) -> Iterator[subprocess.Popen[str]]:
    def prepare() -> None:
        for number in signal.SIGINT, signal.SIGHUP:
            signal.signal(number, signal.SIG_DFL)  # pytest may run in the background
        if terminal:
            os.open(terminal, os.O_RDWR)

    with Client(node.endpoint, SECONDS_MAX) as client:
        client.put("/s/a", "1")
    with subprocess.Popen(
        [*KVNODE, f"--endpoints={node.endpoint}", *WRAPPERS[wrapper].split(), "--", *command],
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
        preexec_fn=prepare,
    ) as process:
        try:
            next(line for line in process.stdout if line.startswith("ready"))
            yield process
        finally:
            if process.poll() is None:
                with suppress(ProcessLookupError):
                    to_each_process(process.pid, signal.SIGKILL)


def received(process: subprocess.Popen[str]) -> list[int]:
    """Also shows that nothing is left behind, because that would keep the pipe open."""
    output, _ = process.communicate(timeout=20)
    assert "ready" not in output, "another command was started"
    (line,) = (line for line in output.splitlines() if line.startswith("received"))
    return [*map(int, line.split()[1:])]


@pytest.mark.parametrize("wrapper", ["lock", "watch"])
@pytest.mark.parametrize(
    ("send", "number", "command"),
    [
        pytest.param(os.kill, signal.SIGTERM, DIRECT, id="kvnode"),
        pytest.param(os.killpg, signal.SIGTERM, DIRECT, id="group"),
        pytest.param(to_kvnode_last, signal.SIGTERM, DIRECT, id="slow kvnode"),
        pytest.param(os.killpg, signal.SIGHUP, DIRECT, id="hangup"),
        pytest.param(os.killpg, signal.SIGUSR1, DIRECT, id="user signal"),
        pytest.param(to_each_process, signal.SIGTERM, DIRECT, id="each"),
        pytest.param(to_those_named_kvnode, signal.SIGTERM, DIRECT, id="by name"),
        pytest.param(to_kvnode_and_its_children, signal.SIGTERM, DIRECT, id="children"),
        pytest.param(os.killpg, signal.SIGTERM, IN_OWN_GROUP, id="group, which it has left"),
        pytest.param(as_timeout_does, signal.SIGTERM, IN_OWN_GROUP, id="kvnode and group"),
        pytest.param(to_each_process, signal.SIGTERM, IN_OWN_GROUP, id="each, in two groups"),
        pytest.param(os.killpg, signal.SIGTERM, IN_SCRIPT, id="group of a script"),
        pytest.param(os.killpg, signal.SIGHUP, IN_SCRIPT, id="hangup of a script"),
        pytest.param(to_each_process, signal.SIGTERM, IN_SCRIPT, id="each of a script"),
    ],
)
def test_a_signal_arrives_once(
    node: Node,
    wrapper: str,
    send: Callable[[int, int], None],
    number: int,
    command: tuple[str, ...],
) -> None:
    with running(node, wrapper, command) as process:
        send(process.pid, number)
        assert received(process) == [number]
        if wrapper == "watch":
            assert process.returncode == -number


def test_exec_becomes_its_command(node: Node) -> None:
    with running(node, "exec", DIRECT) as process:
        os.killpg(process.pid, signal.SIGTERM)
        assert received(process) == [signal.SIGTERM]


@pytest.mark.parametrize("wrapper", ["lock", "watch"])
@pytest.mark.parametrize("command", [DIRECT, ("timeout", "600", *DIRECT)], ids=["job", "timeout"])
def test_ctrl_c_arrives(node: Node, wrapper: str, command: tuple[str, ...]) -> None:
    keyboard, terminal = pty.openpty()
    with running(node, wrapper, command, os.ttyname(terminal)) as process:
        os.write(keyboard, b"\x03")
        signals = received(process)
    os.close(keyboard)
    os.close(terminal)
    assert set(signals) == {signal.SIGINT}
    assert len(signals) == 1 or command != DIRECT  # `timeout` repeats the signal by itself.


def test_an_orphan_that_ignores_the_signal_gets_sigterm(node: Node) -> None:
    script = "sh", "-c", "(trap '' HUP; echo ready; exec sleep 600) & wait"
    with running(node, "lock", script) as process:
        os.killpg(process.pid, signal.SIGHUP)
        process.communicate(timeout=20)
        assert process.returncode == 128 + signal.SIGHUP


def test_a_signal_ends_a_watch_between_two_commands(node: Node) -> None:
    with running(node, "watch", ("sh", "-c", "echo ready")) as process:
        wait_until(lambda: len(tree_of(process.pid)) <= 3)
        process.terminate()
        process.communicate(timeout=20)
        assert process.returncode == -signal.SIGTERM
