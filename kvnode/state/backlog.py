"""Backpressure: delays writes while background work lags (docs/internals/backpressure.md).

A job that runs only in idle time never ends under a steady load. So each write adds to a backlog,
the job's progress reduces it, and the job goes first while the backlog is over its budget. Each job
chooses its own unit of work: bytes, microseconds or leases.

For example, 100 MB of old records wait for garbage collection. A write of 1 MB then requires 2 MB
of them to be collected. Even if that write becomes garbage too, the total has shrunk by 1 MB. It is
gone after 100 such writes.

The backlog decides only when work is done, and never what a request returns. So it may differ
between members, and a restart may forget it.

Invariant: if the caller works while the backlog `is_due`, a job with B units of work left is done
before writes have added more than B + `budget` to it, plus one batch.
"""

from __future__ import annotations

from dataclasses import dataclass

# A job does twice the work that writes add: half to keep up with them, and half to catch up.
CATCH_UP_FACTOR = 2


@dataclass(eq=False, repr=False)
class WorkBacklog:
    """The work that a job must do to keep up with writes. It is negative if the job is ahead."""

    budget: int = 0
    """How large the backlog may grow before writes have to wait."""
    pending_work: int = 0

    @property
    def is_due(self) -> bool:
        """Whether the job has to go before the next write."""
        return self.pending_work > self.budget

    def charge(self, work: int) -> None:
        """Records that writes have added `work` to the job."""
        self.pending_work += CATCH_UP_FACTOR * work

    def record_work(self, work: int) -> None:
        """Records that the job has done `work`."""
        self.pending_work -= work

    def clear(self) -> None:
        """Starts over, because the job has nothing to do."""
        self.pending_work = 0
