"""Measures how many bytes of writes the applier gets through in WINDOW_SECONDS.

A write in the log waits for all writes before it, and so does a linearizable read. So gateways keep
only this *write window* open, and hold a bulk load's further writes back, where others can pass.

The measured time includes page faults and the waits for debts. It leaves out the network and the
log's syncs, because those don't get faster with fewer writes.
"""

from __future__ import annotations

from kvnode.base.limits import KIB

WINDOW_SECONDS = 0.1
WINDOW_BYTES_MIN = 32 * KIB
# A few quick writes don't show that many will be quick, because those may need uncached pages. This
# is added to the measured time, so the window is at most ten times the recent writes.
DOUBT_SECONDS = 0.01
MEMORY_SECONDS = 0.25  # after a pause this long, earlier batches count half
IDLE_SECONDS = 1.0


class WriteWindow:
    """`size` is the window in bytes of the log. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.size = WINDOW_BYTES_MIN
        self._bytes = 0.0
        self._seconds = 0.0
        self._applied_at = 0.0

    def on_applied(self, size: int, seconds: float, now: float) -> None:
        """Records that a batch of `size` bytes has ended, `seconds` after it became the next."""
        weight = MEMORY_SECONDS / (MEMORY_SECONDS + now - self._applied_at)
        self._applied_at = now
        self._bytes = weight * self._bytes + size
        self._seconds = weight * self._seconds + seconds
        bytes_per_second = self._bytes / (self._seconds + DOUBT_SECONDS)
        self.size = WINDOW_BYTES_MIN + int(WINDOW_SECONDS * bytes_per_second)

    def on_timer(self, now: float) -> None:
        """Starts over after a pause, because the next load may be a slower one."""
        if now > self._applied_at + IDLE_SECONDS:
            self.size = WINDOW_BYTES_MIN
            self._bytes = self._seconds = 0.0
