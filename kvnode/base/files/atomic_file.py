"""Writes a file that gets its final name only once it is complete and durable.

Invariant: a reader sees the old contents or the new ones, also after a power cut.
"""

import errno
import fcntl
import os
import re
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import BinaryIO

from kvnode.base.files.safe_paths import NO_FOLDER_FSYNC, Location, closing_fd, locate

PART = ".part"
_NAME_CHARACTERS = 50  # of up to 4 bytes each, so that a unique name fits into 255 bytes
_needs_folder_fsync = ContextVar("needs_folder_fsync", default=True)


@contextmanager
def atomic_file(
    path: str | Path | Location,
    *,
    shared: bool = False,
    sync_folder: bool = True,
    keep_access: bool = False,
    mode: int | None = None,
    suffix: str = "",
) -> Iterator[BinaryIO]:
    """Opens a temporary file with mode 0600, which replaces `path` at the end of the block.

    The temporary file is removed after an error. Its name is `path` + PART, so the next write
    removes what a crash has left. To close it early, use `sync_and_close`.

    shared: other programs or users may write to this folder, so every tool sets it. The temporary
        name is then hidden and unique, so writers don't disturb each other. Links are followed as
        in base/files/safe_paths, and a device is refused.
    keep_access: the new file gets the owner, the mode and the ACL of the old one, if there is one.
    mode: overrides the new file's mode.
    suffix: ends the temporary name in a shared folder, such as ".yml".
    sync_folder: if False, the caller must call `fsync_dir` to make the new name durable.

    Errors: OSError. Durability: after the block.
    """
    with _location_of(path, shared) as target:
        if (status := target.status()) and stat.S_ISDIR(status.st_mode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(target.path))
        if shared:
            if target.is_special():
                raise OSError(errno.EINVAL, "it is not a regular file", str(target.path))
            name = f"{_hidden_start(target, suffix)}{os.urandom(8).hex()}{PART}{suffix}"
        else:
            name = target.name + PART
            target.beside(name).path.unlink(missing_ok=True)  # it may have another mode or owner
        temporary = target.beside(name)
        try:
            with open(temporary.path, "xb", opener=lambda _, flags: temporary.open(flags)) as file:
                mark_in_use(file.fileno())
                if keep_access and status:
                    _copy_access(target, file.fileno(), mode)
                elif mode is not None:
                    os.fchmod(file.fileno(), mode)
                yield file
                if not file.closed:
                    file.flush()
                    os.fsync(file.fileno())
                os.replace(name, target.name, src_dir_fd=target.folder, dst_dir_fd=target.folder)  # noqa: TID251
        except BaseException as error:
            with suppress(OSError):
                os.unlink(name, dir_fd=target.folder)
            if isinstance(error, OSError) and error.filename == name:
                error.filename = str(target.path)
            raise
        if sync_folder and shared:
            target.sync_folder()
        elif sync_folder:
            fsync_dir(target.path.parent)


def _hidden_start(target: Location, suffix: str) -> str:
    return f".{target.name[: max(_NAME_CHARACTERS - len(suffix), 0)]}."


def mark_in_use(fd: int) -> None:
    """Protects a temporary file from `remove_leftovers`, until `fd` is closed."""
    with suppress(OSError):  # not every file system has locks
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def remove_leftovers(path: str | Path, suffix: str = "") -> None:
    """Removes the temporary files that killed writers of a shared file have left, if it can.

    A live writer holds a lock on its file. If it has none yet, it fails, and `path` is unchanged.
    """
    with suppress(OSError), locate(path) as target:
        start = re.escape(_hidden_start(target, suffix))
        end = re.escape(PART + suffix)
        pattern = start + "[0-9a-f]{16}" + end
        for name in filter(re.compile(pattern).fullmatch, os.listdir(target.path.parent)):
            with suppress(OSError), closing_fd(target.beside(name).open(os.O_NONBLOCK)) as fd:
                fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
                os.unlink(name, dir_fd=target.folder)


@contextmanager
def _location_of(path: str | Path | Location, shared: bool) -> Iterator[Location]:
    if isinstance(path, Location):
        yield path
    elif shared:
        with locate(path) as location:
            yield location
    else:  # a node has checked its own folders
        with closing_fd(os.open(Path(path).parent, os.O_DIRECTORY)) as folder:
            yield Location(folder, Path(path).name, Path(path))


def _copy_access(source: Location, fd: int, mode: int | None) -> None:
    with closing_fd(source.open(os.O_RDONLY | os.O_NONBLOCK)) as old_fd:
        old = os.fstat(old_fd)
        new = os.fstat(fd)
        if (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
            try:
                os.fchown(fd, old.st_uid, old.st_gid)
            except PermissionError:
                raise PermissionError(
                    errno.EPERM,
                    f"only root can keep its owner, {old.st_uid}:{old.st_gid}; give "
                    "the file to the user who writes it",
                    str(source.path),
                ) from None
        if sys.platform == "linux":
            with _if_possible():
                for name in os.listxattr(old_fd):
                    with _if_possible():
                        os.setxattr(fd, name, os.getxattr(old_fd, name))
        os.fchmod(fd, stat.S_IMODE(old.st_mode) if mode is None else mode)


@contextmanager
def _if_possible() -> Iterator[None]:
    """Skips a call that the file system does not support, or that this user may not make."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.EPERM, errno.EACCES, errno.EINVAL, errno.EROFS):
            raise


def sync_and_close(file: BinaryIO) -> None:
    """Makes a file's contents durable, and closes it. Errors: OSError."""
    file.flush()
    os.fsync(file.fileno())
    file.close()


def private(path: str | Path, flags: int) -> int:
    """An opener for `open`: follows no symbolic link and creates files with mode 0600."""
    return os.open(path, flags | os.O_NOFOLLOW, 0o600)


def fsync_dir(path: str | Path) -> None:
    """Makes the names in a node's folder durable. Errors: OSError, also if its mount can't."""
    with closing_fd(os.open(path, os.O_RDONLY | os.O_DIRECTORY)) as fd:
        try:
            os.fsync(fd)
        except OSError as error:
            if error.errno not in NO_FOLDER_FSYNC:
                raise
            if _needs_folder_fsync.get():
                text = "this mount can't fsync a directory, which a node needs; use another one"
                raise OSError(error.errno, text, str(path)) from None


@contextmanager
def optional_folder_fsync() -> Iterator[None]:
    """Lets a tool run a node's storage code on a mount that has no fsync for folders.

    Such a mount may hold a copy of a data directory. It applies to this thread, during the block.
    """
    token = _needs_folder_fsync.set(False)
    try:
        yield
    finally:
        _needs_folder_fsync.reset(token)


def fsync_parents(path: str | Path) -> None:
    """Makes the name of `path` durable, and those of the folders above it, which may be new too.

    It skips a folder that allows no fsync, such as an unreadable or a read-only one.
    Errors: OSError if an fsync fails.
    """
    for parent in Path(path).resolve().parents:
        with _if_possible():
            fsync_dir(parent)


def rename_durably(source: str | Path, target: str | Path) -> None:
    """Renames a file, link or folder, and fsyncs the folders of both names.

    The contents of `source` must be durable already. Durability: on return. Errors: OSError.
    """
    os.rename(source, target)  # noqa: TID251
    fsync_dir(Path(target).parent)
    if Path(source).parent != Path(target).parent:
        fsync_dir(Path(source).parent)
