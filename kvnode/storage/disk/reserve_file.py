"""The file `member/reserve`, which holds disk space for the time when the disk has filled up.

Recovering from a full disk needs space too. So the file shrinks for a start, for a received
snapshot, and for the defragmentation of a stopped node. It grows back when there is space.

The node also leaves some of the disk free, its headroom (storage/disk/disk_space). Other programs
can take that space, but not the blocks of this file.

Invariants:
  1. No space is given up for flushes or the WAL. They would spend it on the writes that have
     filled the disk.
  2. A part always stays, and grows back first. So the next start finds space too.
"""

import logging
import os
from contextlib import suppress
from io import FileIO
from pathlib import Path

from kvnode.base.files.atomic_file import private
from kvnode.base.files.file_types import exists
from kvnode.base.limits import KIB
from kvnode.storage.disk.disk_space import DiskSpace

log = logging.getLogger("storage")

FILE_PART = 4  # the file's full size is a quarter of the headroom
BLOCK_BYTES = 4 * KIB
START_BYTES = 256 * KIB  # a start needs only a few blocks


class ReserveFile:
    """The reserve file in the folder `member`. Its content means nothing. All calls block."""

    def __init__(self, member: str | Path) -> None:
        self.path = Path(member, "reserve")
        self.space = DiskSpace(str(member))

    def size(self) -> int:
        return self.path.stat().st_size if exists(self.path) else 0

    def spare_bytes(self) -> int:
        """Returns how much the file can give up (invariant 2)."""
        size = self.size()
        return max(size // 2, size - START_BYTES)

    def give_up(self, free_bytes: int) -> None:
        """Shrinks the file until the disk has `free_bytes`, as far as it can. Errors: OSError."""
        freed = min(self.spare_bytes(), free_bytes - self.space.free())
        if freed <= 0:
            return
        with FileIO(self.path, "r+", opener=private) as file:
            file.truncate((self.size() - freed) // BLOCK_BYTES * BLOCK_BYTES)
            os.fsync(file)  # ext4 reuses freed blocks only after a commit of its journal
        log.warning(
            "the disk is full, so this member gives up a part of its reserve file",
            extra={"fields": {"freed-bytes": freed}},
        )

    def copy_bytes_max(self) -> int:
        """Returns the size of the largest copy of a database that fits with this file's help."""
        return self.space.copy_bytes_max(self.spare_bytes())

    def make_room_for_copy(self, size: int) -> None:
        """Gives up space if a copy of `size` bytes then fits. Errors: OSError."""
        if size <= self.copy_bytes_max():
            self.give_up(size + self.space.margin(size))

    def grow(self) -> None:
        """Takes the space back, as far as the disk allows."""
        with suppress(OSError):  # The next call tries again.
            size = self.size()
            free = self.space.free()
            headroom = self.space.headroom
            full_size = headroom // FILE_PART
            has_ample_space = free >= 2 * headroom + full_size
            wanted = full_size if has_ample_space else min(START_BYTES, size + free)
            if wanted > size:
                with FileIO(self.path, "a", opener=private) as file:
                    os.posix_fallocate(file.fileno(), 0, wanted)
