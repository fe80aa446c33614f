"""What kvnode may assume about folders that others provide: mount points and temporary folders."""

import os
import re
from pathlib import Path
from typing import BinaryIO, cast

from kvnode.base.errors import ArgumentError
from kvnode.base.system.system_calls import memfd_create
from kvnode.base.text.log_text import hide_passwords

LOST_AND_FOUND = "lost+found"
"""A new ext4 volume has this folder. Usually only root can read it."""

_TIME_OF_DAY = r"\d\d(:\d\d(?!\d))++"
_REMOTE = r"""(?ix)
      [^/]*:                        # s3:bucket, host:folder
    | .*://
    | (s3|gs|az|https?)?// | \\\\   # s3//bucket, //server/share
    | [^/]*\.(amazonaws\.com|googleapis\.com|windows\.net|cloudflarestorage\.com)(/|$)
"""


class UnexpandedPathError(ArgumentError, ValueError):
    """A path begins with `$` or `~`. It is a ValueError too, as the parsers of flags expect."""


def parse_output_path(path: str) -> str:
    """Returns a path at which files will be created, unchanged. Errors: UnexpandedPathError.

    A shell leaves the `~` in --certs-dir=~/certs, and Kubernetes leaves $(BUCKET) if that variable
    is undefined. The files would then land in a folder of that name in the working directory.
    """
    if path.startswith(("$", "~")):
        shown = hide_passwords(path)
        raise UnexpandedPathError(
            f"the {path[0]} in {shown} was not expanded: give a full path. For that very name, "
            f"write ./{shown}"
        )
    return path


def require_local(path: str, alternative: str) -> None:
    """Refuses a path that looks remote, because a copy that is meant to be there would stay here.

    It also refuses "-", and what `parse_output_path` refuses.
    `alternative` is the advice for a user who meant another machine. Errors: ArgumentError.
    """
    parse_output_path(path)
    if path == "-":
        raise ArgumentError(
            "- does not stand for standard output here: give a path. For that very name, write ./-"
        )
    if re.match(_REMOTE, re.sub(_TIME_OF_DAY, "", path)):
        raise ArgumentError(
            f"{hide_passwords(path)} looks remote: {alternative}. For a local path, begin with ./ "
            "or a single /"
        )


def names_in(folder: str | os.PathLike[str]) -> set[str]:
    """Returns the names in a folder, which are none for a new volume. Errors: OSError."""
    return set(os.listdir(folder)) - {LOST_AND_FOUND}


def is_missing_or_empty(folder: str) -> bool:
    """Returns whether a folder is known to hold nothing. One that can't be read may hold data."""
    try:
        return not names_in(folder)
    except OSError as error:
        return isinstance(error, FileNotFoundError)


def temporary_folder(*candidates: str) -> str | None:
    """Returns TMPDIR, or else the first candidate in which this user can create files.

    Returns None if there is none, as in a container with a read-only root.
    """
    for folder in (os.environ.get("TMPDIR", ""), *candidates):
        if os.path.isdir(folder) and os.access(folder, os.W_OK | os.X_OK):
            return os.path.abspath(folder)
    return None


def scratch(destination: str = "") -> BinaryIO:
    """Returns an anonymous temporary file for data that is on its way to a path or a URL.

    It is in TMPDIR, /var/tmp, the destination or /tmp. If none is writable, it is in memory.
    """
    import tempfile  # slow to import, and most commands don't need it

    local = destination and "://" not in destination
    near = [Path(destination), *Path(destination).parents] if local else []
    existing = [str(path) for path in near if os.path.isdir(path)]
    if folder := temporary_folder("/var/tmp", *existing[:1], "/tmp"):
        return cast(BinaryIO, tempfile.TemporaryFile(dir=folder))
    return open(memfd_create("kvnode-backup"), "w+b")
