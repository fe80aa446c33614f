"""Free disk space, and the reserve that a node keeps.

Role: a node refuses writes before the disk is full, so that neither the database nor the log runs
out of space in the middle of a commit.
Callers: consensus (refuses proposals), the applier (waits before opening the database, and sizes
the memtables), gateways (status), and everything that copies a database.
"""

from __future__ import annotations

import os
from enum import IntEnum
from pathlib import Path

from kvnode.base.limits import MIB
from kvnode.storage.files import DiskFullError

RESERVE_BYTES = 64 * MIB
_RESERVE_PART = 8
BLOCKED_TEXT = "the disk has no space for recent changes: writes are refused until you free some"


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
        self.reserve = min(RESERVE_BYTES, info.f_blocks * info.f_frsize // _RESERVE_PART)
        """Bytes kept free for entries already in the log, deletes and compaction."""

    def free(self) -> int:
        """Returns the bytes that this user can still write."""
        info = os.statvfs(self.path)
        return info.f_bavail * info.f_frsize

    def low(self) -> bool:
        """Returns whether writes must be refused."""
        return self.free() < self.reserve

    def text(self) -> str:
        """Returns the message for a disk that is almost full."""
        return (
            f"the disk under {self.path} is almost full ({self.free() >> 20} MiB free, "
            f"{self.reserve >> 20} MiB reserved): writes are refused until you free up space"
        )


def require_space(root: Path, size: int, purpose: str) -> None:
    """Raises DiskFullError unless `size` bytes fit on the disk in addition to the reserve."""
    free = DiskSpace(str(root)).free()
    if free < size + RESERVE_BYTES:
        text = f"{purpose} needs {size} bytes plus a reserve, and {free} are free"
        raise DiskFullError(f"{root}: {text}: free up space, or compact first")
