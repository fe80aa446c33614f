"""Finds which times a sequence of change files covers, although clocks jump.

A restore to a time must find the one revision that was the newest then. The files are ordered by
revision, and each has the times of its first and last change.

This module divides the files into clock intervals, within which the times ascend. A correct clock
gives only one.

A clock that is set back begins a new clock interval. Here it was ten minutes ahead, so the times
from 12:01 to 12:10 occurred twice, and a restore refuses them:

    11:58 11:59 12:10 | 12:01 12:02 12:15

A clock jump of more than a day (`CLOCK_LEAP_MS`) must not spoil all the days that it passes over.
Here the clock jumped 40 days ahead, and was then corrected. If the files show such a jump back, the
matching jump forward begins a clock interval too, and the days in between belong to none:

    Jan 4, Jan 5 | Feb 14 | Jan 5, Jan 6

Without the first cut, one clock interval would last until Feb 14. The next 40 days would all count
as having occurred twice, and none of their times could be restored.
"""

from dataclasses import dataclass
from itertools import combinations, pairwise

from kvnode.backup.files.changes import ChangeFile
from kvnode.base.limits import CLOCK_LEAP_MS


@dataclass
class ClockInterval:
    """The times `start_ms` to `end_ms`. Each of the `files` adds revisions to the one before."""

    start_ms: int
    end_ms: int
    files: list[ChangeFile]

    def covers(self, time_ms: int) -> bool:
        return self.start_ms <= time_ms <= self.end_ms


def intervals_of(files: list[ChangeFile]) -> list[ClockInterval]:
    """Divides files that are ordered by revision and have no hole."""
    chain = files[:1]  # the files that add revisions: no duplicates, and no later heartbeat files
    for file in files:
        if file.last > chain[-1].last:
            chain.append(file)
    steps_back_ms = [
        before.end_ms - file.start_ms
        for before, file in pairwise(chain)
        if file.steps_back_from(before)
    ]
    step_back_ms = max(steps_back_ms, default=0)

    def is_leap_forward(step_ms: int) -> bool:
        """Whether a step matches a jump back. Otherwise the cluster was only idle for that long."""
        return step_back_ms > CLOCK_LEAP_MS and step_ms > step_back_ms / 2

    intervals = [ClockInterval(chain[0].start_ms, chain[0].end_ms, chain[:1])]
    for before, file in pairwise(chain):
        if file.steps_back_from(before) or is_leap_forward(file.start_ms - before.end_ms):
            intervals.append(ClockInterval(file.start_ms, file.end_ms, []))
        intervals[-1].files.append(file)
        intervals[-1].end_ms = max(intervals[-1].end_ms, file.end_ms)

    # Heartbeat files say for how long the last revision stayed the newest.
    idle_until_ms = max(file.end_ms for file in files if file.last == chain[-1].last)
    if is_leap_forward(idle_until_ms - intervals[-1].end_ms):
        intervals.append(ClockInterval(idle_until_ms, idle_until_ms, chain[-1:]))
    intervals[-1].end_ms = max(intervals[-1].end_ms, idle_until_ms)
    return intervals


def repeated_times(intervals: list[ClockInterval]) -> list[tuple[int, int]]:
    """Returns the first and the last time of each span that occurred twice.

    After a small step back, that is the whole step: from where the clock went to where it had been.
    After a jump of over a day, the days in between never occurred, so only the clock intervals'
    overlap counts.
    """
    spans = set()
    for earlier, later in combinations(intervals, 2):
        start_ms, end_ms = later.start_ms, earlier.end_ms
        if end_ms - start_ms > CLOCK_LEAP_MS:  # Count only the times in both intervals.
            start_ms = max(start_ms, earlier.start_ms)
            end_ms = min(end_ms, later.end_ms)
        if start_ms <= end_ms:
            spans.add((start_ms, end_ms))
    return sorted(spans)
