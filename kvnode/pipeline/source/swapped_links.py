"""Refuses a source that was replaced by another version while it was read.

git-sync publishes a version by swapping a symbolic link. Kubernetes does the same with the link
..data in a mounted ConfigMap or Secret. A reader gets old files before the swap, and new ones after
it. Resolving the links once would not be enough, because both programs then delete the old version.

So each link on the way to a file is recorded before it is first followed, and compared after the
last file is read. If none has changed, all files belong to one version. Files that are edited in
place are not noticed.
"""

import os
from contextlib import suppress
from pathlib import PurePath
from typing import NamedTuple

from kvnode.pipeline.errors import Problem, SourceError

_KUBERNETES_LINK = "..data"
_LINKS_PER_PATH_MAX = 40  # as in Linux, which then reports a loop
_SWAPPED = (
    "it was replaced while it was read, as by git-sync or Kubernetes, so its files may belong "
    "to different versions; try again"
)
_MISSING_LINK = (
    "a file in ..data has no link here, as during an update by Kubernetes; try again. "
    "If you have removed the link, restore it and ignore the file instead"
)


class _Link(NamedTuple):
    """The inode and the time reveal a link that was swapped, and then swapped back."""

    target: str
    inode: int
    modified_ns: int


class SourceLinks:
    """The links that lead to the files of a source, as they were first seen."""

    def __init__(self) -> None:
        self._links: dict[str, _Link] = {}  # by their real locations
        self._names: dict[str, str] = {}  # for each location, the user's path that led there
        self._working_folder = _logical_working_folder()

    def record(self, path: str) -> None:
        """Records the links in a path, and those in their targets. Call it before the first use."""
        parts = [*reversed(PurePath(self._working_folder, path).parts)]
        resolved = ""  # has no links, so .. simply removes its last part
        followed = 0
        while parts and followed < _LINKS_PER_PATH_MAX:
            location = os.path.normpath(os.path.join(resolved, parts.pop()))
            if link := self._links.get(location) or _maybe_link(location):
                self._links[location] = link
                self._names.setdefault(location, path)
                parts += reversed(PurePath(link.target).parts)
                followed += 1
            else:
                resolved = location

    def record_volume(self, folder: str) -> None:
        """Records the version of a folder that Kubernetes has mounted, before its names are read.

        Kubernetes swaps ..data first, and only then adds the links to the files that are new.
        Errors: SourceError if one of those is still missing.
        """
        data = os.path.join(folder, _KUBERNETES_LINK)
        if os.path.islink(data):
            self.record(data)
            with suppress(OSError):  # each file that can't be read is reported later
                if set(os.listdir(data)) - set(os.listdir(folder or os.curdir)):
                    raise _refusal(folder or os.curdir, _MISSING_LINK)

    def check_unchanged(self) -> None:
        """Raises SourceError if a link has changed. Any other problem may be a result of that."""
        for location, link in self._links.items():
            if _maybe_link(location) != link:
                name = self._names[location].removesuffix(_KUBERNETES_LINK)
                raise _refusal(name or os.curdir, _SWAPPED)


def _logical_working_folder() -> str:
    """Returns the path that a shell's `cd` took, with its links, or "" if that is unknown."""
    path = os.environ.get("PWD", "")
    with suppress(OSError):
        if os.path.samefile(path, os.curdir):  # other programs don't update PWD
            return path
    return ""


def _maybe_link(path: str) -> _Link | None:
    try:
        target = os.readlink(path)
        status = os.lstat(path)
    except OSError:
        return None
    return _Link(target, status.st_ino, status.st_mtime_ns)


def _refusal(path: str, reason: str) -> SourceError:
    return SourceError([Problem(path, line=0, reason=reason, unreadable=True)])
