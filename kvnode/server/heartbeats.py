"""Detects a process of the node that is alive but makes no progress.

Each process stores the time in shared memory from its main loop. The supervisor logs the processes
that have stopped doing so, and withholds systemd's watchdog message. The gateways report them in
/metrics and /livez. Nothing here kills a process: that is for the service manager to decide.

Invariants:
  1. A process is not judged before it is ready for the first time, because opening its files may
     take long.
  2. A process sends its first heartbeat only after one interval. So one that is killed right after
     each start counts as making no progress.
  3. The applier needs no heartbeat while it works on a long entry (base/system/thread_activity).
     A restart would only begin that entry again.
"""

from __future__ import annotations

import logging
import mmap
import time
from collections.abc import Callable, Iterable

from kvnode.base.limits import HUNG_SECONDS, STALLED_SECONDS
from kvnode.base.system.thread_activity import ActivityMonitor

log = logging.getLogger("supervisor")

INTERVAL_SECONDS = 2.0
_NOT_JUDGED = 0.0  # in place of a time; new shared memory is filled with it

Later = Callable[[float, Callable[[], None]], object]


class Heartbeats:
    """The last heartbeat of each process, by its title. Create it before forking."""

    def __init__(self, titles: Iterable[str] = (), interval: float = INTERVAL_SECONDS) -> None:
        self.slots = {title: slot for slot, title in enumerate(titles)}
        self.interval = interval
        self.times = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("d")
        # When the supervisor last saw the applier run without a heartbeat (invariant 3).
        self.busy_times = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("d")
        self.activity = ActivityMonitor()
        self.reported: set[str] = set()

    def beat(self, title: str, seconds_ago: float = 0.0) -> None:
        self.times[self.slots[title]] = time.monotonic() - seconds_ago

    def keep_beating(
        self, title: str, later: Later, blocked_seconds: Callable[[], float] = lambda: 0.0
    ) -> None:
        """Sends a heartbeat in each interval, for as long as the process's loop runs.

        later: schedules a callback after some seconds, on that loop.
        blocked_seconds: how long the process has been waiting for one of its threads.
        """

        def on_timer() -> None:
            self.beat(title, blocked_seconds())
            later(self.interval, on_timer)

        later(self.interval, on_timer)

    def check_applier(self, pid: int) -> None:
        """Counts the applier's activity as a heartbeat, if its own is late. Call it regularly."""
        slot = self.slots["applier"]
        now = time.monotonic()
        beat_at = self.times[slot]
        if beat_at != _NOT_JUDGED and beat_at < now - self.interval:
            self.busy_times[slot] = self.activity.last_progress(pid, beat_at, now)

    def expect(self, title: str) -> None:
        """Starts to judge a process, unless that has started already."""
        if self.times[self.slots[title]] == _NOT_JUDGED:
            self.beat(title)

    def excuse(self, title: str) -> None:
        """Stops judging a process until its next heartbeat."""
        self.times[self.slots[title]] = _NOT_JUDGED

    def silences(self) -> dict[str, float]:
        """Returns the seconds since the last heartbeat of each process that is being judged."""
        times = {
            title: max(self.times[slot], self.busy_times[slot])
            for title, slot in self.slots.items()
            if self.times[slot] != _NOT_JUDGED
        }
        now = time.monotonic()
        return {title: now - last for title, last in times.items()}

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
