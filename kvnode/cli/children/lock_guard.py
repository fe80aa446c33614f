"""The process between `kvnode lock` and its command, which ends the command before the lock ends.

`lock` can't do that itself, because it may be killed or frozen. The kernel can kill the command
with its parent, but not the programs that a script has started. So `lock_guard` starts the command,
and adopts its orphans. All of them stay in `lock`'s process group, so the terminal and job control
work as usual. Only Linux lets a process adopt orphans. Elsewhere, only the command itself is ended.

A signal to that group may kill or stop `lock_guard`, and miss a program in another group. So its
parent is a *watchdog* in a POSIX session of its own. The two are also the witnesses by which
`signal_relay` tells which signals have reached the command already.

    lock -> watchdog -> lock_guard -> command

    python -m kvnode.cli.children.lock_guard DESCRIPTOR GRACE_SECONDS COMMAND...

Over the socket DESCRIPTOR, `lock` sends an UPDATE before the start, at short intervals, and for
each signal. `lock_guard` replies with one RESULT when it is done.

Invariants:
  1. The command gets SIGTERM once `lock` has died, or the lock is certain to last only for the
     grace period. After that period, all its processes get SIGKILL.
  2. If the command dies of a signal, or ends after one that asks it to, `lock_guard` waits for its
     orphans. Those that have not been asked to stop get SIGTERM. A command that ends by itself may
     leave a daemon behind.
  3. If `lock_guard` dies, the watchdog gives SIGKILL to all the command's processes. If both die,
     `lock` does that before it releases the lock.
"""

import math
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Set
from contextlib import suppress

from kvnode.base.system.system_calls import PR_SET_CHILD_SUBREAPER, PR_SET_PDEATHSIG, call
from kvnode.base.system.utf8_mode import restore_lc_ctype
from kvnode.cli.children.process_tree import child_pids, send
from kvnode.cli.children.signal_relay import DELAY_SECONDS, SignalRelay, become_witness

UPDATE = struct.Struct("dB")
"""Until when the lock is certain to last, by `time.monotonic`, and a signal to forward or 0."""
RESULT = struct.Struct("ii?")
"""The errno of a failed start, the exit status (negative for a signal), and whether it was lost."""


class _Guard:
    def __init__(self, channel: socket.socket, grace_seconds: float, relay: SignalRelay) -> None:
        self.channel = channel
        self.grace_seconds = grace_seconds
        self.relay = relay
        self.held_until, _ = UPDATE.unpack(channel.recv(UPDATE.size, socket.MSG_WAITALL))
        self.kill_at: float | None = None
        """It is set once the lock is lost."""
        self.status: int | None = None
        self.orphans_due_at = math.inf
        """A moment after the command's end. By then, the signal that ended it has spread."""
        self.terminated: set[int] = set()
        self.inputs = [*relay.pipes, channel.fileno()]

    def run(self, command: list[str]) -> bytes:
        """Runs the command, and returns the RESULT."""
        signal.signal(signal.SIGCHLD, lambda *_: None)  # It wakes `wait` through our witness pipe.
        adopt_orphans()
        try:
            self.process = subprocess.Popen(
                command,
                close_fds=False,
                preexec_fn=lambda: _prctl(PR_SET_PDEATHSIG, signal.SIGKILL),
            )
        except OSError as error:
            return RESULT.pack(error.errno, 0, False)
        self.relay.on_command_started()
        while self.reap():
            now = time.monotonic()
            self.end_processes(now)
            stop_at = self.held_until - self.grace_seconds if self.kill_at is None else self.kill_at
            timers = [moment for moment in (stop_at, self.orphans_due_at) if moment > now]
            self.wait(max(min([self.relay.due_at, *timers]) - now, 0))
            if self.relay.due_at <= time.monotonic():
                targets = {self.process.pid} if self.status is None else self.children()
                self.relay.forward_due(targets)
        return RESULT.pack(0, self.status, self.kill_at is not None)

    def end_processes(self, now: float) -> None:
        """Sends the signals of invariants 1 and 2 that are due."""
        if self.kill_at is None and now >= self.held_until - self.grace_seconds:
            self.kill_at = now + self.grace_seconds
        if self.kill_at is not None and now >= self.kill_at:
            send(self.children(), signal.SIGKILL)  # their children are adopted, and come next
        elif self.kill_at is not None:
            self.terminate(self.children())
        elif now >= self.orphans_due_at and self.relay.due_at == math.inf:
            self.terminate(self.children() - self.relay.stopping)

    def terminate(self, pids: set[int]) -> None:
        send(pids - self.terminated, signal.SIGTERM)
        self.terminated |= pids

    def wait(self, seconds: float) -> None:
        """Waits for a signal or an UPDATE, and handles it."""
        ready, _, _ = select.select(self.inputs, [], [], None if seconds == math.inf else seconds)
        self.relay.read_witnesses()
        if self.channel.fileno() not in ready:
            return
        update = self.channel.recv(UPDATE.size, socket.MSG_WAITALL)
        if not update:
            self.inputs.remove(self.channel.fileno())
            self.held_until = -math.inf
            return
        self.held_until, number = UPDATE.unpack(update)
        if number:
            self.relay.on_signal(number)

    def reap(self) -> bool:
        """Collects the children that have exited. Returns whether any must still be waited for."""
        try:
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self.process.pid:
                    self.status = self.process.returncode = os.waitstatus_to_exitcode(ended[1])
                    self.orphans_due_at = time.monotonic() + DELAY_SECONDS
        except ChildProcessError:
            return False
        is_stopping = self.relay.was_asked_to_stop or self.kill_at is not None
        return self.status is None or self.status < 0 or is_stopping

    def children(self) -> set[int]:
        """Returns the command and the orphans. Until they are reaped, no pid can be reused."""
        return child_pids() | ({self.process.pid} if self.status is None else set())


def adopt_orphans() -> None:
    """Makes this process the parent of each descendant whose own parent exits."""
    _prctl(PR_SET_CHILD_SUBREAPER, 1)


def kill_orphans(spared: Set[int] = frozenset()) -> None:
    """Kills and reaps the children that are not `spared`, and then those that it adopts of them."""
    while orphans := child_pids() - spared:
        send(orphans, signal.SIGKILL)
        for pid in orphans:
            os.waitpid(pid, 0)


def _watch(guard: int) -> None:
    """Keeps `lock_guard` running, and ends the command's processes if it dies."""
    os.setsid()
    while os.WIFSTOPPED(status := os.waitpid(guard, os.WUNTRACED)[1]):
        os.kill(guard, signal.SIGCONT)
    if status:
        kill_orphans()


def _prctl(option: int, value: int) -> None:
    with suppress(AttributeError, OSError):  # macOS lacks the call, and a sandbox may refuse it
        call("prctl", option, value, 0, 0, 0)


def main() -> None:
    restore_lc_ctype(os.environ)
    descriptor, grace_seconds, *command = sys.argv[1:]
    from_watchdog, watchdog_pipe = os.pipe()
    become_witness(watchdog_pipe, "lock_guard", command)
    adopt_orphans()
    if guard := os.fork():
        os.close(int(descriptor))
        _watch(guard)
        return
    from_guard, guard_pipe = os.pipe()
    become_witness(guard_pipe, "lock_guard", command)
    relay = SignalRelay(in_group=from_guard, outside=from_watchdog)
    with socket.socket(fileno=int(descriptor)) as channel:
        channel.set_inheritable(False)
        result = _Guard(channel, float(grace_seconds), relay).run(command)
        with suppress(ConnectionError):  # `lock` may be dead
            channel.sendall(result)


if __name__ == "__main__":
    main()
