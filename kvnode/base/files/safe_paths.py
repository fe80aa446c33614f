"""Safely resolves the path of a file that a tool will write or remove, on a multi-user machine.

Another user may plant a symbolic link anywhere in a path. So no tool hands a path to the kernel
for writing, or resolves one with `realpath`. It uses this module, or `atomic_file(shared=True)`.
Reading needs none of this.

Invariants:
  1. A link is followed only if root or this user owns it.
  2. Each folder is opened from the one before, and the last one stays open. So a link that appears
     after the check has no effect.
"""

import errno
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

_LINKS_MAX = 40  # as in Linux
_SEARCH = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY  # needs no right to list the folder

NO_FOLDER_FSYNC = errno.EINVAL, errno.ENOTSUP
"""The answers of a mount that has no fsync for folders, such as some of SMB and FUSE."""

_PathName = str | os.PathLike[str]


class Location(NamedTuple):
    """A name in an open folder. The file need not exist."""

    folder: int
    """A descriptor for `dir_fd`."""
    name: str
    path: Path
    """The path without links, for messages and for other programs."""

    def beside(self, name: str) -> Location:
        return Location(self.folder, name, self.path.with_name(name))

    def status(self) -> os.stat_result | None:
        """Returns the result of lstat, or None if there is no file. Errors: OSError."""
        with suppress(FileNotFoundError):
            return os.lstat(self.name, dir_fd=self.folder)
        return None

    def is_special(self) -> bool:
        """Whether something other than a regular file is there. Errors: OSError."""
        status = self.status()
        return status is not None and not stat.S_ISREG(status.st_mode)

    def open(self, flags: int, mode: int = 0o600) -> int:
        """Like `os.open`. Errors: OSError, also if a link has appeared."""
        follow = 0 if _is_proc(self.folder) else os.O_NOFOLLOW
        return os.open(self.name, flags | follow, mode, dir_fd=self.folder)

    def open_special(self) -> int:
        """Opens a device or a pipe for writing. Errors: OSError, also for another user's pipe."""

        def check(status: os.stat_result) -> None:
            is_device = stat.S_ISCHR(status.st_mode) or stat.S_ISBLK(status.st_mode)
            if not (is_device or _is_trusted(status) or _is_proc(self.folder)):
                raise PermissionError(
                    errno.EACCES,
                    f"it belongs to another user (id {status.st_uid}), and is not a regular file",
                    self.name,
                )

        check(os.lstat(self.name, dir_fd=self.folder))  # opening a pipe waits for its reader
        with closing_fd(self.open(os.O_WRONLY | os.O_TRUNC)) as fd:
            check(os.fstat(fd))
            return os.dup(fd)

    def sync_folder(self) -> None:
        """Makes the names in the folder durable, if its mount can do that. Errors: OSError."""
        with closing_fd(os.open(".", os.O_RDONLY, dir_fd=self.folder)) as fd:
            try:
                os.fsync(fd)
            except OSError as error:
                if error.errno not in NO_FOLDER_FSYNC:
                    raise


@contextmanager
def closing_fd(fd: int) -> Iterator[int]:
    try:
        yield fd
    finally:
        os.close(fd)


@contextmanager
def locate(
    path: _PathName, *, follow_last: bool = True, make_folders: bool = False
) -> Iterator[Location]:
    """Yields the location that `path` leads to. It is valid until the end of the block.

    follow_last: if False, a link at the end of the path is itself the result.
    make_folders: creates the missing folders on the way, durably and with mode 0700.
    Errors: PermissionError for another user's link; OSError. Errors name `path`, also those that
        the block raises about the result.
    """
    with ExitStack() as opened:
        try:
            location = _walk(Path(path), opened, follow_last, make_folders)
        except OSError as error:
            error.filename = os.fspath(path)
            raise
        try:
            yield location
        except OSError as error:
            if error.filename == location.name:
                error.filename = os.fspath(path)
            raise


def _walk(path: Path, opened: ExitStack, follow_last: bool, make_folders: bool) -> Location:
    folder = opened.enter_context(closing_fd(os.open(path.anchor or ".", _SEARCH)))
    folder_path = Path(path.anchor or os.getcwd())
    names = list(path.parts)
    links = 0
    while True:
        name = names.pop(0) if names else "."
        here = Location(folder, name, folder_path.parent if name == ".." else folder_path / name)
        if not names and not follow_last:
            return here
        status = here.status()
        if status and stat.S_ISLNK(status.st_mode) and not _is_proc(folder):
            links += 1
            if links > _LINKS_MAX:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            names[:0] = Path(_read_trusted_link(here)).parts
        elif not names:
            return here
        else:
            if make_folders and not status:
                with suppress(FileExistsError):
                    os.mkdir(name, 0o700, dir_fd=folder)
                here.sync_folder()
            folder = opened.enter_context(closing_fd(here.open(_SEARCH)))
            folder_path = here.path


def _read_trusted_link(link: Location) -> str:
    if sys.platform == "linux":
        with closing_fd(link.open(os.O_PATH)) as fd:  # the owner and the target of the same link
            _require_trusted(os.fstat(fd), link)
            return os.readlink("", dir_fd=fd)
    before = os.lstat(link.name, dir_fd=link.folder)
    _require_trusted(before, link)
    target = os.readlink(link.name, dir_fd=link.folder)
    after = os.lstat(link.name, dir_fd=link.folder)
    if (before.st_ino, before.st_ctime_ns) != (after.st_ino, after.st_ctime_ns):
        raise OSError(errno.EAGAIN, f"the symbolic link {link.path} has just changed")
    return target


def _is_trusted(status: os.stat_result) -> bool:
    return status.st_uid in (0, os.geteuid())


def _require_trusted(status: os.stat_result, link: Location) -> None:
    if not _is_trusted(status):
        raise PermissionError(
            errno.EACCES,
            f"the symbolic link {link.path} belongs to another user (id "
            f"{status.st_uid}), so it is not followed; remove it, or give the path of its target",
        )


def _is_proc(folder: int) -> bool:
    """Only the kernel makes the links in /proc, and only it can follow one to a pipe."""
    with suppress(OSError):
        return os.fstat(folder).st_dev == os.lstat("/proc/self").st_dev
    return False


def real_path(path: _PathName) -> Path:
    """Returns the path without links. Errors: those of `locate`."""
    with locate(path) as location:
        return location.path


def open_file(path: _PathName, flags: int, mode: int = 0o666) -> int:
    """Like `os.open`, and an opener for `open`. Errors: those of `locate`."""
    with locate(path, follow_last=not flags & os.O_EXCL) as location:
        return location.open(flags, mode)


def touch_file(path: _PathName) -> None:
    """Creates an empty file, unless the name exists. Errors: those of `locate`."""
    with suppress(FileExistsError):
        os.close(open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL))


def remove_file(path: _PathName) -> None:
    """Removes a file or a link, if it exists. Errors: those of `locate`."""
    with suppress(FileNotFoundError), locate(path, follow_last=False) as location:
        os.unlink(location.name, dir_fd=location.folder)


@contextmanager
def work_folder(parent: int, name: str) -> Iterator[int]:
    """Creates a folder that no other user can enter, and removes it at the end of the block.

    Yields its descriptor. Paths that start there need no check. Errors: OSError.
    """
    from shutil import rmtree

    os.mkdir(name, 0o700, dir_fd=parent)
    with closing_fd(os.open(name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)) as fd:
        # Someone may have exchanged the folder. A new file shows which owner ours would have,
        # also on a file system that maps users, such as NFS.
        with closing_fd(os.open("probe", os.O_CREAT | os.O_EXCL, 0o600, dir_fd=fd)) as probe:
            is_ours = os.fstat(probe).st_uid == os.fstat(fd).st_uid
        os.unlink("probe", dir_fd=fd)
        if not is_ours or os.listdir(fd):
            raise PermissionError(errno.EACCES, "another user has replaced this folder", name)
        try:
            yield fd
        finally:
            rmtree(name, ignore_errors=True, dir_fd=parent)
