"""A gateway's read access to the map. Each turn has one snapshot, which is taken on first use.

Invariants:
  1. A snapshot is released at the end of its turn, so an idle gateway pins no pages.
  2. A snapshot taken with `wait` contains every write that has been acknowledged.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode._core.mvcc.ranges import RangeReader
from kvnode._core.shared.counters import ACKNOWLEDGED, ALWAYS, READING, WANTED, SharedCounters
from kvnode._core.storage.lmdbstore import LmdbStore
from kvnode._core.storage.storetxn import ReadTxn, StoreError
from kvnode.base.clock import monotonic_us
from kvnode.base.errors import DiskError
from kvnode.server.process import Layout
from kvnode.storage.store import open_for_read

NOT_YET_US = 2000
WANTED_US = 100_000


class NotYetError(Exception):
    """An acknowledged write is not in the map yet. `Gateway.serve_from_map` tries again."""


class MapView:
    """`store` and `reader` are None before the applier has started, and during a quarantine."""

    def __init__(
        self, layout: Layout, quota_bytes: int, counters: SharedCounters, number: int,
        hurry: Callable[[], object],
    ) -> None:
        """`number` identifies this gateway. `hurry` asks the applier to commit now."""
        self.layout = layout
        self.quota_bytes = quota_bytes
        self.counters = counters
        self.number = number
        self.hurry = hurry
        self.store: LmdbStore | None = None
        self.reader: RangeReader | None = None
        self.generation = 0
        self.late_since = 0.0
        """Since when reads have been waiting for an acknowledged write, or 0 if they are not."""
        self.reading: list[Callable[[], int]] = []
        """Each returns the lowest revision that a long read is using, or 0."""
        self.stop_threads: Callable[[], None] = lambda: None
        """Ends the read transactions of other threads."""
        self.is_open = self.stale = False
        self.waiting: bool | None = None
        self.wanted_us = 0

    def open(self) -> None:
        """Open the current generation."""
        self.close()
        self.store, self.generation = open_for_read(
            self.layout.state, self.quota_bytes, self.layout.run
        )
        self.reader = RangeReader(self.store)

    def close(self) -> None:
        self.end_snapshot()
        if self.store is not None:
            self.stop_threads()
            self.store.close()
        self.store = self.reader = None

    def snapshot(self, newest: bool = False, wait: bool = True) -> RangeReader:
        """Return this turn's snapshot. `newest` replaces it with a fresh one.

        The applier acknowledges a single write shortly before committing it to the map. With `wait`
        this blocks for that commit, and raises NotYetError if it takes longer than NOT_YET_US.
        Without `wait` the snapshot may lack the write, in which case `stale` is set.
        """
        assert self.reader is not None
        if newest or self.stale or not self.is_open:
            try:
                self.reader.refresh()
            except DiskError:
                self._adopt_growth(self.reader)
            self.is_open = True
            acknowledged = self.counters.get(ACKNOWLEDGED)
            self.stale = self.reader.applied_index < acknowledged
            if wait and self.stale:
                committed = self.wait_commit(acknowledged)
                self.snapshot(newest=True, wait=False)
                self.stale = not committed or self.reader.applied_index < acknowledged
                if self.stale:
                    raise NotYetError
        return self.reader

    def begin_read(self) -> ReadTxn:
        """Start a read transaction that is independent of the turn's snapshot."""
        assert self.store is not None and self.reader is not None
        try:
            return self.store.begin_read()
        except StoreError:
            self._adopt_growth(self.reader)
            if not self.is_open:
                self.reader.close()
            return self.store.begin_read()

    def get(self, tree: int, key: bytes) -> bytes | None:
        """Return one record, or None if it does not exist or there is no map."""
        if self.store is None:
            return None
        with self.begin_read() as txn:
            return txn.get(tree, key)

    def _adopt_growth(self, reader: RangeReader) -> None:
        """Refresh the snapshot after a read failed to start, as it does when the map has grown.

        LMDB adopts the new size only while this process has no other transaction open. If the
        failure had another cause, this attempt raises it again.
        """
        self.stop_threads()
        reader.refresh()

    def end_snapshot(self) -> None:
        """Release this turn's snapshot, so that its pages can be reused."""
        if self.is_open:
            self.is_open = False
            assert self.reader is not None
            self.reader.close()

    def wait_commit(self, index: int) -> bool:
        """Return whether the map reaches `index` in time. Blocking: about NOT_YET_US at most.

        The applier's fast path delays commits by a few milliseconds. This asks it to commit now,
        and not to delay any commit for the next WANTED_US.
        """
        self.want_commits()
        self.hurry()
        return self.counters.wait_applied(index, NOT_YET_US)

    def want_commits(self) -> None:
        """Ask consensus and the applier not to delay any entry for the next WANTED_US."""
        self.wanted_us = monotonic_us() + WANTED_US
        if not self.waiting:
            self.set_waiting(False)

    def set_waiting(self, waiting: bool) -> None:
        """Publish whether reads or watches are waiting. The applier delays no commit if so."""
        self.waiting = waiting
        self.counters.set(WANTED, ALWAYS if waiting else self.wanted_us)

    def publish_reading(self) -> None:
        """Publish the lowest revision that is being read, so that freeing stays below it."""
        lowest = min(filter(None, [reads() for reads in self.reading]), default=0)
        self.counters.set(READING + self.number, lowest)
