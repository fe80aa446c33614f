"""Measures how many bytes of writes the applier gets through in WINDOW_SECONDS.

A write in the Raft log waits for all writes before it, and so does a linearizable read. If a bulk
load has put 2 MB into the log, and the applier manages 200 kB a second, the next put waits ten
seconds. So a node keeps only about a tenth of a second of writes unanswered. That is the write
window. The rest of the load waits in the gateway, where other clients can pass it.

The rate is a moving average: the bytes of the recent batches, divided by their time. That time
includes page faults, and the waits for flushes and other background work. It leaves out the network
and the WAL's fsyncs, because those don't get faster with fewer writes.
"""

from __future__ import annotations

from kvnode.base.limits import KIB

WINDOW_SECONDS = 0.1
WINDOW_BYTES_MIN = 32 * KIB
# A few quick writes don't show that many will be quick, because those may need uncached pages. One
# put of 1 kB in 20 us would suggest a window of 5 MB. So this is added to the measured time. That
# put then adds only 10 kB to the window, and a load can grow at most tenfold with each round trip.
DOUBT_SECONDS = 0.01
MEMORY_SECONDS = 0.25  # after a pause this long, earlier batches count half
IDLE_SECONDS = 1.0


class WriteWindow:
    """`size` is the write window in bytes of Raft entries. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.size = WINDOW_BYTES_MIN
        self._bytes = 0.0
        self._seconds = 0.0
        self._applied_at = 0.0

    def on_applied(self, size: int, seconds: float, now: float) -> None:
        """Records that a batch of `size` bytes has been applied.

        `seconds` counts from when it was first in line, so it includes the batch's own wait.
        """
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
