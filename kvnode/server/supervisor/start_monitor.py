"""Finds a start that makes no progress, so that the node can exit and be started again.

A healthy start can take any time, and a process that still opens its files stores no process
heartbeat. So no health check can tell that it hangs, and the supervisor judges the start. A
starting process makes progress as long as the kernel runs one of its threads. A slow disk wakes it
after each block, and a hung disk does not. An endless loop would count as progress too.

Invariants:
  1. Time is counted in checks. So a pause of the whole machine counts as one check.
  2. Waiting for other members is progress, because it runs timers.
  3. A process that /proc says nothing about is taken to make progress.
"""

import logging
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from kvnode.base.limits import HUNG_SECONDS, QUORUM_WAIT_SECONDS
from kvnode.server.heartbeats import Heartbeats
from kvnode.server.supervisor.service_manager import ServiceManager
from kvnode.server.supervisor.stack_log import REQUEST_SIGNAL

log = logging.getLogger("supervisor")

# To reach other members over TLS, a starting supervisor forks the relay process. If the monitoring
# thread held a lock at that moment, it would stay locked in the child. So a fork waits for a check.
_checking = threading.Lock()
os.register_at_fork(
    before=_checking.acquire, after_in_parent=_checking.release, after_in_child=_checking.release
)


class StartMonitor:
    """Counts the checks without progress. Check each process once in the heartbeats' interval."""

    def __init__(self, heartbeats: Heartbeats) -> None:
        self.heartbeats = heartbeats
        self.idle_checks: dict[str, int] = {}

    def excuse(self, title: str) -> None:
        """Forgets a lack of progress that no restart of the node would cure, as on a full disk."""
        self.idle_checks.pop(title, None)

    def count_check(self, title: str) -> bool:
        """Counts one check. Returns True, and logs why, if the node must stop."""
        interval = self.heartbeats.interval
        has_progressed = self.heartbeats.silence(title) < 2 * interval
        self.idle_checks[title] = 0 if has_progressed else self.idle_checks.get(title, 0) + 1
        if self.idle_checks[title] * interval < HUNG_SECONDS:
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
    heartbeats = Heartbeats(interval=manager.interval)  # the node has no counters yet
    monitor = StartMonitor(heartbeats)
    begun = time.monotonic()

    def check() -> None:
        heartbeats.observe("supervisor", os.getpid())
        must_stop = monitor.count_check("supervisor")
        if must_stop:
            signal.raise_signal(REQUEST_SIGNAL)  # logs the stacks, which show where it hangs
            os._exit(1)
        if waits_for_members and time.monotonic() - begun > QUORUM_WAIT_SECONDS:
            # `systemctl start` and the machine's boot must not wait for other machines.
            manager.report_started("waiting for a quorum")
        manager.report_alive()

    def keep_checking() -> None:
        while not done.wait(manager.interval):
            with _checking:
                check()

    thread = threading.Thread(target=keep_checking)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
