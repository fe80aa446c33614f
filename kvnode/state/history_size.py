"""Decides how much history the compaction mode `size` keeps. This module does no I/O.

History is the old versions of keys, and live data is the rest. The limit of the history is the
configured size, or half of the space that live data leaves in the quota, whichever is less. With
256 MiB and a quota of 2 GiB, that is 256 MiB until live data passes 1.5 GiB.

Invariants:
  1. Nothing is compacted while the history is within its limit.
  2. A compaction takes what is above the limit. It goes on down to KEPT_PART of the limit, so
     that the next few writes need no further compaction.
"""

from collections import deque
from typing import NamedTuple

KEPT_PART = 0.75
PORTION_BYTES = 64 << 10


class Portion(NamedTuple):
    """Bytes of history that a compaction at `revision` frees."""

    revision: int
    size: int


class HistorySize:
    """Knows the size of the history in portions, the oldest first. All sizes are bytes."""

    def __init__(self, size_max: int) -> None:
        self.size_max = size_max
        self.portions: deque[Portion] = deque()

    def limit(self, live: int, quota: int) -> int:
        """Returns the most history that may stay beside `live` bytes of other data."""
        return min(self.size_max, max(quota - live, 0) // 2)

    def add(self, revision: int, size: int) -> None:
        """Records more history, which a compaction at `revision` would free."""
        if size == 0:
            return
        if self.portions:
            newest = self.portions[-1]
            if newest.revision == revision or newest.size < PORTION_BYTES:
                size += self.portions.pop().size
        self.portions.append(Portion(revision, size))

    def forget(self, compact_revision: int) -> None:
        """Records a compaction, whoever asked for it."""
        while self.portions and self.portions[0].revision <= compact_revision:
            self.portions.popleft()

    def wanted_revision(self, used: int, quota: int, highest: int) -> int:
        """Returns the revision to compact to, which is at most `highest`, or 0.

        `used` is live data and history together.
        """
        left = sum(portion.size for portion in self.portions)
        limit = self.limit(used - left, quota)
        if left <= limit:
            return 0
        wanted = 0
        for portion in self.portions:
            is_enough = left <= limit and left - portion.size < limit * KEPT_PART
            if is_enough or portion.revision > highest:
                break
            left -= portion.size
            wanted = portion.revision
        return wanted
