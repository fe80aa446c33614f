"""The process between `kvnode lock` and its command, which ends the command before the lock ends.

`lock` can't do that itself, because it may be killed or frozen. The kernel can kill the command
with its parent, but not the programs that a script has started. So this *guard* starts the command,
and adopts its orphans. All of them stay in `lock`'s process group, so the terminal and job control
work as usual. Only Linux lets a process adopt orphans. Elsewhere it guards just the command.

A signal to that group may kill or stop the guard, and miss a program in another group. So the
guard's parent is a *watchdog* in a session of its own. The guard itself must stay in the group, to
see which signals have reached the command already.

    lock -> watchdog -> guard -> command

    python -m kvnode.cli.etcdctl.lock_guard DESCRIPTOR GRACE_SECONDS COMMAND...

Over the socket DESCRIPTOR, `lock` sends an UPDATE before the start, at short intervals, and for
each signal. The guard replies with one RESULT when it is done.

Invariants:
  1. The command gets SIGTERM once `lock` has died, or the lock is certain to last only for the
     grace period. After that period, all its processes get SIGKILL.
  2. If the command dies of a signal, or ends after one that asks it to, its orphans get SIGTERM,
     and the guard waits for them. A command that ends by itself may leave a daemon behind.
  3. If the guard dies, the watchdog gives SIGKILL to all the command's processes. If both die,
     `lock` does that before it releases the lock.
"""

from __future__ import annotations

import math
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterable, Set
from contextlib import suppress

from kvnode.base.system.system_calls import PR_SET_CHILD_SUBREAPER, PR_SET_PDEATHSIG, call
from kvnode.cli.secrets import hide_secret_arguments

UPDATE = struct.Struct("dB")
"""Until when the lock is certain to last, by `time.monotonic`, and a signal to forward or 0."""
RESULT = struct.Struct("ii?")
"""The errno of a failed start, the exit status (negative for a signal), and whether it was lost."""
_KEYBOARD = signal.SIGINT, signal.SIGQUIT
_STOP_REQUESTS = *_KEYBOARD, signal.SIGTERM, signal.SIGHUP


def forwarded_signals() -> list[signal.Signals]:
    """Returns the signals for the command, without those that are ignored, as under nohup."""
    numbers = *_STOP_REQUESTS, signal.SIGUSR1, signal.SIGUSR2
    return [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]


class _Guard:
    def __init__(self, channel: socket.socket, grace_seconds: float) -> None:
        self.channel = channel
        self.grace_seconds = grace_seconds
        self.held_until, _ = UPDATE.unpack(channel.recv(UPDATE.size, socket.MSG_WAITALL))
        self.kill_at: float | None = None
        """It is set once the lock is lost."""
        self.status: int | None = None
        self.was_asked_to_stop = False
        self.own_signals, self.wakeup = socket.socketpair()
        self.inputs = [self.own_signals, channel]
        self.keystrokes: list[int] = []
        """The signals from the terminal that `lock` has yet to report. The command got them too."""

    def run(self, command: list[str]) -> bytes:
        """Runs the command, and returns the RESULT."""
        self.wakeup.setblocking(False)
        signal.set_wakeup_fd(self.wakeup.fileno())
        for number in signal.SIGCHLD, *forwarded_signals():
            signal.signal(number, lambda *_: None)
        adopt_orphans()
        try:
            self.process = subprocess.Popen(
                command,
                close_fds=False,
                preexec_fn=lambda: _prctl(PR_SET_PDEATHSIG, signal.SIGKILL),
            )
        except OSError as error:
            return RESULT.pack(error.errno, 0, False)
        terminated: set[int] = set()
        while self.reap():
            now = time.monotonic()
            stop_at = self.held_until - self.grace_seconds
            if self.kill_at is None and now >= stop_at:
                self.kill_at = now + self.grace_seconds
            if self.kill_at is not None and now >= self.kill_at:
                _send(self.children(), signal.SIGKILL)  # their children are adopted, and come next
            elif self.kill_at is not None or self.status is not None:
                new = self.children() - terminated
                _send(new, signal.SIGTERM)
                terminated |= new
            due = stop_at if self.kill_at is None else self.kill_at
            self.wait(due - now if due > now else None)
        return RESULT.pack(0, self.status, self.kill_at is not None)

    def wait(self, seconds: float | None) -> None:
        """Waits for a signal or an UPDATE, and handles it."""
        ready, _, _ = select.select(self.inputs, [], [], seconds)
        with suppress(BlockingIOError):
            for number in self.own_signals.recv(4096, socket.MSG_DONTWAIT):
                self.was_asked_to_stop |= number in _STOP_REQUESTS
                if number in _KEYBOARD:
                    self.keystrokes.append(number)
        if self.channel not in ready:
            return
        update = self.channel.recv(UPDATE.size, socket.MSG_WAITALL)
        if not update:
            self.inputs.remove(self.channel)
            self.held_until = -math.inf
            return
        self.held_until, number = UPDATE.unpack(update)
        if number in self.keystrokes:
            self.keystrokes.remove(number)
        elif number:
            self.was_asked_to_stop |= number in _STOP_REQUESTS
            _send([self.process.pid] if self.status is None else self.children(), number)

    def reap(self) -> bool:
        """Collects the children that have exited. Returns whether any must still be waited for."""
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self.process.pid:
                    self.status = self.process.returncode = os.waitstatus_to_exitcode(ended[1])
        except ChildProcessError:
            return False
        is_stopping = self.was_asked_to_stop or self.kill_at is not None
        return self.status is None or self.status < 0 or is_stopping

    def children(self) -> set[int]:
        """Returns the command and the orphans. Until they are reaped, no pid can be reused."""
        return child_pids() | ({self.process.pid} if self.status is None else set())


def adopt_orphans() -> None:
    """Makes this process the parent of each descendant whose own parent exits."""
    _prctl(PR_SET_CHILD_SUBREAPER, 1)


def child_pids() -> set[int]:
    """Returns this process's children, or nothing on a system without /proc."""
    found = set()
    for pid in filter(str.isdigit, os.listdir("/proc") if os.path.isdir("/proc") else ()):
        with suppress(OSError), open(f"/proc/{pid}/status", "rb") as file:
            if b"\nPPid:\t%d\n" % os.getpid() in file.read():
                found.add(int(pid))
    return found


def kill_orphans(spared: Set[int] = frozenset()) -> None:
    """Kills and reaps the children that are not `spared`, and then those that it adopts of them."""
    while orphans := child_pids() - spared:
        _send(orphans, signal.SIGKILL)
        for pid in orphans:
            os.waitpid(pid, 0)


def _watch(guard: int) -> None:
    """Keeps the guard running, and ends the command's processes if it dies."""
    os.setsid()
    for number in forwarded_signals():  # a service manager may signal every process
        signal.signal(number, signal.SIG_IGN)
    while os.WIFSTOPPED(status := os.waitpid(guard, os.WUNTRACED)[1]):
        os.kill(guard, signal.SIGCONT)
    if status:
        kill_orphans()


def _send(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(OSError):  # it may have become another user's
            os.kill(pid, number)


def _prctl(option: int, value: int) -> None:
    with suppress(AttributeError, OSError):  # macOS lacks the call, and a sandbox may refuse it
        call("prctl", option, value, 0, 0, 0)


def main() -> None:
    hide_secret_arguments()
    descriptor, grace_seconds, *command = sys.argv[1:]
    adopt_orphans()
    if guard := os.fork():
        os.close(int(descriptor))
        _watch(guard)
        return
    with socket.socket(fileno=int(descriptor)) as channel:
        channel.set_inheritable(False)
        result = _Guard(channel, float(grace_seconds)).run(command)
        with suppress(ConnectionError):  # `lock` may be dead
            channel.sendall(result)


if __name__ == "__main__":
    main()
