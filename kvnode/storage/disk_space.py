"""Free disk space, and the reserve that a node keeps.

Role: a node refuses writes before the disk is full, so that deletes and compaction still fit. See
docs/design/disk-space.md.
Callers: consensus (the log's disk), the applier (the database's disk), gateways (status), and
everything that copies a database.
"""

from __future__ import annotations

import os
from enum import IntEnum
from pathlib import Path

from kvnode.base.limits import MIB
from kvnode.storage.files import DiskFullError

RESERVE_BYTES = 64 * MIB
_RESERVE_PART = 8
_COPY_PART = 8      # even the smallest copy leaves this part of the reserve free
_REMEDY = "writes are refused until you delete keys and compact, or free up space"
DATABASE_FULL_TEXT = f"the database's disk is almost full: {_REMEDY}"
QUORUM_FULL_TEXT = f"the disks of too many members are almost full: {_REMEDY}"


class Shortage(IntEnum):
    """Which writes must be refused for lack of disk space."""

    NONE = 0
    SOME = 1    # all but those that free space
    ALL = 2


class DiskSpace:
    """The file system that holds `path`. Each query is one statvfs, about 2 us."""

    def __init__(self, path: str) -> None:
        self.path = path
        info = os.statvfs(path)
        self._part_bytes = info.f_blocks // _RESERVE_PART * info.f_frsize
        self.reserve = min(RESERVE_BYTES, self._part_bytes)
        """Bytes kept free for entries already in the log, deletes and compaction."""

    def free(self) -> int:
        """Returns the bytes that this user can still write."""
        info = os.statvfs(self.path)
        return info.f_bavail * info.f_frsize

    def low(self) -> bool:
        """Returns whether less than the reserve is free."""
        return self.free() < self.reserve

    def segment_bytes(self, wanted: int) -> int:
        """Returns the size for the log's segments. A small disk must have room for the next one."""
        return min(wanted, self._part_bytes) or wanted      # some file systems report no size

    def text(self) -> str:
        """Returns the message for a disk that is almost full."""
        free = self.free() >> 20
        return f"the disk under {self.path} is almost full ({free} MiB free): {_REMEDY}"

    def margin(self, copy_bytes: int) -> int:
        """Returns the bytes that a copy of the database must leave free.

        A small copy may use the reserve, because a defragmentation is how space comes back.
        """
        return min(self.reserve, max(copy_bytes, self.reserve // _COPY_PART))

    def copy_bytes_max(self, more_bytes: int = 0) -> int:
        """Returns the size of the largest copy that leaves its margin, with `more_bytes` free."""
        free, reserve = self.free() + more_bytes, self.reserve
        return max(0, free - reserve, min(free // 2, free - reserve // _COPY_PART))

    def fits(self, copy_bytes: int) -> bool:
        """Returns whether a copy of the database fits."""
        return self.free() >= copy_bytes + self.margin(copy_bytes)


def require_space(root: Path, size: int, purpose: str) -> None:
    """Raises DiskFullError unless a copy of `size` bytes fits on the disk."""
    space = DiskSpace(str(root))
    if not space.fits(size):
        text = f"{purpose} needs {size} bytes plus a reserve, and {space.free()} are free"
        raise DiskFullError(f"{root}: {text}: free up space, or delete keys and compact first")
