"""What kvnode may assume about folders that others provide: mount points and temporary folders."""

from __future__ import annotations

import os

LOST_AND_FOUND = "lost+found"
"""A new ext4 volume has this folder. Usually only root can read it."""


def names_in(folder: str | os.PathLike[str]) -> set[str]:
    """Returns the names in a folder, which are none for a new volume. Errors: OSError."""
    return set(os.listdir(folder)) - {LOST_AND_FOUND}


def temporary_folder(*candidates: str) -> str | None:
    """Returns TMPDIR, or else the first candidate in which this user can create files.

    Returns None if there is none, as in a container with a read-only root.
    """
    for folder in (os.environ.get("TMPDIR", ""), *candidates):
        if os.path.isdir(folder) and os.access(folder, os.W_OK | os.X_OK):
            return os.path.abspath(folder)
    return None
