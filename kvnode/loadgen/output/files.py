"""Writes a saved run or a report. Neither has secrets, so they get the usual mode of a new file."""

import os

from kvnode.base.files.atomic_file import atomic_file
from kvnode.base.files.safe_paths import locate


def write_file(path: str | os.PathLike[str], data: bytes) -> None:
    """Replaces a file, or leaves it unchanged. Errors: OSError, which names the file."""
    umask = os.umask(0o077)  # it can only be read by setting it
    os.umask(umask)
    try:
        with locate(path) as location:
            mode = None if location.status() else 0o666 & ~umask
            with (
                open(location.open_special(), "wb")
                if location.is_special()  # a device or a pipe must not be replaced
                else atomic_file(location, shared=True, keep_access=True, mode=mode)
            ) as file:
                file.write(data)
    except OSError as error:
        error.filename = os.fspath(path)
        raise
