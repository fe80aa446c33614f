"""Replaces a file that other programs read, or that several processes write.

Callers: client/mirror_cache, follow/rendering.

Invariants:
  1. A reader sees the old contents or the new ones, also after a power cut.
  2. The staged file has a hidden name of its own, and not the target's extension. So writers don't
     disturb each other, and a pattern such as *.conf never matches it.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from tempfile import mkstemp


@contextmanager
def staged_file(path: str, data: bytes, mode: int | None = None) -> Iterator[str]:
    """Writes `data` beside `path`, and yields that file's name. It replaces `path` at the end of
    the block, or is removed after an error. If `path` is a link, its target is replaced.

    The file keeps its owner. Without `mode` it also keeps its mode and ACL, or gets 0600 if it is
    new. Errors: OSError. Durability: after the block.
    """
    path = os.path.realpath(path)
    folder, name = os.path.split(path)
    if os.path.exists(path) and not os.path.isfile(path):
        raise OSError(errno.EINVAL, "it is not a regular file")
    descriptor, staged = mkstemp(".tmp", f".{name}.", folder)
    try:
        with open(descriptor, "wb") as file:
            with suppress(FileNotFoundError):
                _copy_access(path, staged, mode is None)
            if mode is not None:
                os.chmod(staged, mode)
            file.write(data)
            file.flush()
            os.utime(staged)
            os.fsync(descriptor)
        yield staged
        os.replace(staged, path)
    except BaseException:
        with suppress(OSError):
            os.remove(staged)
        raise
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _copy_access(path: str, staged: str, permissions: bool) -> None:
    old, new = os.stat(path), os.stat(staged)
    if (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
        try:
            os.chown(staged, old.st_uid, old.st_gid)
        except PermissionError:
            raise OSError(errno.EPERM, f"this user cannot give the new file the old one's owner, "
                                       f"{old.st_uid}:{old.st_gid}") from None
    if permissions:
        shutil.copystat(path, staged)
