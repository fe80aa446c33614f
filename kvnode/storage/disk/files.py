"""Durable file operations and file locks for the state folder.

A *checked file* ends with one more line, which has the checksum of its content:

    1
    crc32c 90f599e3
"""

import contextlib
import errno
import fcntl
import logging
import os
import time
from io import FileIO
from pathlib import Path

from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.errors import REPLACE_MEMBER, CallerError, CorruptionError, DiskError
from kvnode.base.files.atomic_file import atomic_file, fsync_dir, private
from kvnode.base.limits import MIB

log = logging.getLogger("storage")

TRUNCATE_STEP_BYTES = 16 * MIB
TRUNCATE_PAUSE_SECONDS = 0.01


class DiskFullError(DiskError):
    """The disk is too full for an operation. Nothing was changed."""


class InUseError(CallerError):
    """Another process is using the folder. The message names the lock that it holds."""


def write_at(fd: int, offset: int, data: memoryview) -> None:
    """Writes all of `data`, continuing after short writes."""
    written = 0
    while written < len(data):
        written += os.pwrite(fd, data[written:], offset + written)


def write_durably(path: Path, data: bytes) -> None:
    """Writes an `atomic_file`, and tells a full disk from a broken one.

    Errors: DiskFullError, which may be retried; OSError, which must not be.
    """
    try:
        with atomic_file(path, sync_folder=False) as file:
            file.write(data)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFullError(f"{path}: {error.strerror}: free up space on this disk") from None
        raise
    fsync_dir(path.parent)  # the file has changed by now, so no error here is a DiskFullError


def remove_durably(path: Path) -> None:
    """Removes a file if it exists. Durability: on return."""
    with contextlib.suppress(FileNotFoundError):
        path.unlink()
        fsync_dir(path.parent)


def truncate_slowly(file: Path | int) -> None:
    """Empties a file, given by its path or descriptor, in small steps.

    Freeing gigabytes at once holds up the file system's journal, and with it the WAL's fsyncs.
    Blocking: at least 0.6 s per GiB. Errors: OSError.
    """
    for size in range(os.stat(file).st_size - TRUNCATE_STEP_BYTES, 0, -TRUNCATE_STEP_BYTES):
        os.truncate(file, size)
        time.sleep(TRUNCATE_PAUSE_SECONDS)
    os.truncate(file, 0)


def _with_checksum(content: bytes) -> bytes:
    return b"%s\ncrc32c %08x\n" % (content, crc32c(content))


def write_checked(path: Path, text: str) -> None:
    """Writes a small text file with a checksum. Durability and errors: as for `write_durably`."""
    write_durably(path, _with_checksum(text.encode()))


def read_checked(path: Path) -> str | None:
    """Returns the text of a checked file, or None if it is missing. Errors: CorruptionError."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    content = data[: -len(_with_checksum(b""))]
    if data != _with_checksum(content):
        raise CorruptionError(f"{path} is corrupt (wrong checksum): {REPLACE_MEMBER}")
    return content.decode()


def read_numbers(path: Path) -> list[int]:
    """Returns the numbers in a checked file, or [] if it is missing or corrupt. Logs corruption."""
    try:
        return list(map(int, (read_checked(path) or "").split()))
    except CorruptionError:
        log.warning(f"{path} is corrupt, and is ignored")
        return []


def lock_file(path: Path, exclusive: bool, wait_seconds: float = 0.0) -> FileIO:
    """Locks a file with flock. The lock lasts until the returned file is closed or dropped.

    Errors: InUseError after `wait_seconds`.
    """
    file = FileIO(path, "a+", opener=private)
    deadline = time.monotonic() + wait_seconds
    while True:
        try:
            fcntl.flock(file, (fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH) | fcntl.LOCK_NB)
            return file
        except OSError as error:
            if error.errno != errno.EWOULDBLOCK or time.monotonic() >= deadline:
                file.close()
                raise InUseError(
                    f"{path} is locked by another process: a node is running on this data "
                    "directory; stop it first"
                ) from None
        time.sleep(0.01)
