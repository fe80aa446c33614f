"""Spreads the room in the active memtable over the time of the running flush.

Otherwise writes would fill the table at full speed, and then all stop until the flush ends. Writes
owe the bytes that they add to the table, and time pays that debt (state/debt). LMDB reports no
progress of a commit, so a flush is expected to take as long as the last one.

    the first fifth of the table    is free at once, so a short burst never waits
    the next three fifths           become free evenly during the expected time
    the last fifth                  is a reserve, which becomes free ever more slowly

Invariant: while the table has room, each moment frees some of it, however long the flush takes.
"""

from __future__ import annotations

from kvnode.base.limits import KIB
from kvnode.state.debt import PAYBACK, WorkDebt

BURST_PART = 0.2
RESERVE_PART = 0.2
RESERVE_SECONDS = 10.0  # half of the reserve is free after this time, two thirds after twice that
ALLOWANCE_BYTES = 128 * KIB  # about one slice of freeing, so that writes need not wait for it


class FlushPace:
    """The debt during one flush. Times are monotonic seconds, and sizes are the table's bytes."""

    def __init__(self, now: float, expected_seconds: float, used: int, limit: int) -> None:
        self.debt = WorkDebt(ALLOWANCE_BYTES)
        self.debt.pay(int(PAYBACK * BURST_PART * limit))
        self._started_at = self._paid_at = now
        self._expected_end = now + expected_seconds
        self._used = used

    def update(self, now: float, used: int, limit: int) -> None:
        """Charges what the table has grown by, and pays for the time that has passed."""
        self.debt.charge(used - self._used)
        self._used = used
        seconds = now - self._paid_at
        withheld = max(0, limit - used + self.debt.owed // PAYBACK)
        reserve = min(withheld, RESERVE_PART * limit)
        part = seconds / (self._expected_end - self._paid_at) if now < self._expected_end else 1.0
        reserve_part = seconds / (now - self._started_at + RESERVE_SECONDS)
        freed = (withheld - reserve) * part + reserve * reserve_part
        self.debt.pay(round(PAYBACK * freed))
        self._paid_at = now
