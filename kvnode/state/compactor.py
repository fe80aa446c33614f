"""Automatic compaction: decides when to compact and up to which revision.

This module does no I/O. server/gateway/auto_compaction passes in the time (seconds of a
monotonic clock) and the current revision, and proposes the compaction.

Periodic mode keeps a period P. It samples the revision every min(P, 1 h) / 10 and compacts to the
oldest sample, which is between P and 1.1 P old. The first compaction is after P, and later ones
follow every min(P, 1 h). For example, with 24 h it compacts hourly to the revision of 24 h earlier.

Revision mode keeps N revisions. Every 5 min it compacts to the current revision minus N.

Size mode is kvnode's own. Its schedule is periodic, with P = 10 min and a sample every 6 s. But the
schedule only says what may be compacted, and state/history_size says what has to be.

A member that is not the leader keeps sampling but never compacts. A refused compaction is retried
at the next sample (periodic mode) or after 5 min (revision mode).

Invariants:
  1. History within the retention is never compacted.
  2. Each revision is requested once, unless the request was refused.
  3. After `wake` returns a revision, `due` is NEVER until `done` is called.
"""

from collections import deque

HOUR = 3600.0
SAMPLES = 10
REVISION_SECONDS = 300.0
SIZE_KEPT_SECONDS = 600.0
SIZE_EVERY_SECONDS = 60.0
NEVER = float("inf")


class PeriodicCompactor:
    """Keeps the history of a period. Call `wake` at the time `due`."""

    def __init__(self, period: float, now: float, revision: int, every: float = HOUR) -> None:
        assert period > 0
        self.compact_interval = min(period, every)
        self.sample_interval = self.compact_interval / SAMPLES
        # Rounded, because 0.3 / 0.03 is less than 10 in floating point.
        self.samples = deque([revision], maxlen=int(round(period / self.sample_interval, 6)) + 1)
        self.wait_seconds = period  # between the last compaction and the next
        self.compacted_at = now
        self.last_revision = 0
        self.due = now + self.sample_interval

    def wake(self, now: float, revision: int, leading: bool) -> int | None:
        """Returns a revision to compact to, or None."""
        oldest = self.samples[0]
        # Timers may fire a little early, so allow 1% of the time between samples.
        early = now - self.compacted_at < self.wait_seconds - self.sample_interval / 100
        if not leading or early or oldest == self.last_revision:
            self._sample(now, revision)
            return None
        self.wait_seconds = self.compact_interval
        self.due = NEVER
        return oldest

    def done(self, now: float, revision: int, good: bool) -> None:
        """Reports whether the store is now compacted to the revision that `wake` returned."""
        if good:
            self.compacted_at = now
            self.last_revision = self.samples[0]
        self._sample(now, revision)

    def _sample(self, now: float, revision: int) -> None:
        self.samples.append(revision)
        self.due = now + self.sample_interval


class RevisionCompactor:
    """Keeps a number of revisions."""

    def __init__(self, kept: int, now: float) -> None:
        assert kept > 0
        self.kept = kept
        self.last_revision = 0
        self.requested = 0
        self.due = now + REVISION_SECONDS

    def wake(self, now: float, revision: int, leading: bool) -> int | None:
        """See PeriodicCompactor.wake."""
        wanted = revision - self.kept
        if not leading or wanted <= 0 or wanted == self.last_revision:
            self.due = now + REVISION_SECONDS
            return None
        self.requested = wanted
        self.due = NEVER
        return wanted

    def done(self, now: float, revision: int, good: bool) -> None:
        """See PeriodicCompactor.done."""
        if good:
            self.last_revision = self.requested
        self.due = now + REVISION_SECONDS


Compactor = PeriodicCompactor | RevisionCompactor


def compactor(mode: str, kept: float, now: float, revision: int) -> Compactor | None:
    """Returns the compactor for Config.compaction(), or None if automatic compaction is off."""
    if not kept:
        return None
    if mode == "size":
        return PeriodicCompactor(SIZE_KEPT_SECONDS, now, revision, SIZE_EVERY_SECONDS)
    if mode == "periodic":
        return PeriodicCompactor(kept, now, revision)
    return RevisionCompactor(int(kept), now)
