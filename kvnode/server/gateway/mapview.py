"""The map as a gateway reads it: one snapshot a turn, taken when first asked for.

Callers: server/gateway/gateway and everything in it that answers from the map.

Invariants:
  1. A snapshot ends with its turn: an idle gateway pins no pages.
  2. A snapshot that was waited for holds all that was answered to anybody before.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode._core.mvcc.ranges import RangeReader
from kvnode._core.shared.counters import ALWAYS, ANSWERED, READING, WANTED, SharedCounters
from kvnode._core.storage.lmdbstore import LmdbStore
from kvnode._core.storage.storetxn import ReadTxn, StoreError
from kvnode.base.clock import monotonic_us
from kvnode.base.errors import DiskError
from kvnode.server.process import Layout
from kvnode.storage.store import open_for_read

NOT_YET_US = 2000
WANTED_US = 100_000


class NotYetError(Exception):
    """The map does not hold yet what was answered."""


class MapView:
    """`store` and `reader` are None while there is no map: the applier is away, or its state is
    being replaced. `late_since`: since when the map lacks what was answered; 0: it does not."""

    def __init__(
        self, layout: Layout, quota_bytes: int, words: SharedCounters, number: int,
        hurry: Callable[[], object],
    ) -> None:
        """number: this gateway's. hurry: tells the applier that a commit is waited for."""
        self.layout = layout
        self.quota_bytes = quota_bytes
        self.words = words
        self.number = number
        self.hurry = hurry
        self.store: LmdbStore | None = None
        self.reader: RangeReader | None = None
        self.generation = 0
        self.late_since = 0.0
        self.reading: list[Callable[[], int]] = []
        """Each says the lowest revision that it reads at, 0: none."""
        self.before_close: list[Callable[[], None]] = []
        """Each ends what reads the map beside the loop."""
        self.is_open = self.behind = False
        self.waiting = False
        self.wanted_us = 0
        self.wanted_said = -1

    def open(self) -> None:
        """Opens the map in use."""
        self.close()
        self.store, self.generation = open_for_read(
            self.layout.state, self.quota_bytes, self.layout.run
        )
        self.reader = RangeReader(self.store)

    def close(self) -> None:
        """Lets go of the map."""
        self.end_snapshot()
        if self.store is not None:
            for end in self.before_close:
                end()
            self.store.close()
        self.store = self.reader = None

    def snapshot(self, newest: bool = False, wait: bool = True) -> RangeReader:
        """This turn's snapshot; `newest`: taken now.

        The applier answers a write that comes alone a moment before it commits: then this waits, as
        long as a commit takes. Without `wait` the snapshot may lack that write. Errors:
        NotYetError, the commit takes long (a new applier does it); ask again.
        """
        assert self.reader is not None
        if newest or self.behind or not self.is_open:
            self._refresh(self.reader)
            self.is_open = True
            answered = self.words.get(ANSWERED)
            self.behind = self.reader.applied_index < answered
            if wait and self.behind:
                committed = self.wait_commit(answered, NOT_YET_US)
                self._refresh(self.reader)
                if not committed or self.reader.applied_index < answered:
                    raise NotYetError
                self.behind = False
        return self.reader

    def begin_read(self) -> ReadTxn:
        """Start a read transaction that is independent of the turn's snapshot."""
        assert self.store is not None and self.reader is not None
        try:
            return self.store.begin_read()
        except StoreError:
            self._refresh(self.reader)      # the map may have grown
            if not self.is_open:
                self.reader.close()
            return self.store.begin_read()

    def _refresh(self, reader: RangeReader) -> None:
        try:
            reader.refresh()
        except DiskError:
            # The applier may have grown the map. LMDB adopts the new size only while this process
            # has no other transaction open. Any other error is raised by the second attempt.
            for end in self.before_close:
                end()
            reader.refresh()

    def end_snapshot(self) -> None:
        """Lets go of this turn's snapshot, so that its pages can be used again."""
        if self.is_open:
            self.is_open = False
            assert self.reader is not None
            self.reader.close()

    def wait_commit(self, index: int, most_us: int) -> bool:
        """Blocking: until the map has what was answered up to `index`, about `most_us` at most.

        The applier holds such commits back for a few milliseconds (_core/applier/lanes). It hears
        that this one is waited for, and holds none back for WANTED_US.
        """
        self.wanted_us = monotonic_us() + WANTED_US
        self.say_wanted(self.waiting)
        self.hurry()
        return self.words.wait_applied(index, most_us)

    def say_wanted(self, waiting: bool) -> None:
        """Until when commits are not to be held back; always while watches or reads wait."""
        self.waiting = waiting
        wanted = ALWAYS if waiting else self.wanted_us
        if wanted != self.wanted_said:
            self.wanted_said = wanted
            self.words.set(WANTED, wanted)

    def publish_reading(self) -> None:
        """Says the lowest revision that is being read here: freeing stays below it."""
        lowest = min(filter(None, [reads() for reads in self.reading]), default=0)
        self.words.set(READING + self.number, lowest)
