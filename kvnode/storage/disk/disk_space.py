"""Free disk space, the headroom that a node keeps, and estimates of what the database will need.

Deleting keys takes space before it frees any: a delete writes a tombstone for each key, and LMDB's
file shrinks only by being copied. A node that had filled its disk could never empty it again. So it
refuses new data while a delete of all keys, a compaction and a defragmentation still fit. See
docs/internals/disk-space.md.
"""

import math
import os
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from kvnode._core.mvcc import counts
from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.limits import MIB
from kvnode.base.text.phrases import ALMOST_FULL, TOO_MANY_DISKS
from kvnode.base.text.sizes import format_size
from kvnode.base.trees import TREE_KEYS, TREE_TAILS
from kvnode.storage.disk.files import DiskFullError

HEADROOM_BYTES = 64 * MIB
_HEADROOM_PART = 8  # the headroom of a small disk is only an eighth of its size
_COPY_PART = 8  # even the smallest copy leaves an eighth of the headroom free
_REMEDY = "writes are refused until you delete keys and compact, or free up space"
COPY_REMEDY = "free up space, or delete keys and compact first"
DATABASE_FULL_TEXT = f"the database's disk is {ALMOST_FULL}: {_REMEDY}"
QUORUM_FULL_TEXT = f"{TOO_MANY_DISKS} are {ALMOST_FULL}: {_REMEDY}"

# The disk space that a flush takes per byte of its table: new pages may be half empty, and each
# change of about CHANGE_BYTES may copy a page.
NEW_FACTOR = 2
CHANGE_BYTES = 128
TABLE_BYTES_MIN = 64 * 1024
# Deleting a key copies its part of the index, and adds two records with its name. Measured: 110
# bytes for 22 of index, 251 for 70, and 2,002 for 889. A compaction at the delete's revision keeps
# the tombstones, so a defragmentation then copies the index and one of those records.
DELETE_INDEX_FACTOR = 3 + 2
# The tombstone and its copy also have a stamp each. The last 24 bytes are a margin: some writes are
# still in flight when the room is used up, and their keys must be deleted too.
DELETE_KEY_BYTES = 48 + 40 + 2 * 12 + 24
DELETE_TAIL_BYTES = DELETE_KEY_BYTES + 3 * 600  # its records repeat the first 510 bytes too
# The index's size is known only after a flush. These bound what unflushed keys add to the estimate.
KEY_BYTES_MAX = DELETE_INDEX_FACTOR * 1024
# A table of keys without values takes far more space to delete than to store. So a table with many
# new keys may take only a twelfth of the room that is left.
ROOM_PART = 12
RECOVERY_PART = 4  # writes resume once there is room for a quarter of the headroom


class DiskPressure(IntEnum):
    """Which writes must be refused for lack of disk space."""

    NONE = 0
    HIGH = 1  # all but those that free space
    CRITICAL = 2  # all


class DiskSpace:
    """The file system that holds `path`. Each query is one statvfs, about 2 us."""

    def __init__(self, path: str) -> None:
        self.path = path
        info = os.statvfs(path)
        self._part_bytes = info.f_blocks // _HEADROOM_PART * info.f_frsize
        self.headroom = min(HEADROOM_BYTES, self._part_bytes)
        """Bytes kept free for entries already in the WAL, deletes and compaction."""

    def free(self) -> int:
        """Returns the bytes that this user can still write."""
        info = os.statvfs(self.path)
        return info.f_bavail * info.f_frsize

    def low(self) -> bool:
        """Returns whether less than the headroom is free."""
        return self.free() < self.headroom

    def segment_bytes(self, wanted: int) -> int:
        """Returns the size for the WAL's segments. A small disk must have room for the next one."""
        return min(wanted, self._part_bytes) or wanted  # some file systems report no size

    def text(self) -> str:
        """Returns the message for a disk that is almost full."""
        free = self.free() // MIB
        return f"the disk under {self.path} is {ALMOST_FULL} ({free} MiB free): {_REMEDY}"

    def margin(self, copy_bytes: int) -> int:
        """Returns the bytes that a copy of the database must leave free.

        A small copy may use the headroom, because only a defragmentation gives space back.
        """
        return min(self.headroom, max(copy_bytes, self.headroom // _COPY_PART))

    def copy_bytes_max(self, more_bytes: int = 0) -> int:
        """Returns the size of the largest copy that leaves its margin, with `more_bytes` free."""
        free = self.free() + more_bytes
        large_copy = free - self.headroom
        small_copy = min(free // 2, free - self.headroom // _COPY_PART)
        return max(0, large_copy, small_copy)

    def fits(self, copy_bytes: int) -> bool:
        """Returns whether a copy of the database fits."""
        return self.free() >= copy_bytes + self.margin(copy_bytes)


def require_space(root: Path, size: int, purpose: str, remedy: str = COPY_REMEDY) -> None:
    """Raises DiskFullError unless a copy of `size` bytes fits on the disk."""
    space = DiskSpace(str(root))
    if not space.fits(size):
        free = format_size(space.free())
        text = f"{purpose} needs {format_size(size)} plus a reserve, and {free} are free"
        raise DiskFullError(f"{root}: {text}: {remedy}")


class RoomEstimate:
    """Estimates how much new data the database's disk can take. All sizes are in bytes."""

    def __init__(self, headroom: int, page_bytes: int) -> None:
        self.headroom = headroom
        self.copied_factor = page_bytes // CHANGE_BYTES
        self.bytes = math.inf
        """The room for new data, beyond all that must stay free."""
        self.is_short = False

    def estimate(self, free: int, reusable: int, needed: int) -> None:
        """Sets `bytes`. `reusable` is free inside the database, and `needed` must stay free."""
        # Free pages may be too scattered for large values, and the WAL can't use them.
        self.bytes = min(free + reusable - needed, 2 * free) - self.headroom

    def subtract(self, written: int) -> None:
        """Lowers `bytes` by what has been written, until the next estimate."""
        self.bytes -= written

    def update_pressure(self, waiting: int) -> None:
        """Sets `is_short` if the entries that wait to be applied don't fit."""
        # Disk pressure ends only with room to spare, or it would come and go with each write.
        spare = self.headroom // RECOVERY_PART if self.is_short else 0
        self.is_short = self.bytes - waiting < spare

    def table_bytes(self, free: int, used: int, new_keys: int, pages_bytes: int | None) -> int:
        """Returns the size of a memtable whose flush normally fits. `used` and `new_keys` are from
        `sizes`. `pages_bytes` limits the pages that the flush may change."""
        budget = (free - self.headroom // 2) // 2  # for each of two tables
        if pages_bytes is not None:
            budget = min(budget, pages_bytes)
        # LMDB copies each page that it changes. At worst that is the whole database, or a page for
        # each change. Both bounds hold, so the one that allows the larger table counts.
        if_all_is_copied = (budget - used) // NEW_FACTOR
        fitting = max(if_all_is_copied, budget // (NEW_FACTOR + self.copied_factor))
        # The room to delete unflushed keys is not in `bytes` yet, so flush many new keys early.
        for_keys = max(self.bytes, self.headroom // RECOVERY_PART)
        if new_keys * KEY_BYTES_MAX > for_keys / 2:
            fitting = min(fitting, int(for_keys // ROOM_PART))
        return max(fitting, TABLE_BYTES_MIN)


class StoreSizes(NamedTuple):
    """What the database holds, and what its memtables will add to that."""

    used_bytes: int
    unflushed_bytes: int
    new_keys: int  # entries of the key index


def sizes(store: LayeredStore) -> StoreSizes:
    """Compares the flushed database with the latest state."""
    with store.base.begin_read() as stored, store.begin_read() as latest:
        used = stored.used_bytes()
        new_keys = sum(
            latest.entries(tree) - stored.entries(tree) for tree in (TREE_KEYS, TREE_TAILS)
        )
        return StoreSizes(used, max(0, latest.used_bytes() - used), new_keys)


def reusable_bytes(store: LmdbStore) -> int:
    """Returns the size of the free pages inside the database's file."""
    pages = store.info()["last_page"] + 1  # first, because a flush may be running
    with store.begin_read() as txn:
        return max(0, pages * store.page_bytes - txn.used_bytes())


def index_bytes(store: LmdbStore) -> int:
    """Returns the size of the key index, as of the last flush."""
    return store.tree_bytes(TREE_KEYS) + store.tree_bytes(TREE_TAILS)


def deletion_bytes(store: LmdbStore, space: DiskSpace) -> int:
    """Returns an estimate of the space for deleting all keys, and defragmenting after that."""
    size = DELETE_INDEX_FACTOR * index_bytes(store)
    with store.begin_read() as txn:
        size += DELETE_KEY_BYTES * txn.entries(TREE_KEYS)
        size += DELETE_TAIL_BYTES * txn.entries(TREE_TAILS)
        if space.free() >= size + 2 * space.headroom:
            return size
        live, entries = counts.total(txn)  # the index also has the deleted keys
    return size * live // max(1, entries)
