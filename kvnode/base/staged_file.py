"""Replaces a file that other programs read, or that several processes write.

Callers: client/mirror_cache, sidecar/rendering.

Invariants:
  1. A reader sees the old contents or the new ones, also after a power cut.
  2. The staged file has a hidden name of its own, and not the target's extension. So writers don't
     disturb each other, and a pattern such as *.conf never matches it.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import mkstemp


@contextmanager
def staged_file(path: str | Path, data: bytes) -> Iterator[str]:
    """Writes `data` beside `path`, with mode 0600, and yields that file's name. It replaces `path`
    at the end of the block, or is removed after an error.

    Errors: OSError, also if `path` is a link or a device. Durability: after the block.
    """
    path = Path(path).absolute()
    if path.is_symlink() or (path.exists() and not path.is_file()):
        raise OSError(errno.EINVAL, "it is not a regular file")
    descriptor, staged = mkstemp(".tmp", f".{path.name}.", path.parent)
    try:
        with open(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(descriptor)
        yield staged
        os.replace(staged, path)
    except BaseException:
        with suppress(OSError):
            os.remove(staged)
        raise
    descriptor = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
