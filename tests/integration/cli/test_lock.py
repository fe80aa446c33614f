"""No process of `kvnode lock NAME -- COMMAND` outlives the lock."""

import os
import pty
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from kvnode import Client
from tests.support.clients.commands import KVNODE, Run
from tests.support.faults.proxied import proxied
from tests.support.servers.node import Node
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = pytest.mark.full

WORKER = """
import os, signal, sys, threading
caught = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1
def report():
    while True:
        os.write(1, b"%d\\n" % signal.sigwait(caught))
# A handler would not run if its signal came just before the read of input() blocks.
signal.pthread_sigmask(signal.SIG_BLOCK, caught)
threading.Thread(target=report, daemon=True).start()
os.write(1, b"%d\\n" % os.getpid())
sys.exit(int(input()))
"""
"""Prints its pid and each signal, and exits with the status that it reads."""
DIRECT = sys.executable, "-c", WORKER
IN_SCRIPT = "sh", "-c", '"$@"; echo after', "sh", *DIRECT
IN_OWN_GROUP = "sh", "-c", 'timeout 120 "$@"; echo after', "sh", *DIRECT


class Job:
    def __init__(self, process: subprocess.Popen[str], client: Client, name: str) -> None:
        self.process, self.client, self.name = process, client, name
        self.worker = self.read()

    def read(self) -> int:
        return int(self.process.stdout.readline())

    def is_working(self) -> bool:
        return Path(f"/proc/{self.worker}").exists()

    def is_locked(self) -> bool:
        return bool(self.client.range(f"{self.name}/", prefix=True))

    def finish(self, status: int) -> int:
        print(status, file=self.process.stdin, flush=True)
        return self.process.wait(SECONDS_MAX)


@contextmanager
def running(
    node: Node, command: tuple[str, ...], ttl: int = 600, endpoint: str = "", terminal: str = ""
) -> Iterator[Job]:
    def prepare() -> None:
        for number in signal.SIGINT, signal.SIGQUIT, signal.SIGHUP:
            signal.signal(number, signal.SIG_DFL)  # pytest may run in the background
        if terminal:
            os.open(terminal, os.O_RDWR)

    name = os.urandom(8).hex()
    flags = f"--endpoints={endpoint or node.endpoint}", f"--ttl={ttl}"
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with (
        Client(node.endpoint, SECONDS_MAX) as client,
        subprocess.Popen(
            [*KVNODE, "lock", *flags, name, "--", *command],
            text=True,
            start_new_session=True,
            preexec_fn=prepare,
            **pipes,
        ) as process,
    ):
        try:
            yield Job(process, client, name)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def test_signals_are_forwarded_and_the_lock_is_kept(node: Node) -> None:
    with running(node, DIRECT) as job:
        for number in signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1:
            job.process.send_signal(number)
            assert job.read() == number
        assert job.is_locked()
        assert job.finish(7) == 7
        assert not job.is_locked()


def test_the_lock_is_renewed_until_a_stopped_scripts_child_has_ended(node: Node) -> None:
    with running(node, IN_SCRIPT, ttl=3) as job:
        job.process.terminate()
        assert job.read() == signal.SIGTERM
        job.client.put("timer", "", ttl=4)
        wait_until(lambda: job.client.get("timer") is None, pause=0.1)
        assert job.is_working() and job.is_locked()
        assert job.finish(0) == 128 + signal.SIGTERM
        assert not job.is_locked()


def test_ctrl_c_arrives_once(node: Node) -> None:
    keyboard, terminal = pty.openpty()
    with running(node, DIRECT, terminal=os.ttyname(terminal)) as job:
        os.write(keyboard, b"\x03")
        assert job.read() == signal.SIGINT
        job.process.terminate()
        assert job.read() == signal.SIGTERM
        assert job.finish(0) == 0
    os.close(keyboard)
    os.close(terminal)


@pytest.mark.parametrize("command", [DIRECT, IN_SCRIPT], ids=["direct", "script"])
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_the_command_ends_without_kvnode(node: Node, command: tuple[str, ...], number: int) -> None:
    with running(node, command, ttl=3) as job:
        job.process.send_signal(number)
        wait_until(lambda: not job.is_working(), seconds=30)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGALRM, signal.SIGSTOP])
def test_a_signal_to_the_process_group_spares_no_other_group(node: Node, number: int) -> None:
    with running(node, IN_OWN_GROUP, ttl=3) as job:
        os.killpg(job.process.pid, number)
        wait_until(lambda: not job.is_working(), seconds=20)


@pytest.mark.parametrize("victims", [(0, 1), (0, 2), (2,), (1, 2)], ids=str)
def test_the_command_ends_with_its_guard(node: Node, victims: tuple[int, ...]) -> None:
    with running(node, IN_OWN_GROUP, ttl=10) as job:
        chain = [job.process.pid]  # lock, the watchdog and the guard
        for _ in range(2):
            chain.append(int(subprocess.check_output(["pgrep", "-P", str(chain[-1])])))
        for victim in victims:
            os.kill(chain[victim], signal.SIGKILL)
        if 0 in victims:
            wait_until(lambda: not job.is_working(), seconds=20)
        else:
            assert job.process.wait(SECONDS_MAX) == 1
            assert not job.is_working() and not job.is_locked()


def test_a_command_that_ignores_the_loss_is_killed(node: Node) -> None:
    with running(node, IN_SCRIPT, ttl=5) as job:
        job.client.delete(f"{job.name}/", prefix=True)
        assert job.process.wait(30) == 1
        assert not job.is_working() and "the lock was lost" in job.process.stderr.read()


def test_the_command_ends_if_no_member_responds(node: Node) -> None:
    with proxied(node) as [member], running(node, DIRECT, 3, member.endpoint) as job:
        member.mute = True
        wait_until(lambda: not job.is_working(), seconds=30)
        member.mute = False
        assert job.process.wait(SECONDS_MAX) == 1


def test_a_command_that_ends_by_itself_may_leave_a_daemon(node: Node) -> None:
    with running(node, ("sh", "-c", "sleep 600 & echo $!")) as job:
        assert job.process.wait(SECONDS_MAX) == 0
        assert job.is_working() and not job.is_locked()


def test_a_reload_does_not_end_the_daemon(node: Node) -> None:
    script = "trap 'exit 0' USR1; sleep 600 & echo $!; wait"
    with running(node, ("sh", "-c", script)) as job:
        job.process.send_signal(signal.SIGUSR1)
        assert job.process.wait(SECONDS_MAX) == 0
        assert job.is_working()


def test_a_command_that_cannot_start(node: Node, bare: Run) -> None:
    done = subprocess.run(
        [*KVNODE, "lock", "--endpoints", node.endpoint, "missing", "--", "/no/such"],
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stderr) == (6, "Error: /no/such: No such file or directory\n")
    assert bare("get", "--endpoints", node.endpoint, "--prefix", "missing").out == b""


def test_the_command_inherits_only_the_callers_descriptors(node: Node) -> None:
    lock = *KVNODE, "lock", "--endpoints", node.endpoint, "descriptors", "--"
    script = "sh", "-c", '"$@" ls /proc/self/fd 7</dev/null', "sh"
    locked, direct = (subprocess.check_output([*script, *start]) for start in (lock, ()))
    assert locked == direct and b"7" in locked
