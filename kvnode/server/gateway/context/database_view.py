"""A gateway's read access to the database. The requests of a turn share a snapshot if they can.

A snapshot here is a read snapshot (`_core/storage`), not a copy of the database. This module also
follows the database from one generation to the next, after a defragmentation or a repair.

Invariants:
  1. A snapshot is released at the end of its turn, so an idle gateway pins no pages.
  2. `snapshot` and `begin_read` have every commit that any gateway of this member has seen, and so
     every write that the member has acknowledged. Even within a turn, another gateway may
     acknowledge a write, and its client may send its next request to this one.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared.counters import (
    APPLYING,
    GENERATION,
    QUARANTINE,
    READING,
    SharedCounters,
    gateway_slot,
)
from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.store_txn import ReadTxn
from kvnode.base.errors import DiskError
from kvnode.server.process import NodeLayout
from kvnode.storage.layout import current_generation
from kvnode.storage.store import open_for_read


class DatabaseView:
    """`store` and `reader` are None before the applier has started, and during a quarantine."""

    def __init__(
        self, layout: NodeLayout, quota_bytes: int, counters: SharedCounters, number: int
    ) -> None:
        """`number` identifies this gateway."""
        self.layout = layout
        self.quota_bytes = quota_bytes
        self.counters = counters
        self.number = number
        self.store: LayeredStore | None = None
        self.reader: RangeReader | None = None
        self.generation = 0
        self.long_readers: list[Callable[[int], int]] = []
        self.borrowed: dict[Callable[[], None], LayeredStore] = {}
        """The database of each borrower, by the function that ends the borrower's transaction."""
        self._former_readers: list[RangeReader] = []
        """This turn's snapshots of former generations. Each borrows its database."""
        self.has_snapshot = False
        self._may_have_flushed_tables = False

    def open(self) -> None:
        """Open the current generation. A read that fails to start does so too, because the map may
        have grown or been replaced. A former generation stays open while it is borrowed."""
        is_in_use = self.has_snapshot or self.store in self.borrowed.values()
        if is_in_use and current_generation(self.layout.state) != self.generation:
            if self.has_snapshot:
                # The caller may be in the middle of a read, for example to look up a user's name.
                assert self.reader is not None
                self.borrow(self.reader.close)
                self._former_readers.append(self.reader)
                self.has_snapshot = False
            self.store = self.reader = None
        else:
            self.close()
        self.store, self.generation = open_for_read(
            self.layout.state, self.layout.memtables, self.quota_bytes, self.layout.run
        )
        self.reader = RangeReader(self.store)

    def _follow_generation(self) -> None:
        """Open the applier's generation if it is newer (invariant 2).

        A HEAD frame announces it too. But another gateway may acknowledge a write to the new
        generation before this one has read that frame.
        """
        if self.counters.get(GENERATION) > self.generation and not self.counters.get(QUARANTINE):
            self.open()

    def close(self) -> None:
        self.end_snapshot()
        if self.store is not None:
            if self.store in self.borrowed.values():
                for end_transaction in self.borrowed:
                    end_transaction()
            self.store.close()
        self.store = self.reader = None

    def borrow(self, end_transaction: Callable[[], None]) -> None:
        """Keep `store` open for a transaction, even if a new generation replaces it.

        If it must be closed after all, `end_transaction` is called first, and may block.
        """
        assert self.store is not None
        self.borrowed[end_transaction] = self.store

    def give_back(self, end_transaction: Callable[[], None]) -> None:
        """Undo the `borrow` with this argument, once its transaction has ended."""
        store = self.borrowed.pop(end_transaction)
        if store is not self.store and store not in self.borrowed.values():
            store.close()

    def snapshot(self) -> RangeReader:
        """Return this turn's snapshot, after renewing it if the database has changed.

        The reader is renewed in place, so call this only between requests, never inside a read.
        """
        assert self.reader is not None
        if not self.has_snapshot or self._is_outdated():
            self._follow_generation()
            try:
                self.reader.refresh()
            except DiskError:
                self.open()
                self.reader.refresh()
            self.has_snapshot = True
            self._may_have_flushed_tables = False
        return self.reader

    def _is_outdated(self) -> bool:
        """Return whether a new snapshot might have more (invariant 2).

        APPLIED would not do, because another gateway can read a commit before that is stored.
        """
        assert self.reader is not None
        return (
            self.counters.get(APPLYING) > self.reader.applied_index
            or self.counters.get(GENERATION) > self.generation
        )

    def begin_read(self) -> ReadTxn:
        """Start a read transaction that is independent of the turn's snapshot."""
        assert self.store is not None
        self._follow_generation()
        try:
            return self.store.begin_read()
        except DiskError:
            self.open()
            return self.store.begin_read()

    def on_head(self) -> None:
        """Note a HEAD frame, which the applier also sends after it has dropped a memtable."""
        self._may_have_flushed_tables = True

    def drop_flushed_tables(self) -> None:
        """Unmap the memtables that the applier has dropped, so that the kernel can free them.

        The store does that whenever a read begins, so a snapshot since the last HEAD is enough.
        """
        if self._may_have_flushed_tables and self.store is not None:
            self._may_have_flushed_tables = False
            self.begin_read().end()

    def get(self, tree: int, key: bytes) -> bytes | None:
        """Return one record, or None if it does not exist or there is no database."""
        if self.store is None:
            return None
        with self.begin_read() as txn:
            return txn.get(tree, key)

    def end_snapshot(self) -> None:
        """Release this turn's snapshot, so that its pages can be reused."""
        if self.has_snapshot:
            self.has_snapshot = False
            assert self.reader is not None
            self.reader.close()
        while self._former_readers:
            reader = self._former_readers.pop()
            reader.close()
            self.give_back(reader.close)

    def add_long_reader(self, lowest_revision: Callable[[int], int]) -> None:
        """Register a part whose reads outlast a turn.

        The function gets the revision that GC has reached. It returns the lowest revision from
        there on that is being read, or 0.
        """
        self.long_readers.append(lowest_revision)

    def publish_reading(self) -> None:
        """Publish the lowest revision that is being read, so that GC stays below it."""
        freed_revision = self.reader.freed_revision if self.reader is not None else 0
        revisions = [lowest_revision(freed_revision) for lowest_revision in self.long_readers]
        lowest = min(filter(None, revisions), default=0)
        self.counters.set(gateway_slot(READING, self.number), lowest)

    def check(self) -> None:
        """Assert the invariants. For tests."""
        assert self.reader is not None or not self.has_snapshot, "a snapshot outlived its reader"
