"""Frees compacted records between batches, one slice per turn.

Caller: server/applier/applier, when it is idle.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kvnode._core.shared.counters import READING, SharedCounters
from kvnode.base.limits import READING_SECONDS_MAX
from kvnode.server.applier.open_state import MustWaitError, OpenState
from kvnode.server.loop import Loop
from kvnode.storage.files import DiskFullError

RECORDS = 500
# A scan steps over each freed key until its table is flushed, so a longer pass ends with a flush.
UNFLUSHED_SLICES_MAX = 20
# Small writes wait for a slice, so freeing is throttled for BUSY_SECONDS after each one.
BUSY_SECONDS = 0.05
THROTTLED_RECORDS = 200
THROTTLED_PAUSE_SECONDS = 0.004


@dataclass
class LongReads:
    """Tracks the long reads on this node that freeing has to wait for."""

    counters: SharedCounters
    loop: Loop
    gateways: int
    revision: int = 0
    since: float = 0.0

    def lowest(self) -> int:
        """Returns the lowest revision being read, or 0 if freeing need not wait.

        A read that has blocked freeing for READING_SECONDS_MAX is ignored and fails as compacted.
        """
        revisions = map(self.counters.get, range(READING, READING + self.gateways))
        lowest = min(filter(None, revisions), default=0)
        if lowest != self.revision:
            self.revision = lowest
            self.since = self.loop.now
        return 0 if self.loop.now - self.since > READING_SECONDS_MAX else lowest


@dataclass
class Freeing:
    """Calls `on_done` after the last slice, so that a physical compaction gets its response."""

    state: OpenState
    loop: Loop
    reads: LongReads
    records_max: int
    on_done: Callable[[], None]
    small_write_at: float = -BUSY_SECONDS
    slices: int = 0     # of the current pass

    def slice(self) -> bool:
        """Frees some records. Returns whether the next slice should follow immediately."""
        lowest = self.reads.lowest()
        opened = self.state.opened
        if opened.flusher.must_wait():
            self.loop.after(0.002, self.loop.want_idle)
            return False
        commits = opened.store.commits
        throttled = self.loop.now < self.small_write_at + BUSY_SECONDS
        budget = min(self.records_max, THROTTLED_RECORDS if throttled else RECORDS)
        try:
            more = self.state.write(lambda machine: machine.free_some(budget, lowest or None))
        except (MustWaitError, DiskFullError):
            return True     # the next slice waits for the flusher
        self.slices += opened.store.commits - commits
        if self.slices and not more:
            if self.slices > UNFLUSHED_SLICES_MAX:
                opened.flusher.request(lambda: None)
                self.loop.turn_within(0)
            self.slices = 0
            self.on_done()
        if more and throttled:
            self.loop.after(THROTTLED_PAUSE_SECONDS, self.loop.want_idle)
        return more and not throttled
