"""Detects whether a file has changed since it was last read."""

import os


def file_state(path: str) -> tuple[int, ...]:
    """Returns a value that changes when the file is written or replaced, or () if it is missing."""
    try:
        stat = os.stat(path)
    except OSError:
        return ()
    return stat.st_ino, stat.st_size, stat.st_mtime_ns
