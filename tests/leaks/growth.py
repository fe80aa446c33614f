"""Repeats an event in three equal rounds, measures each process after each, and finds what grows.

The first round is for warming up. A buffer that grows once shows in one of the other two, but a
leak shows in both.
"""

import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from itertools import count, pairwise

from tests.leaks import probe
from tests.leaks.events import EVENTS, STEP_SECONDS_MAX, Step
from tests.leaks.installation import OUTAGE_ERRORS, Installation
from tests.leaks.probe import Usage
from tests.soak.resource_usage import of_process
from tests.support.waiting import wait_until

ROUNDS = 3
SETTLE_SECONDS = 1.2  # tokens, leases and the periods of the tables end in this time
READINGS = 3
ALLOWED = {
    "private KiB": 512,
    "heap KiB": 64,
    "objects": 250,
    "descriptors": 1,
    "threads": 0,
    "mappings": 4,
}
"""By how much each level may rise in every round. A leaked memtable shows as a mapping."""
LEAVE_SESSIONS = "killed-gateway", "killed-members"
SESSION_KIB = 1
"""The appliers keep the sessions of the last 4,096 gateways, which is more than a run kills."""
SHOWN = "private KiB", "heap KiB", "objects"
HEADING = f"| event | times | {' | '.join(SHOWN)} |\n" + "|---" * (2 + len(SHOWN)) + "|"


@dataclass
class Growth:
    """`usages` has one item per round, for each process that has lived through all rounds."""

    event: str
    times_per_round: int
    usages: dict[str, list[Usage]]

    def levels(self, process: str, kind: str) -> list[int]:
        return [usage.levels[kind] for usage in self.usages[process]]

    def rise(self, process: str, kind: str) -> int:
        first, *_, last = self.levels(process, kind)
        return last - first

    def allowed(self, process: str, kind: str) -> int:
        if self.event in LEAVE_SESSIONS and process.endswith("applier") and kind.endswith("KiB"):
            return ALLOWED[kind] + SESSION_KIB * self.times_per_round
        return ALLOWED[kind]

    def leaks(self) -> Iterator[str]:
        for process, (first, *_, last) in self.usages.items():
            for kind in ALLOWED:
                allowed = self.allowed(process, kind)
                levels = self.levels(process, kind)
                if all(after - before > allowed for before, after in pairwise(levels)):
                    added = dict((Counter(last.types) - Counter(first.types)).most_common(5))
                    yield f"{self.event}: {process} keeps growing: {kind} {levels}; new: {added}"

    def row(self) -> str:
        """Returns a row under HEADING. Each cell names the process that has grown most."""
        cells = [self.event, f"{ROUNDS * self.times_per_round:,}"]
        for kind in SHOWN:
            process = max(self.usages, key=partial(self.rise, kind=kind))
            cells.append(f"{self.rise(process, kind):+,} {process}")
        return f"| {' | '.join(cells)} |"

    def details(self) -> Iterator[str]:
        for process, (first, *_) in sorted(self.usages.items()):
            cells = (f"{kind} {self.levels(process, kind)}" for kind in first.levels)
            yield f"  {process:14} {', '.join(cells)}"


def _usage_of(pid: int) -> Usage:
    """Returns the lowest of a few readings, because the archiver is never idle."""
    readings = []
    for _ in range(READINGS):
        from_outside = of_process(pid)
        levels, types = probe.ask(pid)
        readings.append(from_outside | levels)
    lowest = {kind: min(reading[kind] for reading in readings) for kind in ALLOWED}
    return Usage(readings[0] | lowest, types)


def _measure(site: Installation) -> dict[tuple[str, int], Usage]:
    """Returns the usage of each process, by its name and ID."""
    time.sleep(SETTLE_SECONDS)
    return {(name, pid): _usage_of(pid) for name, pid in site.pids().items()}


def _cause_once(step: Step, numbers: Iterator[int]) -> None:
    """A step is tried again if it fails, because a busy machine causes elections."""

    def attempt() -> bool:
        step(next(numbers))
        return True

    wait_until(attempt, "the event", STEP_SECONDS_MAX, retry_on=OUTAGE_ERRORS)


def repeat(site: Installation, event: str, times: int, seconds: float) -> Growth:
    """Causes an event so many times, or as often as fits into about `seconds`."""
    site.compact()
    cause = partial(_cause_once, EVENTS[event](site), count(1))
    for pid in site.pids().values():
        probe.ask(pid)  # Its first answer takes memory too.
    until = time.monotonic() + seconds / ROUNDS
    times_per_round = 0
    while times_per_round < times // ROUNDS and time.monotonic() < until:
        cause()
        times_per_round += 1
    rounds = [_measure(site)]
    while len(rounds) < ROUNDS:
        for _ in range(times_per_round):
            cause()
        rounds.append(_measure(site))
    survivors = [process for process in rounds[0] if process in rounds[-1]]
    usages = {name: [measured[name, pid] for measured in rounds] for name, pid in survivors}
    return Growth(event, times_per_round, usages)
