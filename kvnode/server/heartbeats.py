"""Says whether a process of the node makes progress. Each caller of `silence` has its own limit.

Each process has a record in the shared counters, in microseconds. Its first field is the process
heartbeat, which has nothing to do with Raft's heartbeats:

    HEARTBEAT  when its main loop last ran. A timer stores it, and the applier does in each turn.
    ACTIVITY   when the kernel was last seen to run it without a heartbeat (`observe`).
    BLOCKED    for how long those two haven't counted, because it waits for a thread or keeps
               crashing.

The supervisor logs the silent processes, and withholds systemd's watchdog message. The gateways
report them in /metrics and /livez. Nothing here kills a process: that is for the service manager.

Invariants:
  1. A process is not reported before it is ready for the first time, because opening its files may
     take long.
  2. A process that is killed right after each start makes no progress.
  3. The applier needs no heartbeat while it works on a long entry (base/system/thread_activity).
     A restart would only begin that entry again.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from math import inf
from pathlib import Path

from kvnode._core.shared.counters import APPLIER_HEARTBEAT, PROGRESS_SLOTS, SharedCounters
from kvnode.base.limits import HUNG_SECONDS, STALLED_SECONDS
from kvnode.base.system.clock import monotonic_us
from kvnode.base.system.system_calls import memfd_create
from kvnode.base.system.thread_activity import Activity, ActivityMonitor, read_activity

log = logging.getLogger("supervisor")

INTERVAL_SECONDS = 2.0
_HEARTBEAT, _ACTIVITY, _BLOCKED = range(3)  # a heartbeat of 0 means that it is not ready yet

Later = Callable[[float, Callable[[], None]], object]


def read_process_activity(pid: int) -> Activity:
    """Returns the CPU and I/O progress of a process's threads. It grows if /proc shows none.

    The calling thread and those of libzmq are left out, because they also run in a hung process.
    """
    steps = 0
    with suppress(OSError):  # The process or a thread has just ended.
        for folder in Path(f"/proc/{pid}/task").iterdir():
            thread = int(folder.name)
            name = (folder / "comm").read_bytes()
            if not name.startswith(b"ZMQbg") and thread != threading.get_native_id():
                steps += read_activity(thread).steps
    return Activity(steps or monotonic_us())


def _silence(counters: SharedCounters, record: int, clock_us: Callable[[], int]) -> float:
    # The counters come first, so that they are not later than the clock.
    ran_at_us = max(counters.get(record + _HEARTBEAT), counters.get(record + _ACTIVITY))
    return (clock_us() - ran_at_us + counters.get(record + _BLOCKED)) / 1e6


class Heartbeats:
    """The progress of each process, by its title. Without a node's `counters`, it has its own."""

    def __init__(
        self,
        counters: SharedCounters | None = None,
        gateways: int = 0,
        interval: float = INTERVAL_SECONDS,
        clock_us: Callable[[], int] = monotonic_us,
    ) -> None:
        if counters is None:
            fd = memfd_create("kvnode-counters")
            counters = SharedCounters(f"fd:{fd}", create=True)
            os.close(fd)
        self.counters = counters
        self.interval = interval
        self.clock_us = clock_us
        titles = ["applier", "consensus", "supervisor", "relay"]
        titles += [f"gateway-{number}" for number in range(gateways)]
        self.records = {
            title: APPLIER_HEARTBEAT + number * PROGRESS_SLOTS
            for number, title in enumerate(titles)
        }
        self.running: dict[str, ActivityMonitor] = defaultdict(ActivityMonitor)
        # A start may use any thread, and take any time.
        self.starting: dict[str, ActivityMonitor] = defaultdict(
            lambda: ActivityMonitor(read_process_activity, busy_seconds_max=inf)
        )
        self.ran_before_death: dict[str, float] = {}
        self.reported: set[str] = set()

    def _get(self, title: str, field: int) -> float:
        return self.counters.get(self.records[title] + field) / 1e6

    def _set(self, title: str, field: int, seconds: float) -> None:
        self.counters.set(self.records[title] + field, int(seconds * 1e6))

    def _ran_at(self, title: str) -> float:
        return max(self._get(title, _HEARTBEAT), self._get(title, _ACTIVITY))

    def beat(self, title: str, blocked_seconds: float = 0.0) -> None:
        self._set(title, _HEARTBEAT, self.clock_us() / 1e6)
        self._set(title, _BLOCKED, blocked_seconds)

    def keep_beating(
        self, title: str, later: Later, blocked_seconds: Callable[[], float] = lambda: 0.0
    ) -> None:
        """Sends a heartbeat after each interval, for as long as the process's loop runs.

        later: schedules a callback after some seconds, on that loop.
        blocked_seconds: how long the process has been waiting for one of its threads.
        """

        def on_timer() -> None:
            self.beat(title, blocked_seconds())
            later(self.interval, on_timer)

        later(self.interval, on_timer)

    def observe(self, title: str, pid: int) -> Activity:
        """Records whether the kernel has run a process since the last call. Returns the reading."""
        beat_at = self._get(title, _HEARTBEAT)
        monitor = (self.running if beat_at else self.starting)[title]
        active_at = monitor.last_progress(pid, beat_at, self.clock_us() / 1e6)
        if active_at > self._ran_at(title):
            self._set(title, _ACTIVITY, active_at)
        return monitor.latest

    def on_death(self, title: str, started_at: float) -> None:
        """Takes back the progress of a process that has died right after its start."""
        ran_at = self._ran_at(title)
        gained_seconds = ran_at - (self.ran_before_death.get(title) or ran_at)
        self.ran_before_death[title] = ran_at
        if gained_seconds > 0 and self.clock_us() / 1e6 < started_at + self.interval:
            self._set(title, _BLOCKED, self._get(title, _BLOCKED) + gained_seconds)

    def expect(self, title: str) -> None:
        """Starts to report a process, unless that has started already."""
        if not self._get(title, _HEARTBEAT):
            self.beat(title)

    def excuse(self, title: str) -> None:
        """Stops reporting a process until its next heartbeat."""
        self._set(title, _HEARTBEAT, 0)
        self._set(title, _BLOCKED, 0)

    def silence(self, title: str) -> float:
        """Returns the seconds for which a process has made no progress."""
        return _silence(self.counters, self.records[title], self.clock_us)

    def silences(self) -> dict[str, float]:
        """Returns the `silence` of each process that is reported (invariant 1)."""
        return {
            title: self.silence(title)
            for title, record in self.records.items()
            if self.counters.get(record + _HEARTBEAT)
        }

    def is_any_overdue(self) -> bool:
        """Returns whether a process has missed a heartbeat. That is long before it is logged."""
        return any(seconds >= 2 * self.interval for seconds in self.silences().values())

    def report(self) -> set[str]:
        """Logs each process that has stalled, or has continued, since the last call.

        Returns the titles of those that have stalled since then.
        """
        stalled = {title for title, seconds in self.silences().items() if seconds > STALLED_SECONDS}
        newly_stalled = stalled - self.reported
        for title in sorted(newly_stalled):
            log.error(
                f"a process has made no progress for {STALLED_SECONDS:g} s: it is stopped, keeps "
                f"crashing, or waits for a disk. After {HUNG_SECONDS:g} s, /livez fails",
                extra={"fields": {"process": title}},
            )
        for title in sorted(self.reported - stalled):
            log.info("a process makes progress again", extra={"fields": {"process": title}})
        self.reported = stalled
        return newly_stalled
