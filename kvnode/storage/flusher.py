"""Decides when the active memtable is frozen, and writes frozen tables to the database.

Writes go to the active memtable, which is `store.tables[0]`. When that table is large or old, it is
frozen between two transactions, and a new one takes its place. A thread then flushes the frozen
table: it writes it to LMDB in key order, in one fsynced transaction, and records the position
(storage/flush_position). Flushes are rare on purpose, because a flush writes each page of the key
index once, however many of its keys have changed.

storage/disk/disk_space has the estimates for F6 and F8.
The simulator runs `Flusher` with its own `FlushTarget` and thread.

Invariants:
 F1 Tables reach the database whole, one at a time, and oldest first.
 F2 `index` is durable in the database. Only WAL entries below it are removed.
 F3 A table is dropped only after its flush. If the disk is full it stays, and is tried again.
 F4 Any other failure is fatal: the disk may have lost what it had accepted.
 F5 Writes wait while the tables have no memory left, so the disk's speed bounds the load. A
    running flush slows them down before that (storage/flush_pace).
 F6 The size at which a table is frozen shrinks as the disk fills up, so that its flush normally
    fits. If memory is scarce, that size also shrinks as the database grows, because a flush holds
    the pages that it changes in memory.
 F7 A write that finds the disk full gives back the space that it took.
 F8 New data is refused early enough that the disk still has room to delete all keys. Free pages
    inside the database's file count as room. The estimate sees only keys that have been flushed.
    That is enough, because on a nearly full disk the tables are small (F6) and hold few keys.

tests/unit/storage/test_flusher.py checks each of them, and tests/faults/disk/test_full_disk.py on
real disks.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

from kvnode._core.mvcc.meta_values import applied_position, put_applied
from kvnode._core.shared import metrics
from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.memtable import Memtable
from kvnode._core.storage.paced_writes import PacedWrites
from kvnode._core.storage.store_txn import StoreError
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.base.failpoint import hit
from kvnode.base.limits import FLUSH_PAGES_BYTES, FLUSH_SECONDS, MEMTABLE_BYTES_DEFAULT, MIB
from kvnode.base.system import address_space
from kvnode.base.system.thread_activity import ActivityMonitor
from kvnode.storage import flush_position
from kvnode.storage.disk import disk_space
from kvnode.storage.disk.disk_space import DiskPressure, DiskSpace, RoomEstimate
from kvnode.storage.disk.files import DiskFullError
from kvnode.storage.disk.worker import Worker
from kvnode.storage.flush_pace import FlushPace
from kvnode.storage.layout import DATA, require_flushed

log = logging.getLogger("applier")

# Two tables of this part of the memory leave a fifth for the transaction that is running.
TABLE_PART = 0.4
# During a flush, the active table may take half of that fifth, as its reserve (storage/flush_pace).
TABLES_PART = 0.9
SMALL_INDEX_BYTES = 128 * MIB  # about a million keys
GROWTH_FACTOR = 2  # bytes of memory for each further byte of the index
# A failing write fills the disk for a moment, so it is rarely repeated unless there is more space.
RETRY_SECONDS = 10.0
MORE_SPACE_BYTES = MIB
QUIET_SECONDS = 1.0
HANG_SECONDS = 20.0
PROGRESS_SECONDS = 0.25
SPACE_SECONDS = 0.1  # between two looks at the free space, or SPACE_BYTES of entries
SPACE_BYTES = MIB
FULL_PART = 8  # the disk is full if less than this part of its headroom is free
_NEVER = -math.inf
_NO_PRESSURE = DiskPressure.NONE


@dataclass(frozen=True)
class FlushPolicy:
    """All tables together take at most `memory_bytes`, and the pages that a flush changes take
    `pages_bytes`. A change is flushed after `seconds`. With a large index, the tables may take up
    to `growth_bytes` more."""

    seconds: float = FLUSH_SECONDS
    memory_bytes: int = MEMTABLE_BYTES_DEFAULT
    pages_bytes: int = FLUSH_PAGES_BYTES
    growth_bytes: int = 0

    def memory_for(self, index_bytes: int) -> int:
        """Returns the memory for all tables in front of a key index of this size.

        A flush of random keys rewrites most of the index, however small its table is. With a fixed
        table, an index of twice the size would halve the rate of writes. So the tables grow with
        it: an index of 328 MiB gets 400 MiB more, if `growth_bytes` allows that.
        """
        wanted = GROWTH_FACTOR * max(0, index_bytes - SMALL_INDEX_BYTES)
        return self.memory_bytes + min(wanted, self.growth_bytes)

    @property
    def has_little_memory(self) -> bool:
        """Whether a commit can outgrow `pages_bytes` before LMDB starts to write pages early."""
        return self.pages_bytes < FLUSH_PAGES_BYTES


class FlushTarget(Protocol):
    """Where tables are flushed to."""

    space: DiskSpace

    def write(self, table: Memtable) -> int:
        """Makes the table durable, and returns the applied index. Runs in the flush thread.

        Errors: DiskFullError, which may be retried; others are fatal unless `grow` helps.
        """

    def paced(self) -> AbstractContextManager[None]:
        """Returns a context in which this thread's writes go to the disk in small parts."""

    def page_bytes(self) -> int:
        """Returns the size of the file's pages. The machine that created the file has set it."""

    def index_bytes(self) -> int:
        """Returns the size of the key index."""

    def reusable_bytes(self) -> int:
        """Returns the size of the free pages inside the file."""

    def deletion_bytes(self) -> int:
        """Returns an estimate of the space for deleting all keys, and defragmenting after that."""

    def grow(self) -> bool:
        """Enlarges the database and returns True, if it was too small for the last write."""

    def check_space(self, error: DiskError) -> None:
        """Raises DiskFullError if that is why the last write failed with `error`."""

    def release(self) -> None:
        """Drops the file's pages from this process's resident set. Runs in the flush thread."""


@dataclass
class LmdbFlushTarget:
    """The LMDB file of the generation in `folder`."""

    store: LmdbStore
    folder: Path
    space: DiskSpace

    def write(self, table: Memtable) -> int:
        started = time.monotonic_ns()
        self.store.reader_check()  # a reader that was killed would pin its pages for ever
        try:
            with self.paced(), self.store.begin_write() as txn:
                table.write_to(txn)
                hit("flush-written")
                txn.commit()
            if self.space.free() < self.space.headroom + self.deletion_bytes():
                self._release_free_pages()
        except StoreError as error:
            self.check_space(error)
            raise
        hit("flush-committed")
        committed = time.monotonic_ns()
        index = flush_position.record(self.store, self.folder).index
        hit("flush-recorded")
        recorded = time.monotonic_ns()
        metrics.FLUSH_RECORD_TIME.observe(recorded - committed)
        for histogram in (metrics.FLUSH_TIME, metrics.ETCD_FLUSH_TIME):
            histogram.observe(recorded - started)
        return index

    def paced(self) -> AbstractContextManager[None]:
        return PacedWrites(self.folder / DATA)

    def _release_free_pages(self) -> None:
        """Lets the next flush reuse what the last one has freed. LMDB waits one more commit."""
        with self.store.begin_write() as txn:
            put_applied(txn, *applied_position(txn))
            txn.commit()

    def page_bytes(self) -> int:
        return self.store.page_bytes

    def index_bytes(self) -> int:
        return disk_space.index_bytes(self.store)

    def reusable_bytes(self) -> int:
        return disk_space.reusable_bytes(self.store)

    def deletion_bytes(self) -> int:
        return disk_space.deletion_bytes(self.store, self.space)

    def grow(self) -> bool:
        if not self.store.map_full:
            return False
        before = self.store.info()["map_bytes"]
        self.store.grow(before + address_space.spare_bytes(before))
        fields = {"from-bytes": before, "to-bytes": self.store.info()["map_bytes"]}
        log.info("enlarged the database", extra={"fields": fields})
        return True

    def check_space(self, error: DiskError) -> None:
        space = self.space
        # LMDB reports a short write as EIO, just like a failed fsync. So only the free space tells
        # a full disk from a broken one.
        if self.store.map_full or space.free() >= space.headroom // FULL_PART:
            return
        # Cut off the pages that the failed write has appended (F7). That would be unsafe if it had
        # reached a meta page, but in that case LMDB refuses to begin another transaction.
        with self.store.begin_write():
            size = (self.store.info()["last_page"] + 1) * self.store.page_bytes
            size = max(size, require_flushed(self.folder).file_bytes)
            if size < os.path.getsize(self.folder / DATA):
                os.truncate(self.folder / DATA, size)
        raise DiskFullError(f"the disk under {space.path} is full ({error})") from None

    def release(self) -> None:
        self.store.release()


class Flusher:
    """Flushes the tables of one store. Use it in the writer's thread, between transactions.

    index: the applied index that the database has durably reached.
    clock: returns monotonic seconds.
    Call poll() when fileno() is readable, after commits, and about once a second.
    """

    def __init__(
        self,
        store: LayeredStore,
        target: FlushTarget,
        index: int,
        policy: FlushPolicy,
        thread: Worker[int],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.store = store
        self.target = target
        self.index = index
        self.policy = policy
        self.thread = thread
        self.clock = clock
        self.activity = ActivityMonitor()
        self.table_bytes = int(store.memory_bytes * TABLE_PART)
        self.running = False
        self.disk_full: DiskFullError | None = None
        """Why the last flush could not be written."""
        self.retiring_bytes = 0
        """The size of the previous generation, until it has been deleted."""
        self._failure: Exception | None = None
        self._flushes = 0
        self._draining = False
        self._requests: list[tuple[int, Callable[[], None]]] = []  # by the flush they wait for
        self._log_bytes = 0  # of the entries in the active table
        self._unseen_bytes = 0  # of the entries since the last look at the space
        self._due_at: float | None = None  # None while the active table is empty
        self._committed_at = 0.0
        self._retry_at = 0.0  # after a flush has found the disk full
        self._space_at = 0.0  # when the next look at the space is due
        self._started_at = 0.0  # of the running flush
        self._progress_at = 0.0  # of the running flush
        self._pace: FlushPace | None = None  # of the running flush
        self._flush_seconds = 0.0  # how long the last one took
        self._postponed_until = _NEVER
        self._free_at_failure = 0
        self._empty_bytes = store.tables[0].used_bytes
        self._fitting_bytes = self.table_bytes  # the largest table whose flush fits (F6)
        self._room = RoomEstimate(target.space.headroom, target.page_bytes())

    def on_retiring(self, size: int) -> None:
        """Counts the `size` bytes of the previous generation as space that will soon be free."""
        self.retiring_bytes = size

    def on_retired(self) -> None:
        """Records that the previous generation has been deleted."""
        self.retiring_bytes = 0

    def fileno(self) -> int:
        """Returns the descriptor that becomes readable when a flush ends."""
        return self.thread.fileno()

    def committed(self, log_bytes: int = 0) -> None:
        """Records a transaction that has applied `log_bytes` of entries."""
        self._log_bytes += log_bytes
        self._unseen_bytes += log_bytes
        self._committed_at = self.clock()
        if self._due_at is None:
            self._due_at = self._committed_at + self.policy.seconds

    def request(self, then: Callable[[], None]) -> None:
        """Flushes all that has been committed so far. A later poll() calls `then`."""
        self._requests.append((self._flushes + self.unflushed_tables(), then))

    def must_wait(self) -> bool:
        """Returns whether writes must wait for a flush."""
        frozen = len(self.store.tables) - 1
        is_full = frozen > 1 or (frozen == 1 and self._active_is_full())
        return is_full or self._draining or self._is_postponed()

    def maybe_pace(self) -> FlushPace | None:
        """Updates and returns the rate limit of writes, if a flush is running.

        A flush that hangs sets no pace. Otherwise a leader with a dead disk would go on applying a
        trickle of writes, and look alive. Without a pace the table fills up, the applier stalls,
        and the other members elect a new leader.
        """
        if self._pace is None or self.hangs():
            return None
        self._pace.update(self.clock(), self._active_bytes(), self._active_bytes_max())
        return self._pace

    def has_spare_room(self) -> bool:
        """Returns whether background work may add to the table without making writes wait."""
        if self.must_wait():
            return False
        pace = self.maybe_pace()
        return pace is None or pace.tokens >= 0

    def room_bytes(self) -> int:
        """Returns how much more the active table may take."""
        return max(0, self._active_bytes_max() - self._active_bytes())

    def hangs(self) -> bool:
        """Returns whether a flush has made no progress for longer than a working disk needs."""
        return self.running and self.clock() > self._progress_at + HANG_SECONDS

    def drain(self) -> None:
        """Makes writes wait until all tables are flushed, for a write that needs all memory."""
        self._draining = True
        self.request(self._on_drained)

    def _on_drained(self) -> None:
        self._draining = False

    def postpone(self, error: DiskFullError) -> None:
        """Makes writes wait for a while, because one fits neither the tables nor the disk."""
        now = self.clock()
        if now > self._postponed_until + RETRY_SECONDS:
            log.error(f"a large write waits for disk space: {error}")
        self._postponed_until = now + RETRY_SECONDS
        self._free_at_failure = self.target.space.free()

    def is_blocked(self) -> bool:
        """Returns whether earlier writes wait for disk space."""
        return self.disk_full is not None or self._is_postponed()

    def decide_disk_pressure(self, waiting_bytes: int = 0) -> DiskPressure:
        """Decides which new writes must be refused. `waiting_bytes` are still to be applied.

        Disk pressure is remembered, and ends only when there is clearly more room.
        """
        self._room.update_pressure(self._unseen_bytes + waiting_bytes)
        if self.is_blocked():
            return DiskPressure.CRITICAL if self.must_wait() else DiskPressure.HIGH
        return DiskPressure.HIGH if self._room.is_short else _NO_PRESSURE

    def poll(self) -> bool:
        """Starts a flush that is due. Returns whether an earlier one has just succeeded.

        Errors: DiskError if a flush has failed. Nothing may be applied after that.
        """
        done = self._collect()
        if done or self.clock() >= self._space_at or self._unseen_bytes >= SPACE_BYTES:
            self._look_at_space()
            if self.running:
                self._look_at_progress()
        while self._requests:
            awaited_flush, then = self._requests[0]
            if awaited_flush > self._flushes:
                break
            del self._requests[0]
            then()
        if not self.running and self._is_due():
            self._start()
        return done

    def flush_now(self, on_progress: Callable[[float], None] | None = None) -> None:
        """Flushes all tables. Blocking. Errors: DiskError, such as DiskFullError.

        Meanwhile `on_progress` is regularly called with the time of the flush's last progress.
        """
        while self.unflushed_tables():
            if not self.running:
                self._start()
            while not self.thread.wait_outcome(PROGRESS_SECONDS):
                if on_progress is not None:
                    self._look_at_progress()
                    on_progress(self._progress_at)
            self._collect()
            if self.disk_full:
                raise self.disk_full

    def release_pages(self) -> None:
        """Unmaps the database's pages in the background, unless writes are using them."""
        if not self.running and self.clock() > self._committed_at + QUIET_SECONDS:
            self.thread.submit(self.target.release)

    def close(self) -> None:
        """Waits for a running flush, and stops the thread."""
        self.thread.close()

    def unflushed_tables(self) -> int:
        """Returns the number of tables that have changes."""
        return sum(table.has_changes for table in self.store.tables)

    def _active_is_full(self) -> bool:
        return self._active_bytes() >= self._active_bytes_max()

    def _active_bytes(self) -> int:
        # Entries that change little count too, so that the WAL and its replay stay short.
        return max(self.store.tables[0].used_bytes, self._log_bytes)

    def _active_bytes_max(self) -> int:
        limit = self.table_bytes
        if self.disk_full:
            # F6 no longer helps: a flush has failed already. A small table would only make writes
            # wait sooner.
            return limit
        if self.running:
            # The active table may take what the frozen one leaves of TABLES_PART. That is normally
            # half of the memory, instead of TABLE_PART.
            frozen_bytes = max(limit, self.store.tables[-1].used_bytes)
            limit = max(limit, int(TABLES_PART * self.store.memory_bytes) - frozen_bytes)
        return min(limit, self._fitting_bytes)

    def _look_at_progress(self) -> None:
        """LMDB reports no progress, so this asks the kernel whether the flush thread has run."""
        now = self.clock()
        self._progress_at = self.activity.last_progress(self.thread.id, self._started_at, now)

    def _look_at_space(self) -> None:
        """Measures the free space, and updates the table's limit (F6) and the disk's room (F8)."""
        now = self.clock()
        free = self.target.space.free()
        self._space_at = now + SPACE_SECONDS
        self._room.subtract(self._unseen_bytes)
        self._unseen_bytes = 0
        if free > self._free_at_failure + MORE_SPACE_BYTES:
            self._retry_at = 0.0
            self._postponed_until = min(self._postponed_until, now)
        target = self.target
        policy = self.policy
        room = self._room
        used, unflushed, new_keys = disk_space.sizes(self.store)
        # A running flush has taken disk space for changes that still count as unflushed, so they
        # would count twice. The last estimate stays, unless the disk is nearly full.
        if not self.running or free < room.headroom // 2:
            reusable = target.reusable_bytes() + self.retiring_bytes
            room.estimate(free, reusable, target.deletion_bytes() + unflushed)
        pages_bytes = policy.pages_bytes if policy.has_little_memory else None
        fitting = room.table_bytes(free, used, new_keys, pages_bytes)
        self._fitting_bytes = self._empty_bytes + fitting

    def _is_postponed(self) -> bool:
        return self._postponed_until != _NEVER and self.clock() < self._postponed_until

    def _is_due(self) -> bool:
        if len(self.store.tables) > 1:
            return self.clock() >= self._retry_at
        is_old = self._due_at is not None and self.clock() >= self._due_at
        # On a full disk, only a flush shows what a compaction has freed.
        wanted = is_old or bool(self._requests) or self._active_is_full() or self._room.is_short
        return wanted and self.store.tables[0].has_changes

    def _start(self) -> None:
        if self._failure:
            raise self._failure
        if len(self.store.tables) == 1:
            hit("freezing")
            self._freeze()
            hit("frozen")
        self.running = True
        self._started_at = self._progress_at = self.clock()
        self._pace = FlushPace(
            self._started_at, self._flush_seconds, self._active_bytes(), self._active_bytes_max()
        )
        self.thread.submit(partial(self.target.write, self.store.tables[-1]))

    def _freeze(self) -> None:
        store = self.store
        # The memory follows the size of the index. After a large delete, it could shrink below the
        # size of the table that is frozen now, and leave nothing for the next one.
        needed = min(store.memory_bytes, int(store.tables[0].used_bytes / TABLE_PART))
        store.freeze(max(needed, self.policy.memory_for(self.target.index_bytes())))
        self.table_bytes = int(store.memory_bytes * TABLE_PART)
        self._empty_bytes = store.tables[0].used_bytes
        self._log_bytes = 0
        self._due_at = None

    def _collect(self) -> bool:
        outcome = self.thread.collect()
        if outcome is None:
            return False
        self.running = False
        self._pace = None
        self._flush_seconds = self.clock() - self._started_at
        if isinstance(outcome, Exception):
            self._on_failure(outcome)
            return False
        if self.disk_full:
            log.info("the disk has space again: the memtable was flushed")
        self.index = outcome
        self.disk_full = None
        self._flushes += 1
        # Unmapping a table takes milliseconds, so the thread drops the last reference to it.
        self.thread.submit([self.store.drop_flushed()].clear)
        hit("table-dropped")
        return True

    def _on_failure(self, error: Exception) -> None:
        if isinstance(error, DiskFullError):
            if not self.disk_full:
                log.error(f"the memtable can't be flushed, and stays in memory: {error}")
            metrics.FLUSH_FAILURES.add()
            self.disk_full = error
            self._retry_at = self.clock() + RETRY_SECONDS
            self._free_at_failure = self.target.space.free()
        elif not self.target.grow():
            error_type = CorruptionError if isinstance(error, CorruptionError) else DiskError
            self._failure = error_type(f"flushing the memtable failed: {error}")
            raise self._failure
