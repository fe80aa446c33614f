"""Tells whether a path exists, and fails if that can't be found out.

pathlib and os.path answer False for every error, such as a denied permission or a failing disk. A
caller would then treat intact data as lost, or a marker that protects data as absent.
"""

import os
import stat


def exists(path: str | os.PathLike[str]) -> bool:
    """Follows links, so a broken link does not exist. Errors: OSError."""
    return _maybe_mode(path) is not None


def is_folder(path: str | os.PathLike[str]) -> bool:
    """Returns whether a path leads to a directory. Errors: OSError."""
    return stat.S_ISDIR(_maybe_mode(path) or 0)


def _maybe_mode(path: str | os.PathLike[str]) -> int | None:
    try:
        return os.stat(path).st_mode
    except FileNotFoundError, NotADirectoryError:
        return None
