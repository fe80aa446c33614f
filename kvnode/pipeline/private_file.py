"""Writes a file that may hold secrets: an export, a saved plan, or the skipped records."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO

from kvnode.base.files.atomic_file import atomic_file
from kvnode.base.files.folders import require_local
from kvnode.base.files.safe_paths import locate


@contextmanager
def private_file(path: str | os.PathLike[str]) -> Iterator[BinaryIO]:
    """Opens a file that replaces `path` when it is complete, with mode 0600.

    Errors: ArgumentError if it looks like a URL; OSError.
    """
    require_local(os.fspath(path), "write a local file, and upload that")
    with locate(path) as location:
        if location.is_special():  # a device or a pipe must not be replaced
            with open(location.open_special(), "wb") as device:
                yield device
        else:
            with atomic_file(location, shared=True) as file:
                yield file
