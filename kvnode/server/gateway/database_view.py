"""A gateway's read access to the database. Each turn has one snapshot, which is taken on first use.

Invariants:
  1. A snapshot is released at the end of its turn, so an idle gateway pins no pages.
  2. The applier commits before it responds, so a new snapshot has every acknowledged write.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared.counters import READING, SharedCounters
from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.store_txn import ReadTxn, StoreError
from kvnode.base.errors import DiskError
from kvnode.server.process import Layout
from kvnode.storage.layout import current_generation
from kvnode.storage.store import open_for_read


class DatabaseView:
    """`store` and `reader` are None before the applier has started, and during a quarantine."""

    def __init__(
        self, layout: Layout, quota_bytes: int, counters: SharedCounters, number: int
    ) -> None:
        """`number` identifies this gateway."""
        self.layout = layout
        self.quota_bytes = quota_bytes
        self.counters = counters
        self.number = number
        self.store: LayeredStore | None = None
        self.reader: RangeReader | None = None
        self.generation = 0
        self.reading: list[Callable[[], int]] = []
        """Each returns the lowest revision that a long read is using, or 0."""
        self.stop_threads: Callable[[], None] = lambda: None
        """Ends the read transactions of other threads."""
        self.borrowed: list[LayeredStore] = []
        self.is_open = False

    def open(self) -> None:
        """Open the current generation. A read that fails to start does so too, because the map may
        have grown or been replaced. A former generation stays open while it is borrowed."""
        if self.store in self.borrowed and current_generation(self.layout.state) != self.generation:
            self.end_snapshot()
            self.store = None
        self.close()
        self.store, self.generation = open_for_read(
            self.layout.state, self.layout.memtables, self.quota_bytes, self.layout.run
        )
        self.reader = RangeReader(self.store)

    def close(self) -> None:
        self.end_snapshot()
        if self.store is not None:
            if self.store in self.borrowed:
                self.stop_threads()
            self.store.close()
        self.store = self.reader = None

    def borrow(self) -> LayeredStore:
        """Return the database for another thread. A new generation does not close it."""
        assert self.store is not None
        self.borrowed.append(self.store)
        return self.store

    def give_back(self, store: LayeredStore) -> None:
        """Call this once the thread's transaction has ended."""
        self.borrowed.remove(store)
        if store is not self.store and store not in self.borrowed:
            store.close()

    def snapshot(self, newest: bool = False) -> RangeReader:
        """Return this turn's snapshot. `newest` replaces it with a fresh one."""
        assert self.reader is not None
        if newest or not self.is_open:
            try:
                self.reader.refresh()
            except DiskError:
                self.open()
                self.reader.refresh()
            self.is_open = True
        return self.reader

    def begin_read(self) -> ReadTxn:
        """Start a read transaction that is independent of the turn's snapshot."""
        assert self.store is not None
        try:
            return self.store.begin_read()
        except StoreError:
            self.open()
            return self.store.begin_read()

    def drop_flushed_tables(self) -> None:
        """Unmap the memtables that the applier has dropped, so that the kernel can free them."""
        if self.store is not None:
            self.begin_read().end()

    def get(self, tree: int, key: bytes) -> bytes | None:
        """Return one record, or None if it does not exist or there is no database."""
        if self.store is None:
            return None
        with self.begin_read() as txn:
            return txn.get(tree, key)

    def end_snapshot(self) -> None:
        """Release this turn's snapshot, so that its pages can be reused."""
        if self.is_open:
            self.is_open = False
            assert self.reader is not None
            self.reader.close()

    def publish_reading(self) -> None:
        """Publish the lowest revision that is being read, so that freeing stays below it."""
        lowest = min(filter(None, [reads() for reads in self.reading]), default=0)
        self.counters.set(READING + self.number, lowest)
