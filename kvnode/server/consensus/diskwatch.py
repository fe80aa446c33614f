"""The disk under the log: whether it has room for what is proposed, and whether it answers.

Callers: server/consensus/consensus, and _core/consensus/entrypath for each entry.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from kvnode._core.consensus.proposals import Proposal, Proposals
from kvnode.server.consensus.alarms import needs_little
from kvnode.storage.diskspace import DiskSpace
from kvnode.storage.log.log import Log

log = logging.getLogger("consensus")

SLOW_US = 1_000_000


class DiskWatch:
    """`roomy`: there is so much room that small proposals need no question."""

    def __init__(self, wal: Log, space: DiskSpace, give_away: Callable[[], bool]) -> None:
        self.wal = wal
        self.give_away = give_away
        self.space = space
        self.full = self.slow = self.roomy = False

    def look(self) -> None:
        """How much room there is."""
        self.roomy = self.space.free() >= 2 * self.space.reserve
        if self.roomy:
            self.has_room()

    def has_room(self) -> None:
        """There is room, maybe again."""
        if self.full:
            self.full = False
            log.info("the disk has room again, writes are taken")

    def on_tick(self) -> None:
        """Says when the disk does not answer, and when it does again."""
        slow = self.wal.writer.in_flight_age_us() > SLOW_US
        if slow and not self.slow:
            log.error(
                f"the disk under {self.space.path} has not finished a write for "
                f"{SLOW_US // 1_000_000} s: nothing is acknowledged until it does"
            )
        elif self.slow and not slow:
            log.info("the disk answers again")
        self.slow = slow
        self.look()

    def retry_spares(self) -> None:
        """The log prepares segments ahead again after a full disk."""
        if self.wal.spares.error is not None and not self.space.low():
            self.wal.spares.retry()

    def too_much(self, proposals: Proposals) -> list[Proposal]:
        """Takes out what can't be written now: below the disk's reserve all that needs more than a
        little, below half of it everything."""
        free, reserve = self.space.free(), self.space.reserve
        if free >= reserve:
            self.has_room()
            return []
        if not self.full:
            self.full = True
            log.error(self.space.text())
        if self.give_away():
            return []   # they wait for a leader who has room
        return proposals.keep(
            lambda peer, batch: peer is None or (free >= reserve // 2 and needs_little(batch))
        )
