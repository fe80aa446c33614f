"""Copies the map for members that need a snapshot.

Role: SNAPSHOT_MAKE starts a compacting copy in the background. SNAPSHOT_MADE reports the name of
the growing file, and is sent again with index 0 if the copy fails.
Caller: server/applier/applier.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from kvnode._core.shared import meters
from kvnode.base.errors import DiskError
from kvnode.base.failpoint import hit
from kvnode.net.frames import Frame, SnapshotMade
from kvnode.server.applier.consensuslink import ConsensusLink
from kvnode.server.loop import Loop
from kvnode.storage.outgoing import SnapshotCopy
from kvnode.storage.store import Opened

log = logging.getLogger("applier")


@dataclass
class SnapshotCopier:
    """Runs at most one copy at a time."""

    opened: Opened
    loop: Loop
    consensus: ConsensusLink
    new_copy: Callable[[], SnapshotCopy]
    copy: SnapshotCopy | None = None
    file: int = 0

    def start(self, file: int, send_rate: int) -> None:
        """Starts a copy that will be sent at `send_rate` bytes per second (0: unlimited)."""
        self.stop()
        self.file = file
        self.copy = copy = self.new_copy()
        self.loop.add(copy.fileno(), partial(self._on_copied, copy, self.loop.clock_us()))
        try:
            name = copy.start(self.opened.store.base, file, send_rate)
        except (OSError, DiskError) as error:
            self.stop(str(error))
            return
        hit("snapshot-copy")
        made = SnapshotMade(file, name.index, name.term, name.size)
        self.consensus.send(Frame.SNAPSHOT_MADE, made.encode())

    def stop(self, why: str = "the map is being resized, replaced or closed") -> None:
        """Cancels a running copy and reports that to consensus."""
        if self.copy is not None:
            self._close(self.copy)
            failed = SnapshotMade(self.file, failure=why.encode())
            self.consensus.send(Frame.SNAPSHOT_MADE, failed.encode())

    def _on_copied(self, copy: SnapshotCopy, started_us: int) -> None:
        outcome = copy.collect()
        if isinstance(outcome, Exception):
            self.stop(f"could not copy the map: {outcome}")
        elif outcome is not None:
            self._close(copy)
            meters.observe(meters.HISTOGRAM["copy"], (self.loop.clock_us() - started_us) * 1000)
            hit("snapshot-copied")
            fields = {"index": outcome.index, "bytes": outcome.size}
            log.info("created a snapshot for lagging members", extra={"fields": fields})

    def _close(self, copy: SnapshotCopy) -> None:
        self.loop.remove(copy.fileno())
        copy.close()
        self.copy = None
