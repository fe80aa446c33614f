"""Limits the rate of writes during a flush, so that the active memtable lasts until the flush ends.

While one memtable is flushed to disk, writes go to the next. At full speed they could fill it in a
second, and then all clients would stop for the rest of a flush that takes a minute.

`FlushPace` is a token bucket. A token is one byte of the active table: writes take tokens as the
table grows, and wait when there are none. The table's free space is released into the bucket in
three parts:

    the burst      one fifth       at once, so that a short burst of writes never waits
    the main part  three fifths    over the time that the flush is expected to take
    the reserve    one fifth       ever more slowly, in case the flush takes longer

LMDB reports no progress of a commit, so a flush is expected to take as long as the last one. For
example, with a table of 100 MB and an expected time of 30 s, writes may add 20 MB at once,
51 MB within 10 s, 81 MB within 30 s, and 89 MB within a minute.

Invariant: while the table has free space, tokens keep arriving, however long the flush takes.
"""

from kvnode.base.limits import KIB

BURST_PART = 0.2
RESERVE_PART = 0.2
# The reserve shrinks in proportion to 1 / (the flush's age + this time), so it never runs out. In a
# first flush, which has no expected time, half of it is left after 10 s, and a third after 20 s.
RESERVE_SECONDS = 10.0
# Garbage collection also adds to the table. Writes should not have to wait after each of its steps.
DEFICIT_BYTES_MAX = 64 * KIB


class FlushPace:
    """The token bucket of one flush.

    Times are monotonic seconds. `used` is the size of the active table, and `limit` the size that
    it may reach, in bytes. The limit can change during the flush.
    """

    def __init__(self, now: float, expected_seconds: float, used: int, limit: int) -> None:
        self.tokens = BURST_PART * limit
        """The bytes that writes may still add. A write takes its tokens after it has been applied,
        so the number can be negative. That is a deficit."""
        self._started_at = self._updated_at = now
        self._expected_end = now + expected_seconds
        self._used = used

    @property
    def is_exceeded(self) -> bool:
        """Whether writes should wait for more tokens."""
        return self.tokens < -DEFICIT_BYTES_MAX

    def update(self, now: float, used: int, limit: int) -> None:
        """Takes tokens for the table's growth since the last call, and adds those for the time."""
        self.tokens -= used - self._used
        self._used = used
        unreleased = max(0, limit - used - self.tokens)
        reserve = min(unreleased, RESERVE_PART * limit)
        main_part = unreleased - reserve
        self.tokens += main_part * self._main_fraction(now) + reserve * self._reserve_fraction(now)
        self._updated_at = now

    def clear_deficit(self) -> None:
        """Lets writes continue at once. The deficit is taken from the unreleased space instead."""
        self.tokens = 0

    def _main_fraction(self, now: float) -> float:
        """Returns the fraction of the remaining main part to release now.

        If a tenth of the remaining expected time has passed since the last update, it is a tenth.
        """
        if now >= self._expected_end:
            return 1.0
        return (now - self._updated_at) / (self._expected_end - self._updated_at)

    def _reserve_fraction(self, now: float) -> float:
        """Returns the fraction of the remaining reserve to release now. It is always below 1."""
        return (now - self._updated_at) / (now - self._started_at + RESERVE_SECONDS)
