"""Monitors the log's disk for lack of space and for stalled writes.

The applier reports when it can't flush (storage/flusher). Writes are then refused too.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from kvnode._core.consensus.proposals import Proposal, Proposals
from kvnode._core.shared.counters import SHORTAGE, SharedCounters
from kvnode.base.codes import REQUESTS
from kvnode.storage.disk_space import BLOCKED_TEXT, DiskSpace, Shortage
from kvnode.storage.log.log import Log

log = logging.getLogger("consensus")

SLOW_US = 1_000_000
UNCHECKED_BYTES = 16384
ESSENTIAL_BYTES = 512
ESSENTIAL_KINDS = frozenset(kind for kind, row in REQUESTS.items() if row.frees_space)
_FIRST_KIND_AT = 88  # after the headers of the batch and of its first group


def is_essential(batch: bytes) -> bool:
    """Return whether a proposal is a small request that frees space or opens a session."""
    return len(batch) <= ESSENTIAL_BYTES and batch[_FIRST_KIND_AT] in ESSENTIAL_KINDS


class DiskWatch:
    """`has_ample_space` means that up to UNCHECKED_BYTES are accepted without a space check."""

    def __init__(
        self, wal: Log, space: DiskSpace, counters: SharedCounters, hand_over: Callable[[], bool]
    ) -> None:
        self.wal = wal
        self.counters = counters
        self.hand_over = hand_over
        self.space = space
        self.full = self.slow = self.has_ample_space = False

    def clear_full(self) -> None:
        if self.full:
            self.full = False
            log.info("the disk has free space again: writes are accepted")

    def on_tick(self) -> None:
        """Log when writes stall or resume, and update `has_ample_space`."""
        slow = self.wal.writer.in_flight_age_us() > SLOW_US
        if slow and not self.slow:
            log.error(
                f"the disk under {self.space.path} has not finished a write for "
                f"{SLOW_US // 1_000_000} s: nothing is acknowledged until it does"
            )
        elif self.slow and not slow:
            log.info("the disk is responding again")
        self.slow = slow
        self.has_ample_space = (
            self.space.free() >= 2 * self.space.reserve and not self.counters.get(SHORTAGE))
        if self.has_ample_space:
            self.clear_full()

    def retry_spares(self) -> None:
        """Resume preparing spare segments once a full disk has space again."""
        if self.wal.spares.error is not None and not self.space.low():
            self.wal.spares.retry()

    def take_refused(self, proposals: Proposals) -> list[Proposal]:
        """Remove and return the proposals that must be refused for lack of space.

        Below the disk's reserve, only essential proposals are accepted. Below half of it, only
        this process's own proposals are. The applier's `Shortage` has the same two steps.
        """
        if self.has_ample_space and proposals.bytes <= UNCHECKED_BYTES:
            return []
        free, reserve = self.space.free(), self.space.reserve
        shortage = self.counters.get(SHORTAGE)
        if free >= reserve and not shortage:
            self.clear_full()
            return []
        if not self.full:
            self.full = True
            log.error(self.space.text() if free < reserve else BLOCKED_TEXT)
        if self.hand_over():
            return []   # the proposals wait for a leader that has space
        has_room = free >= reserve // 2 and shortage != Shortage.ALL
        return proposals.keep(
            lambda peer, batch: peer is None or (has_room and is_essential(batch)))
