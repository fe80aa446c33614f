"""Lets a command change the files of a stopped member.

An operator runs these commands with sudo, also if the node runs as another user. That node could
not open the files that root adds.

Invariants:
  1. A file that root adds goes to the owner of `member`. No other file gets another owner.
  2. The folders are opened at the start, and no link is followed to find those files.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from kvnode.base.files.atomic_file import optional_folder_fsync
from kvnode.base.files.safe_paths import Location, closing_fd, open_file
from kvnode.server.bootstrap.data_directory import ROOT_UID, open_data_dir
from kvnode.server.process import NodeLayout


@contextmanager
def stopped_member(layout: NodeLayout) -> Iterator[None]:
    """Locks the data directory, and keeps it usable for its node. Errors: KvnodeError, OSError."""
    had_lock = os.path.lexists(layout.lock)
    with optional_folder_fsync(), closing_fd(open_data_dir(layout.data)), ExitStack() as stack:
        owner = os.stat(layout.member)
        if os.geteuid() == ROOT_UID and owner.st_uid != ROOT_UID:
            if not had_lock:
                give_file(owner, layout.lock)
            for path in filter(os.path.isdir, (layout.member, layout.wal)):
                stack.enter_context(_giving_new_files(owner, path))
        yield


def give_folder(owner: os.stat_result, path: str) -> None:
    """Gives a folder that root has filled to `owner`. Does nothing as another user."""
    if os.geteuid() == ROOT_UID and owner.st_uid != ROOT_UID:
        with closing_fd(open_file(path, os.O_DIRECTORY)) as top:
            for file in _files_of_root(top):
                give_file(owner, file.name, file.folder)
            give_file(owner, ".", top)


@contextmanager
def _giving_new_files(owner: os.stat_result, path: str) -> Iterator[None]:
    with closing_fd(os.open(path, os.O_DIRECTORY)) as top:
        before = {file.path for file in _files_of_root(top)}
        try:
            yield
        finally:
            for file in _files_of_root(top):
                if file.path not in before:
                    give_file(owner, file.name, file.folder)


def _files_of_root(top: int) -> Iterator[Location]:
    """Yields root's files and folders below an open folder. Each is valid until the next."""
    for path, folders, files, fd in os.fwalk(dir_fd=top):
        for name in (*folders, *files):
            file = Location(fd, name, Path(path, name))
            if (status := file.status()) and status.st_uid == ROOT_UID:
                yield file


def give_file(owner: os.stat_result, name: str, folder: int | None = None) -> None:
    """Changes the owner of one file or folder, if this process may."""
    with suppress(PermissionError):  # kubeadm's pod lacks the capability, but its node is root.
        os.chown(name, owner.st_uid, owner.st_gid, dir_fd=folder, follow_symlinks=False)
