"""Tells a busy thread from a frozen one, by what the kernel has counted for it.

One entry or one flush can take minutes inside compiled code, which reports nothing meanwhile. But a
thread that works uses CPU time, or wakes up after each read or write. A thread that is stopped,
deadlocked or waiting for a hung disk does neither. The watched thread pays nothing for this.

An endless loop looks like work, so CPU time and wake-ups count as progress only for
BUSY_SECONDS_MAX. A request for its stacks wakes even a deadlocked thread, so that wake-up does not
count.
"""

import mmap
import re
from collections.abc import Callable, Sequence
from math import inf
from pathlib import Path
from typing import NamedTuple

from kvnode.base.limits import BUSY_SECONDS_MAX

DUMP_SECONDS = 1.0  # a thread sleeps again this long after a request for its stacks

_dump_time: Sequence[float] = [-inf]


def share_dump_time() -> memoryview[float]:
    """Returns the place for the time of the node's last request for stacks.

    Call it before forking. The signal handlers of all processes then store the time there.
    """
    global _dump_time
    _dump_time = shared = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("d")
    return shared


class Activity(NamedTuple):
    """`steps` grows whenever the thread runs. It has no unit."""

    steps: int = 0
    waits_for_disk: bool = False
    is_asleep: bool = False


def read_activity(thread: int) -> Activity:
    """Returns the CPU and I/O progress of a thread, or none if /proc doesn't show it.

    `thread` is the kernel's id. A process id stands for the main thread alone.
    """
    folder = Path(f"/proc/{thread}/task/{thread}")
    try:
        fields = (folder / "stat").read_bytes().rpartition(b") ")[2].split()
        switches = re.findall(rb"ctxt_switches:\s+(\d+)", (folder / "status").read_bytes())
        state = fields[0]
    except OSError, IndexError:
        return Activity()
    cpu_ticks = fields[11:13]  # utime and stime in proc_pid_stat(5)
    steps = sum(map(int, cpu_ticks + switches))
    return Activity(steps, waits_for_disk=state == b"D", is_asleep=state == b"S")


class ActivityMonitor:
    """Follows a thread between its own reports of progress. `latest` is the last reading."""

    def __init__(
        self,
        read: Callable[[int], Activity] = read_activity,
        busy_seconds_max: float = BUSY_SECONDS_MAX,
    ) -> None:
        self.read = read
        self.busy_seconds_max = busy_seconds_max
        self.latest = Activity()
        self._watched: tuple[int, float] | None = None
        self._active_at = 0.0
        self._read_at = 0.0

    def last_progress(self, thread: int, reported_at: float, now: float) -> float:
        """Returns when the thread last made progress. All times are monotonic seconds.

        Call it regularly, because it sees only progress between two calls after the same report.
        """
        before = self.latest
        self.latest = self.read(thread)
        woken_by_dump = before.is_asleep and self._read_at < _dump_time[0] + DUMP_SECONDS
        has_worked = self.latest.steps > before.steps and not woken_by_dump
        self._read_at = now
        if self._watched != (thread, reported_at):
            self._watched = (thread, reported_at)
            self._active_at = reported_at
        elif has_worked and now - reported_at < self.busy_seconds_max:
            self._active_at = now
        return self._active_at
