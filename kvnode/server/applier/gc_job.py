"""Garbage collection (GC): deletes compacted records between batches, one step per turn.

A compaction only declares old revisions unreadable. GC then deletes their records. That can
be millions of them, and writes use the same thread. So each step is one short transaction, and a
pass takes steps until nothing is left.

Steps run whenever the applier is idle. Under a steady load it never is, and the database would
grow until the quota is full. So each batch also adds to two backlogs (state/backlog), and a step
goes before the next batch while either is over its budget:

    bytes   what the batch has stored (`StateWriter.gc_backlog`)
    time    how long the batch took. Puts that a full quota refuses store nothing, but could keep
            the applier too busy to make room for them.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from kvnode._core.shared.counters import HASHING, READING, WATCHING, SharedCounters
from kvnode.base.limits import READING_SECONDS_MAX, WATCHING_SECONDS_MAX
from kvnode.server.applier.state_writer import WAIT_POLL_SECONDS, FlushNeededError, StateWriter
from kvnode.server.loop import Loop
from kvnode.state.backlog import WorkBacklog
from kvnode.storage.disk.files import DiskFullError

RECORDS = 500
# A scan steps over each deleted key until its memtable is flushed, so a longer pass ends with a
# flush.
UNFLUSHED_STEPS_MAX = 20
# Small writes wait for a step, so idle turns run shorter steps for BUSY_SECONDS after each one.
BUSY_SECONDS = 0.05
THROTTLED_RECORDS = 200
THROTTLED_PAUSE_SECONDS = 0.004
# A batch is charged a tenth of its time, and the backlog doubles each charge. So 10 ms of writes
# require 2 ms of GC, which gives GC a sixth of a busy applier's time.
BUSY_PART = 10
BUDGET_US = 1000  # about one step


@dataclass
class ReadLimits:
    """When GC stops waiting for the reads of one revision."""

    until: float
    room_bytes_min: float


@dataclass
class LongReadTracker:
    """Tracks the long reads on this node that GC has to wait for.

    A long read takes many transactions. If it reads revision 50, and a compaction to 80 arrives
    meanwhile, GC would delete records that it still needs. So each gateway publishes its
    lowest such revision in the shared counters: HASHING for hashes of the store, and READING for
    the rest.
    """

    counters: SharedCounters
    loop: Loop
    gateway_count: int
    room_bytes: Callable[[], int]
    """Returns how much of the quota is left."""
    needs_space: Callable[[], bool]
    limits: dict[int, ReadLimits] = field(default_factory=dict)
    """By revision, so that a stuck read on one gateway doesn't use up the time of another's."""

    def poll(self, compact_revision: int) -> int | None:
        """Samples the reads. Returns the lowest revision that GC must keep for them, if any.

        A read is ignored READING_SECONDS_MAX after its revision was compacted, or once writes have
        taken half of the room that the quota had left then. It fails as compacted, so that writes
        don't fail with NOSPACE.

        A hash has no time limit, because it starts again when GC overtakes it. On a large
        store with regular compactions, it would never end. But the limit does apply while the node
        `needs_space`. A full store refuses writes, so they would never take half of the room, and
        the store would stay full for the whole hash.
        """
        hashing = self.counters.of_gateways(HASHING, self.gateway_count)
        reading = self.counters.of_gateways(READING, self.gateway_count)
        known, self.limits = self.limits, {}
        needed = []
        for revision in {*hashing, *reading}:
            if revision >= compact_revision:
                continue  # it does not delay GC yet
            room_bytes = self.room_bytes()
            new = ReadLimits(self.loop.now + READING_SECONDS_MAX, room_bytes // 2)
            self.limits[revision] = limits = known.get(revision, new)
            if room_bytes < limits.room_bytes_min:
                # Ignore this read for good. Otherwise GC would make a little room, and then wait
                # for the same read again.
                limits.room_bytes_min = math.inf
            elif self.loop.now <= limits.until or (revision in hashing and not self.needs_space()):
                needed.append(revision)
        return min(needed, default=None)


@dataclass
class WatchTracker:
    """Makes GC wait briefly for the events that up-to-date watches have not been sent yet.

    Suppose that a client writes revisions 51 and 52, and compacts at 52. A gateway whose watches
    are at 50 may not have run in between. etcd keeps such watches, because it hands them each event
    while it writes. So each gateway publishes that revision in WATCHING.

    Each compaction waits for at most WATCHING_SECONDS_MAX, so a frozen gateway delays GC by no more
    than that, however often the store is compacted.
    """

    counters: SharedCounters
    loop: Loop
    gateway_count: int
    needs_space: Callable[[], bool]
    recent: deque[tuple[int, float]] = field(default_factory=deque)
    """The revision of each compaction that may still wait, and when its time is up."""
    overdue_revision: int = 0  # of the last compaction whose time is up
    is_waiting: bool = False  # as of the last poll

    def poll(self, compact_revision: int) -> int | None:
        """Returns the lowest revision that GC must keep for watches, if it has to wait for any."""
        latest_revision = self.recent[-1][0] if self.recent else self.overdue_revision
        if compact_revision > latest_revision:
            self.recent.append((compact_revision, self.loop.now + WATCHING_SECONDS_MAX))
        while self.recent and self.recent[0][1] <= self.loop.now:
            self.overdue_revision, _ = self.recent.popleft()
        watched = self.counters.of_gateways(WATCHING, self.gateway_count) if self.recent else []
        lowest = min(watched, default=compact_revision)
        self.is_waiting = lowest < compact_revision and not self.needs_space()
        return max(lowest, self.overdue_revision) if self.is_waiting else None


@dataclass(eq=False, repr=False)
class GcJob:
    """Calls `on_done` after the last step, so that a physical compaction gets its response."""

    state: StateWriter
    loop: Loop
    reads: LongReadTracker
    watches: WatchTracker
    records_max: int
    on_done: Callable[[], None]
    small_write_at: float = -BUSY_SECONDS
    steps: int = 0  # of the current pass
    time_backlog: WorkBacklog = field(default_factory=partial(WorkBacklog, BUDGET_US))
    step_us: int = 0  # how long the last step took

    def charge_time(self, busy_us: int) -> None:
        """Charges a batch for its time. Even one that stores nothing prevents idle turns."""
        self.time_backlog.charge(busy_us // BUSY_PART)

    def on_small_write(self) -> None:
        """Makes the steps of idle turns shorter for BUSY_SECONDS."""
        self.small_write_at = self.loop.now

    @property
    def wants_turn(self) -> bool:
        """Whether a backlog is over its budget, so that a step must run before the next batch."""
        return self.state.gc_backlog.is_due or self.time_backlog.is_due

    def is_in_progress(self) -> bool:
        """Returns whether a compaction has garbage left. Its first step may not have run yet."""
        machine = self.state.machine
        return self.steps > 0 or machine.freed_revision < machine.compact_revision

    def on_idle(self) -> bool:
        """Runs a step. Returns whether the next one should follow immediately."""
        # Deletions take room in the memtable too. During a flush, writes need it more.
        if not self.state.database.flusher.has_spare_room():
            self.loop.after(WAIT_POLL_SECONDS, self.loop.want_idle)
            return False
        throttled = self.loop.now < self.small_write_at + BUSY_SECONDS
        more = self.run_step(THROTTLED_RECORDS if throttled else RECORDS)
        if more and throttled:
            self.loop.after(max(THROTTLED_PAUSE_SECONDS, self.step_us / 1e6), self.loop.want_idle)
        elif not more and self.watches.is_waiting:
            # A gateway sends no frame when it has caught up, and a physical compaction may wait.
            self.loop.after(WAIT_POLL_SECONDS, self.loop.want_idle)
        return more and not throttled

    def run_step(self, records: int = RECORDS) -> bool:
        """Deletes about `records` records. Returns whether more are left."""
        database = self.state.database
        commits = database.store.commits
        started_us = self.loop.clock_us()
        compact_revision = self.state.machine.compact_revision
        needed = (self.reads.poll(compact_revision), self.watches.poll(compact_revision))
        lowest_needed = min((revision for revision in needed if revision is not None), default=None)
        try:
            more = self.state.free(min(records, self.records_max), lowest_needed)
        except (FlushNeededError, DiskFullError):
            return True  # the next step waits for the flusher
        self.step_us = self.loop.clock_us() - started_us
        if more:
            self.time_backlog.record_work(self.step_us)
        else:
            self.time_backlog.clear()
        self.steps += database.store.commits - commits
        if self.steps:
            # A step can make a flush due, and idle work runs after its turn has looked for that.
            self.loop.turn_within(0)
        if self.steps and not more:
            if self.steps > UNFLUSHED_STEPS_MAX:
                database.flusher.request(lambda: None)
            self.steps = 0
            self.on_done()
        return more
