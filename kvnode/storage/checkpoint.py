"""Checkpoints make the map recoverable although its commits are never synced.

Role: after committing transaction T, the writer pins T, so that LMDB reuses none of its pages, and
copies T's meta page. A thread syncs the map while commits continue, and then saves that page
durably. Only then is the previous pin released. After a crash, storage/store writes the saved page
to both meta slots, and the map is exactly at T.
Caller: the applier, in the thread that writes the map. The log is truncated only below `index`.

Invariants:
  1. While the map is open, the saved T or an older saved one is pinned. There are two pins while a
     checkpoint is running.
  2. The file names T only after all pages of T are durable.
  3. One checkpoint runs at a time. A failure is fatal: the store is latched and poll() raises.
     The exception is a disk too full for the checkpoint file: the old checkpoint and its pin stay,
     and the checkpoint is retried.
  4. Dirty pages that no running checkpoint covers stay below about `Policy.dirty_bytes` (see
     must_wait), so the disk's speed bounds the map's growth, whatever the load.

File `checkpoint`, little-endian, version 1 (P = the map's page size):

    0  8 bytes  "KVNCKPT1"
    8  u32      version = 1
    12 u32      P
    16 u64      T, LMDB's transaction number
    24 u64      applied index at T
    32 u64      applied term at T
    40 u64      zero
    48 P bytes  the meta page that T wrote, verbatim
    48+P u32    crc32c of all preceding bytes

Example, first 48 bytes, P = 4096, T = 7, applied 300 in term 2:

    4b564e434b505431 01000000 00100000 0700000000000000
    2c01000000000000 0200000000000000 0000000000000000
"""

from __future__ import annotations

import struct
import time
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from kvnode._core.bytes.crc32c import crc32c
from kvnode._core.shared import meters
from kvnode._core.storage.lmdbstore import LmdbStore, Pin
from kvnode._core.storage.storetxn import TREE_META, ReadTxn
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.base.failpoint import hit
from kvnode.base.limits import CHECKPOINT_DIRTY_BYTES, CHECKPOINT_SECONDS, MIB
from kvnode.storage.files import DiskFullError, write_durably
from kvnode.storage.worker import Worker

CHECKPOINT = "checkpoint"
MAGIC = b"KVNCKPT1"
VERSION = 1
HEAD = struct.Struct("<8sIIQQQQ")
APPLIED = struct.Struct("<QQ")
# Write-back starts in small chunks, because the log's fsync waits for it. p99 of puts at 1,000/s,
# one run each: 2.0-2.8 ms with 256 KiB and 1.3-2.2 ms with 64 KiB. With 5,000 random new keys/s
# in addition: 3.7-4.1 ms and 2.9-3.5 ms.
WRITEBACK_BYTES = MIB // 16
# A commit of this size suspends write-back until the next checkpoint. Such loads dirty scattered
# pages, which become adjacent over a whole interval and are then written together. With 1,000
# random puts per batch and 200,000 keys: 37,000 puts/s with write-back, 42-58,000 without.
LARGE_BYTES = MIB // 8
RELEASE_BYTES = 32 * MIB

# LMDB 0.9's meta page: magic (at 16), version (20), last page (136), transaction (144).
META = struct.Struct("<16xII112xQQ")
LMDB_MAGIC = 0xBEEFC0DE


@dataclass(frozen=True)
class Checkpoint:
    """A durable state of the map: `page` is the meta page of transaction `txn`."""

    txn: int
    index: int
    term: int
    page: bytes

    def encode(self) -> bytes:
        head = HEAD.pack(MAGIC, VERSION, len(self.page), self.txn, self.index, self.term, 0)
        body = head + self.page
        return body + crc32c(body).to_bytes(4, "little")

    @staticmethod
    def decode(data: bytes, path: str = "") -> Checkpoint:
        """Raises CorruptionError unless `data` is a complete file of this version."""
        if len(data) < HEAD.size + 4:
            raise CorruptionError("checkpoint file is too short", path, len(data))
        magic, version, page_bytes, txn, index, term, zero = HEAD.unpack_from(data)
        if magic != MAGIC:
            raise CorruptionError("not a checkpoint file", path)
        if version != VERSION:
            text = f"checkpoint version {version} is newer than this kvnode supports ({VERSION})"
            raise CorruptionError(f"{text}: start the newer kvnode", path, 8)
        if zero or len(data) != HEAD.size + page_bytes + 4:
            raise CorruptionError("checkpoint file has the wrong length or header", path, len(data))
        if crc32c(data[:-4]) != int.from_bytes(data[-4:], "little"):
            raise CorruptionError("checkpoint file is damaged (CRC)", path)
        return Checkpoint(txn, index, term, data[HEAD.size : -4]).checked(path)

    def checked(self, path: str) -> Checkpoint:
        """Returns self. Errors: CorruptionError unless `page` is the meta page of `txn`."""
        magic, version, _, txn = META.unpack_from(self.page)
        if (magic, version, txn) != (LMDB_MAGIC, 1, self.txn):
            raise CorruptionError("checkpoint lacks the meta page of its transaction", path)
        return self

    @property
    def map_bytes_min(self) -> int:
        """The minimum length of the data file."""
        return map_size(self.page, len(self.page))

    def page_for_slot(self, slot: int) -> bytes:
        """Returns the page with the page number of meta slot 0 or 1."""
        return slot.to_bytes(8, "little") + self.page[8:]


def map_size(meta_page: bytes, page_bytes: int) -> int:
    """Returns the bytes that a map occupies according to its meta page."""
    _, _, last_page, _ = META.unpack_from(meta_page)
    return (last_page + 1) * page_bytes


def applied_position(txn: ReadTxn | Pin) -> tuple[int, int]:
    """Returns the index and term of the last entry applied to the map."""
    return APPLIED.unpack(txn.get(TREE_META, b"applied") or bytes(APPLIED.size))


def read_checkpoint(folder: Path) -> Checkpoint | None:
    """Returns the folder's checkpoint, or None if it has none. Errors: CorruptionError."""
    try:
        return Checkpoint.decode((folder / CHECKPOINT).read_bytes(), str(folder / CHECKPOINT))
    except FileNotFoundError:
        return None


def _capture(store: LmdbStore, pin: Pin) -> Checkpoint:
    """Describes the pinned state. Call it right after pin(), in the writer's thread."""
    try:
        page = store.meta_page(pin.txn_id)
        return Checkpoint(pin.txn_id, *applied_position(pin), page).checked(store.path)
    except BaseException:
        pin.close()
        raise


def seal(store: LmdbStore, folder: Path) -> Checkpoint:
    """Takes a checkpoint of a map that nobody is writing to. Blocking. Durability: on return."""
    store.sync()
    with closing(store.pin()) as pin:
        saved = _capture(store, pin)
        write_durably(folder / CHECKPOINT, saved.encode())
    return saved


@dataclass(frozen=True)
class Policy:
    """A checkpoint starts after `seconds` or after `dirty_bytes`, whichever comes first.

    Tests turn off `sync` (of the map) or `hold` (of the pin) to show that they detect the damage.
    """

    seconds: float = CHECKPOINT_SECONDS
    dirty_bytes: int = CHECKPOINT_DIRTY_BYTES
    sync: bool = True
    hold: bool = True


class Checkpointer(Worker[Checkpoint]):
    """Takes the checkpoints of one open store. Use it only in the writer's thread.

    `saved` starts as the store's present state; the caller makes sure that this state is durable.
    Call poll() when fileno() is readable.
    """

    def __init__(self, store: LmdbStore, folder: Path, policy: Policy) -> None:
        self.store = store
        self.folder = folder
        self.policy = policy
        self.running = False
        self._failure: Exception | None = None    # permanent: a failed sync must not be retried
        self._pins: list[Pin] = []
        self._dirtied_at_release = self._dirtied_at_writeback = store.dirtied_bytes
        self._writeback_queued = self._large = False
        self.saved = self._start_interval()
        super().__init__("checkpoint")

    @property
    def index(self) -> int:
        """The applied index of the last durable checkpoint."""
        return self.saved.index

    def committed(self, size: int = 0) -> None:
        """Records a commit of `size` bytes of entries. Starts a checkpoint or write-back if due."""
        self._dirty = True
        self._large |= size >= LARGE_BYTES
        self._start_if_due()
        if self.running or self._writeback_queued or self._large:
            return
        if self.store.dirtied_bytes - self._dirtied_at_writeback >= WRITEBACK_BYTES:
            self._dirtied_at_writeback = self.store.dirtied_bytes
            self._writeback_queued = True
            self.submit(self._write_back)

    def must_wait(self) -> bool:
        """Returns whether writes have outrun the disk and must wait for the running checkpoint."""
        return self.running and self._over_budget()

    def poll(self) -> bool:
        """Returns True if a checkpoint has just finished. Otherwise starts one if it is due.

        Errors: DiskError if a checkpoint failed. Nothing may be applied after that.
        """
        outcome = self._failure or self.collect()
        if outcome is None:
            self._start_if_due()
            return False
        if isinstance(outcome, DiskFullError):
            self.running = False
            self._dirty = True
            self._pins.pop().close()
            return False
        if isinstance(outcome, Exception):
            self._failure = outcome
            raise DiskError(f"checkpoint of {self.folder} failed: {outcome}")
        self.saved, self.running = outcome, False
        self._pins.pop(0).close()
        if not self._dirty and self.store.dirtied_bytes - self._dirtied_at_release >= RELEASE_BYTES:
            self._dirtied_at_release = self.store.dirtied_bytes     # a large burst has ended
            self.release_pages()
        return True

    def release_pages(self) -> None:
        """Unmaps the map's pages in the background, unless writes are in progress."""
        if not self.running and not self._dirty:
            self.submit(self.store.release)

    def wait(self) -> bool:
        """Blocks until no checkpoint is running. Returns whether one was saved."""
        if self.running and self._failure is None:
            self.wait_outcome()
        return self.running and self.poll()

    def checkpoint_now(self) -> Checkpoint:
        """Takes a checkpoint of the last committed state. Blocking."""
        self.wait()
        if self.store.info()["last_txn"] != self.saved.txn:
            self._start()
            if not self.wait():
                raise DiskFullError(f"{self.folder}: the disk is full, no checkpoint was taken")
        return self.saved

    def persist(self, checkpoint: Checkpoint) -> Checkpoint:
        """Syncs the map, then writes the file. Blocking; normally runs in the worker thread."""
        started = time.monotonic_ns()
        try:
            if self.policy.sync:
                self.store.sync()
            meters.observe(meters.HISTOGRAM["checkpoint_sync"], time.monotonic_ns() - started)
            write_durably(self.folder / CHECKPOINT, checkpoint.encode())
        except Exception as error:
            if not isinstance(error, DiskFullError):
                self.store.latch(f"checkpoint failed: {error}")
            raise
        meters.observe(meters.HISTOGRAM["checkpoint"], time.monotonic_ns() - started)
        return checkpoint

    def close(self) -> None:
        """Waits for the thread and releases the pins. The store stays open."""
        super().close()
        while self._pins:
            self._pins.pop().close()

    def _over_budget(self) -> bool:
        return self.store.dirtied_bytes - self._dirtied_at_start >= self.policy.dirty_bytes

    def _start_if_due(self) -> None:
        if self.running or not self._dirty:
            return
        if time.monotonic() >= self._due_at or self._over_budget():
            self._start()

    def _start(self) -> None:
        assert not self.running, "a checkpoint is running"
        self.submit(partial(self.persist, self._start_interval()))
        self.running = True
        hit("checkpoint")

    def _start_interval(self) -> Checkpoint:
        """Pins and returns the last committed state. Time and dirty bytes count from here."""
        pin = self.store.pin()
        checkpoint = _capture(self.store, pin)
        self._pins.append(pin)
        if not self.policy.hold:
            pin.close()
        self._due_at = time.monotonic() + self.policy.seconds
        self._dirtied_at_start = self._dirtied_at_writeback = self.store.dirtied_bytes
        self._dirty = self._large = False
        return checkpoint

    def _write_back(self) -> None:
        self._writeback_queued = False
        self.store.start_writeback()
