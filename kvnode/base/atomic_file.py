"""Writes a file that gets its final name only once it is complete and durable.

Invariant: a reader sees the old contents or the new ones, also after a power cut.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

PART = ".part"
_NAME_CHARACTERS = 50   # of up to 4 bytes each, so that a unique name fits into 255 bytes


@contextmanager
def atomic_file(
    path: str | Path, *, shared: bool = False, sync_folder: bool = True, suffix: str = ""
) -> Iterator[BinaryIO]:
    """Opens a temporary file with mode 0600, which replaces `path` at the end of the block.

    The temporary file is removed after an error. Its name is `path` + PART, so the next write
    removes what a crash has left. To close it early, use `sync_and_close`.

    shared: other programs read or write this folder. The temporary name is then hidden and unique,
        so writers don't disturb each other. A link or a device at `path` is refused.
    sync_folder: if False, the caller must call `fsync_dir` to make the new name durable.
    suffix: ends the temporary name in a shared folder, such as ".yml".

    Errors: OSError. Durability: after the block.
    """
    path = Path(path)
    if shared:
        if path.is_symlink() or (path.exists() and not path.is_file()):
            raise OSError(errno.EINVAL, "it is not a regular file")
        start = path.name[: max(_NAME_CHARACTERS - len(suffix), 0)]
        temporary = path.with_name(f".{start}.{os.urandom(8).hex()}{PART}{suffix}")
    else:
        if path.is_dir():
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))
        temporary = path.with_name(path.name + PART)
        temporary.unlink(missing_ok=True)   # it may have another mode or owner
    try:
        with open(temporary, "xb", opener=private) as file:
            yield file
            if not file.closed:
                sync_and_close(file)
        os.replace(temporary, path)
    except BaseException as error:
        with suppress(OSError):
            temporary.unlink()
        if isinstance(error, OSError) and error.filename == str(temporary):
            error.filename = str(path)
        raise
    if sync_folder:
        fsync_dir(path.parent)


def sync_and_close(file: BinaryIO) -> None:
    """Makes a file's contents durable, and closes it. Errors: OSError."""
    file.flush()
    os.fsync(file.fileno())
    file.close()


def private(path: str | Path, flags: int) -> int:
    """An opener for `open`: follows no symbolic link and creates files with mode 0600."""
    return os.open(path, flags | os.O_NOFOLLOW, 0o600)


def fsync_dir(path: str | Path) -> None:
    """Makes the names in a folder durable."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
