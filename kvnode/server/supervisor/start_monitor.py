"""Finds a start that makes no progress, so that the node can exit and be started again.

A healthy start can take any time, and a process that still opens its files sends no heartbeats. So
no health check can tell that it hangs, and the supervisor judges the start. Such a process's
progress is that the kernel has run one of its threads. A slow disk wakes it after each block, and a
hung disk does not. An endless loop would count as progress too.

Invariants:
  1. Time is counted in checks. So a pause of the whole machine counts as one check.
  2. Waiting for other members is progress, because it runs timers.
  3. A process that /proc says nothing about is taken to make progress.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from kvnode.base.limits import HUNG_SECONDS, QUORUM_WAIT_SECONDS
from kvnode.base.system.thread_activity import read_activity
from kvnode.server.supervisor.service_manager import ServiceManager
from kvnode.server.supervisor.stack_log import REQUEST_SIGNAL

log = logging.getLogger("supervisor")

# To reach other members over TLS, a starting supervisor forks the relay process. If the monitoring
# thread held a lock at that moment, it would stay locked in the child. So a fork waits for a check.
_checking = threading.Lock()
os.register_at_fork(
    before=_checking.acquire, after_in_parent=_checking.release, after_in_child=_checking.release
)


def steps_by_thread(pid: int) -> dict[int, int]:
    """Returns the `Activity.steps` of each thread of a process, by the thread's id.

    That number grows whenever the thread runs. The calling thread and those of libzmq are left out,
    because they also run in a process that hangs.
    """
    steps = {}
    with suppress(OSError):  # The process or a thread has just ended.
        for folder in Path(f"/proc/{pid}/task").iterdir():
            thread = int(folder.name)
            name = (folder / "comm").read_bytes()
            if not name.startswith(b"ZMQbg") and thread != threading.get_native_id():
                steps[thread] = read_activity(thread).steps
    return steps


class StartMonitor:
    """The progress of each process, by its title. Check each one every `interval` seconds."""

    def __init__(self, interval: float) -> None:
        self.interval = interval
        self.activities: dict[str, dict[int, int]] = {}
        self.idle_checks: dict[str, int] = {}

    def poll_progress(self, title: str, pid: int) -> bool:
        """Returns whether the process has run since the last call. A restart does not count."""
        before = self.activities.get(title, {})
        now = self.activities[title] = steps_by_thread(pid)
        # The main thread's id is the pid, so a new process is not in `before`. Otherwise a crash
        # loop would count as progress.
        return not any(now.values()) or (pid in before and now != before)

    def excuse(self, title: str) -> None:
        """Forgets a lack of progress that no restart of the node would cure, as on a full disk."""
        self.idle_checks.pop(title, None)

    def count_check(self, title: str, has_progressed: bool) -> bool:
        """Counts one check. Returns True, and logs why, if the node must stop."""
        self.idle_checks[title] = 0 if has_progressed else self.idle_checks.get(title, 0) + 1
        if self.idle_checks[title] * self.interval < HUNG_SECONDS:
            return False
        log.critical(
            f"the node stops: its start has made no progress for {HUNG_SECONDS:g} s. A process is "
            "stopped, keeps crashing, or waits for a disk. Check the disk and the memory limit",
            extra={"fields": {"process": title}},
        )
        return True


@contextmanager
def monitor_own_start(manager: ServiceManager, waits_for_members: bool) -> Iterator[None]:
    """Ends this process if the block hangs.

    waits_for_members: whether the block may wait for other members without a limit.
    """
    done = threading.Event()
    monitor = StartMonitor(manager.interval)
    begun = time.monotonic()

    def check() -> None:
        has_progressed = monitor.poll_progress("supervisor", os.getpid())
        must_stop = monitor.count_check("supervisor", has_progressed)
        if must_stop:
            signal.raise_signal(REQUEST_SIGNAL)  # logs the stacks, which show where it hangs
            os._exit(1)
        if waits_for_members and time.monotonic() - begun > QUORUM_WAIT_SECONDS:
            # `systemctl start` and the machine's boot must not wait for other machines.
            manager.report_started("waiting for a quorum")
        manager.report_alive()

    def keep_checking() -> None:
        while not done.wait(monitor.interval):
            with _checking:
                check()

    thread = threading.Thread(target=keep_checking)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
