"""Records whether a member's database is verified, and keeps the previous one until it is.

A snapshot carries its sender's corruption. So a database counts as verified only after this
member's own scrub pass. The empty file `verified` in the generation's folder records that
(storage/layout).

Invariants:
  1. A database without that file is unverified. That covers a new snapshot, an old database that
     never had the file, and a crash that loses it. It costs one more pass, so nothing is fsynced.
  2. A database that a snapshot replaces stays in the folder `previous`, as of its last flush.
     Further snapshots don't replace that one, because none of them has been verified. The
     applier deletes it early if its space is needed (server/applier/scrub_job).
"""

import logging
import os
import shutil
from contextlib import suppress
from pathlib import Path
from threading import Thread

from kvnode.base.files.atomic_file import fsync_dir, private
from kvnode.base.files.file_types import exists
from kvnode.storage import layout
from kvnode.storage.flush_position import FLUSHED

log = logging.getLogger("storage")

STAT_BLOCK_BYTES = 512


def is_verified(folder: Path) -> bool:
    """Returns whether the generation in `folder` is verified."""
    return exists(folder / layout.VERIFIED)


def set_verified(folder: Path, verified: bool) -> None:
    """Records the scrubber's result for the generation in `folder`. Durability: none."""
    with suppress(OSError):  # A full disk must not stop the applier (invariant 1).
        if verified:
            os.close(private(folder / layout.VERIFIED, os.O_WRONLY | os.O_CREAT))
        else:
            (folder / layout.VERIFIED).unlink()


def keep_previous(root: Path) -> None:
    """Makes the current database outlast its generation, by hard links. Durability: on return.

    A failure is only logged, because the database may be missing, and must be replaced anyway.
    """
    current = layout.folder_of(root, layout.current_generation(root) or layout.NO_GENERATION)
    previous = root / layout.PREVIOUS
    if exists(previous / layout.DATA):
        return
    try:
        previous.mkdir(mode=0o700, exist_ok=True)
        for name in layout.DATA, FLUSHED:
            os.link(current / name, previous / name)
        fsync_dir(previous)
        fsync_dir(root)
    except OSError as error:
        log.warning(f"can't keep the database until its replacement is verified: {error.strerror}")


def previous_bytes(root: Path) -> int:
    """Returns the disk space that deleting the previous database would free."""
    try:
        info = (root / layout.PREVIOUS / layout.DATA).stat()
    except OSError:
        return 0
    # Until its generation is removed, another link keeps the file's blocks.
    return info.st_blocks * STAT_BLOCK_BYTES if info.st_nlink == 1 else 0


def remove_previous(root: Path) -> bool:
    """Deletes the previous database. Returns whether there was one."""
    previous = root / layout.PREVIOUS
    is_removed = False
    with suppress(OSError):
        file = private(previous / layout.DATA, os.O_RDONLY)
        (previous / layout.DATA).unlink()
        is_removed = True
        # The last close frees gigabytes of blocks. Writes must not wait for that.
        Thread(target=os.close, args=(file,), name="remove", daemon=True).start()
    shutil.rmtree(previous, ignore_errors=True)
    return is_removed
