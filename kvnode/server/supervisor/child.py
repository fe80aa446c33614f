"""A process that the supervisor keeps running, and the history of its failures.

It counts failures in three ways, each for one decision:

  - `deaths`: if consensus or the applier fails too often in a short time, the node stops.
  - `faults`: an applier fault is a death by a signal that suggests a corrupt database. After
    several, the database may be replaced.
  - Crashes in a row lengthen the pause before a restart. That applies to a process that
    unauthenticated clients can reach, or whose disk is full.
"""

import os
import select
import signal

from kvnode.base.backoff import Backoff
from kvnode.base.system.clock import random_fraction
from kvnode.server.forked import ForkedProcess
from kvnode.server.process import EXIT_AGAIN, EXIT_NO_SPACE, REPORT_READY
from kvnode.server.supervisor.stack_log import REQUEST_SIGNAL

RESTARTS_SECONDS = 10.0
FAULTS_FORGOTTEN_SECONDS = 7 * 24 * 3600.0
STATUS_BYTES_MAX = 64
BACKOFF = Backoff(0.05, 5.0)
NO_FAILURES = (-signal.SIGKILL, EXIT_NO_SPACE, EXIT_AGAIN)
"""SIGKILL comes from an operator or the OOM killer, and a full disk may have space again later."""


class Child:
    """One role of the node, across the restarts of its process. `number` tells gateways apart."""

    def __init__(self, role: str, number: int = 0) -> None:
        self.role = role
        self.number = number
        self.title = f"{role}-{number}" if role == "gateway" else role
        self.is_exposed = role in ("gateway", "relay")
        """Whether unauthenticated clients can reach the process, and so may cause its crashes."""
        self.process: ForkedProcess | None = None
        self.status_fd: int | None = None
        self.ready = False
        self.start_at = 0.0
        """When the latest restart is or was due."""
        self.deaths: list[float] = []
        """When the process has failed within the last RESTARTS_SECONDS."""
        self.faults = 0
        """The applier's recent deaths by a signal that suggests a corrupt database."""
        self._last_fault_at = 0.0
        self._crashes = 0  # since the process last ran for long

    # --- the running process --------------------------------------------------------------------

    def on_started(self, process: ForkedProcess, status_fd: int, poll: select.epoll) -> None:
        """Takes over a new process and its status pipe, and adds both to `poll`."""
        self.process = process
        self.status_fd = status_fd
        poll.register(process.pidfd, select.EPOLLIN)
        poll.register(status_fd, select.EPOLLIN)

    def read_status(self, poll: select.epoll) -> bytes:
        """Returns what the process has reported. Closes the pipe at its end."""
        assert self.status_fd is not None
        report = os.read(self.status_fd, STATUS_BYTES_MAX)
        if REPORT_READY in report:
            self.ready = True
        if not report:
            self._close_status(poll)
        return report

    def request_stacks(self) -> None:
        """Asks the process for its stacks. One that can't run sends them when it continues."""
        if self.process is not None:
            self.process.send(REQUEST_SIGNAL)

    def reap(self, poll: select.epoll) -> int:
        """Forgets the process, which has exited. Returns its status, negative for a signal."""
        assert self.process is not None
        # Closing the pidfd would not remove it from epoll while a new child still has a copy.
        poll.unregister(self.process.pidfd)
        status = self.process.wait()
        assert status is not None
        self._close_status(poll)
        self.process = None
        self.ready = False
        return status

    def close_inherited(self) -> None:
        """Runs in another, new child, and closes its copies of this child's descriptors."""
        if self.process is not None:
            os.close(self.process.pidfd)
        if self.status_fd is not None:
            os.close(self.status_fd)

    def _close_status(self, poll: select.epoll) -> None:
        if self.status_fd is not None:
            poll.unregister(self.status_fd)
            os.close(self.status_fd)
            self.status_fd = None

    # --- failures -------------------------------------------------------------------------------

    def schedule_restart(self, status: int, now: float) -> float:
        """Sets `start_at` after an exit with `status`. Returns the seconds until then."""
        waits = status == EXIT_NO_SPACE or (self.is_exposed and status not in NO_FAILURES)
        pause = self.back_off(now) if waits else 0
        self.start_at = now + pause
        return pause

    def postpone(self, until: float) -> None:
        """Moves the restart to a later time."""
        self.start_at = until

    def back_off(self, now: float) -> float:
        """Counts a crash, and returns the seconds to wait: none if the process had run for long."""
        if now - self.start_at >= RESTARTS_SECONDS:
            self._crashes = 0
        pause = BACKOFF.pause(self._crashes - 1, random_fraction()) if self._crashes else 0.0
        self._crashes += 1
        return pause

    def count_death(self, now: float) -> None:
        """Adds to `deaths`, and drops the old ones."""
        self.deaths = [at for at in self.deaths if now - at < RESTARTS_SECONDS]
        self.deaths.append(now)

    def count_fault(self, now: float, scrub_period: float) -> None:
        """Adds to `faults`. After a long time without a fault, the count starts again.

        A corrupt page would have crashed the scrubber in that time, so the earlier faults had
        another cause.
        """
        if now - self._last_fault_at > max(FAULTS_FORGOTTEN_SECONDS, 2 * scrub_period):
            self.faults = 0
        self.faults += 1
        self._last_fault_at = now

    def forget_failures(self) -> None:
        """Clears `faults` and `deaths`, because their cause is gone."""
        self.faults = 0
        self.deaths.clear()
