"""Frees compacted records between batches, one slice per turn.

Caller: server/applier/applier, when it is idle, and before a batch while writes owe freeing.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from kvnode._core.shared.counters import READING, SharedCounters
from kvnode.base.limits import READING_SECONDS_MAX
from kvnode.server.applier.open_state import MustWaitError, OpenState
from kvnode.server.loop import Loop
from kvnode.storage.disk.files import DiskFullError

RECORDS = 500
# A scan steps over each freed key until its table is flushed, so a longer pass ends with a flush.
UNFLUSHED_SLICES_MAX = 20
# Small writes wait for a slice, so idle turns free less for BUSY_SECONDS after each one.
BUSY_SECONDS = 0.05
THROTTLED_RECORDS = 200
THROTTLED_PAUSE_SECONDS = 0.004
BYTES_PER_BUSY_US = 8  # gives freeing about a sixth of a busy applier's time


@dataclass
class LongReads:
    """Tracks the long reads on this node that freeing has to wait for."""

    counters: SharedCounters
    loop: Loop
    gateways: int
    room_bytes: Callable[[], int]
    """Returns how much of the quota is left."""
    revision: int = 0
    until: float = 0.0
    room_bytes_min: int = 0

    def lowest(self) -> int:
        """Returns the lowest revision being read, or 0 if freeing need not wait.

        A read is ignored after READING_SECONDS_MAX, or once writes have taken half of the room that
        the quota had left. It then fails as compacted, so that writes don't fail with NOSPACE.
        """
        revisions = map(self.counters.get, range(READING, READING + self.gateways))
        lowest = min(filter(None, revisions), default=0)
        if lowest != self.revision:
            self.revision = lowest
            self.until = self.loop.now + READING_SECONDS_MAX
            self.room_bytes_min = self.room_bytes() // 2
        elif lowest and self.room_bytes() < self.room_bytes_min:
            self.until = -math.inf
        return 0 if self.loop.now > self.until else lowest


@dataclass(eq=False, repr=False)
class Freeing:
    """Calls `on_done` after the last slice, so that a physical compaction gets its response."""

    state: OpenState
    loop: Loop
    reads: LongReads
    records_max: int
    on_done: Callable[[], None]
    small_write_at: float = -BUSY_SECONDS
    slices: int = 0  # of the current pass

    def charge_time(self, busy_us: int) -> None:
        """Charges a batch for its time. Even one that stores nothing prevents idle turns."""
        self.state.freeing_debt.charge(BYTES_PER_BUSY_US * busy_us)

    def goes_first(self) -> bool:
        """Runs a slice if writes owe one. Returns whether they have to wait for another turn."""
        goes_on = self.state.freeing_debt.is_due and self._slice(RECORDS)
        if goes_on:
            self.loop.turn_within(0)
        return goes_on

    def on_idle(self) -> bool:
        """Runs a slice. Returns whether the next one should follow immediately."""
        if self.state.opened.flusher.must_wait():
            self.loop.after(0.002, self.loop.want_idle)
            return False
        throttled = self.loop.now < self.small_write_at + BUSY_SECONDS
        more = self._slice(THROTTLED_RECORDS if throttled else RECORDS)
        if more and throttled:
            self.loop.after(THROTTLED_PAUSE_SECONDS, self.loop.want_idle)
        return more and not throttled

    def _slice(self, records: int) -> bool:
        """Frees about `records` records. Returns whether more are left."""
        opened = self.state.opened
        commits = opened.store.commits
        try:
            more = self.state.free(min(records, self.records_max), self.reads.lowest() or None)
        except (MustWaitError, DiskFullError):
            return True  # the next slice waits for the flusher
        self.slices += opened.store.commits - commits
        if self.slices and not more:
            if self.slices > UNFLUSHED_SLICES_MAX:
                opened.flusher.request(lambda: None)
                self.loop.turn_within(0)
            self.slices = 0
            self.on_done()
        return more
