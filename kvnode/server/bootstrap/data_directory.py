"""Checks and locks a data directory before anything is written to it, and locates its WAL.

`DATA/member/wal` is the WAL's directory, or a link to the directory given by --wal-dir. So every
command finds the WAL from the data directory alone, even when the flag is omitted.

Invariants:
  1. Nothing is written into a directory that etcd uses, except by --auto-migrate.
  2. The link changes only to a directory that has this member's WAL.
  3. Two nodes never use one WAL, even if a data directory was copied with its link.
  4. A given folder may be a mount point, so it is never renamed or replaced.
  5. Nothing is written into a directory whose format is too new. The file `DATA/member/format`
     names the directory's format, and is written before any data of that format. A directory
     without the file has the first format.
  6. No file gets another owner.
"""

import contextlib
import fcntl
import logging
import os
import stat
import time
from collections.abc import Iterator
from glob import glob
from pathlib import Path

from kvnode.base.errors import REPLACE_MEMBER, ConfigError, DiskError
from kvnode.base.files.atomic_file import fsync_parents, rename_durably
from kvnode.base.files.folders import LOST_AND_FOUND
from kvnode.base.versions import FORMAT_FIRST, require_readable
from kvnode.config.node_config import AUTO_TLS_FOLDER
from kvnode.server.process import LOCK_FILE, RUN_FOLDER, NodeLayout
from kvnode.storage.disk.files import read_numbers, write_checked
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.layout import refuse_other_format
from kvnode.storage.wal import spares
from kvnode.storage.wal.log import Log
from kvnode.storage.wal.recover import log_owner

log = logging.getLogger("supervisor")

UNFINISHED = ".unfinished"
"""The folder in which server/offline/restore builds a member, inside the data directory."""

ETCD_ORIGINAL = "etcd-original-"
"""With a number, the folder in which server/offline/auto_migration keeps etcd's files."""

WAITING_FOLDER = "move/node"
"""If a data directory has this folder, its node waits for a migrator (live_migration/waiting_node).
"""

LOCK_PATIENCE_SECONDS = 0.5
"""Checking whether a node is running takes its lock briefly. That must not make a start fail."""

ROOT_UID = 0
_ETCD_SEGMENT = f"{'[0-9a-f]' * 16}-{'[0-9a-f]' * 16}.wal"
_ETCD_FILES = _ETCD_SEGMENT, f"member/wal/{_ETCD_SEGMENT}", "member/snap/db"


def _etcd_files(path: str) -> list[str]:
    return [name for pattern in _ETCD_FILES for name in glob(pattern, root_dir=path)]


def is_etcd_dir(path: str) -> bool:
    """Returns whether `path` contains etcd's data or etcd's WAL, and no member of kvnode."""
    return bool(_etcd_files(path)) and not os.path.exists(NodeLayout(path).identity)


def is_leftover(name: str) -> bool:
    """Returns whether a node may have put this name into its data directory, beside `member`."""
    return name in (LOCK_FILE, RUN_FOLDER, AUTO_TLS_FOLDER) or name.startswith(ETCD_ORIGINAL)


def refuse_etcd_dir(path: str, flag: str = "data-dir") -> None:
    """Raises ConfigError if `path` contains etcd's data or etcd's WAL."""
    if is_etcd_dir(path):
        source = path if flag == "data-dir" else "DIR"
        raise ConfigError(
            f"{path}: this is etcd's data directory; convert it with `kvnode migrate "
            f"--source-data-dir {source} --data-dir NEW`, or choose another --{flag}"
        )
    if names := _etcd_files(path):  # etcd creates its database before it fails on our WAL.
        raise ConfigError(
            f"{path} has kvnode's data, but also etcd's {', '.join(names)}: if etcd was started "
            "here by mistake, move that out of the directory"
        )


def lock(fd: int, if_busy: str, seconds: float = 0) -> int:
    """Locks `fd` and returns it. If that takes over `seconds`, closes it and raises ConfigError."""
    deadline = time.monotonic() + seconds
    while True:
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return fd
        if time.monotonic() >= deadline:
            os.close(fd)
            raise ConfigError(if_busy)
        time.sleep(0.01)


def prepare_folder(path: str, flag: str) -> None:
    """Creates the folder that `flag` names, or closes an existing one to other users.

    A folder of another user, such as the top of a volume, is used as it is.
    Errors: ConfigError, OSError.
    """
    if os.path.lexists(path) and not os.path.isdir(path):
        raise ConfigError(f"{path} is not a directory: choose another --{flag}")
    os.makedirs(path, mode=0o700, exist_ok=True)
    _check_owner(path)
    info = os.stat(path)
    if info.st_uid == os.getuid() and info.st_mode & 0o077:
        log.warning(f"--{flag} was open to others, now 0700", extra={"fields": {"path": path}})
        os.chmod(path, 0o700)


def _check_owner(path: str) -> None:
    _refuse_foreign_link(path)
    _check_access(path)


def _refuse_foreign_link(path: str) -> None:
    user = os.getuid()
    link = os.lstat(os.path.abspath(path))
    if stat.S_ISLNK(link.st_mode) and link.st_uid not in (user, ROOT_UID):
        raise ConfigError(
            f"the link {path} belongs to user id {link.st_uid}, and could lead anywhere: remove "
            f"it, or trust it with `chown -h {user}`"
        )


def _check_access(path: str) -> None:
    """Raises ConfigError if `path` belongs to another user, and this one can't change it.

    OpenShift changes a pod's user, and gives access through a group. Hardening guides give the
    directory to the user etcd, while the node still runs as root.
    """
    user = os.getuid()
    owner = os.stat(path).st_uid
    needed = os.R_OK | os.W_OK | (os.X_OK if os.path.isdir(path) else 0)
    if owner != user and not os.access(path, needed):
        remedy = "give it the capability DAC_OVERRIDE" if user == ROOT_UID else "run as its owner"
        raise ConfigError(
            f"{path} belongs to user id {owner}, this process runs as {user}: "
            f"{remedy}, or change the owner"
        )


def check_owners(layout: NodeLayout) -> None:
    """Refuses foreign links and inaccessible files, which would later look like corruption.

    Access is not checked if this user has started the member last. Another user's file then does
    not belong to the node. It may be a copy made with sudo. Errors: ConfigError, OSError.
    """
    is_own = all(
        os.path.exists(path) and os.stat(path).st_uid == os.getuid()
        for path in (layout.member, layout.identity)  # Each start replaces the identity.
    )
    for path in _used_paths(layout):
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            if path != layout.wal or not _is_owners_log(layout):
                _refuse_foreign_link(path)
            if not is_own:
                _check_access(path)


def _used_paths(layout: NodeLayout) -> Iterator[str]:
    """Yields what a node may open, and each folder before its contents. Some may be missing."""
    yield from (layout.data, layout.lock, os.path.join(layout.data, UNFINISHED))
    for top in (layout.member, os.path.join(layout.data, AUTO_TLS_FOLDER)):
        yield top
        for folder, folders, files in os.walk(top):
            folders[:] = set(folders) - {LOST_AND_FOUND}
            yield from (os.path.join(folder, name) for name in (*folders, *files))
    if os.path.islink(layout.wal):  # That folder may hold other files too.
        for pattern in ("*.wal", f"{spares.PREFIX}*"):
            yield from map(str, Path(layout.wal).glob(pattern))


def _is_owners_log(layout: NodeLayout) -> bool:
    """Returns whether `member/wal` leads to a WAL, and has the same owner as its folder.

    `chown -R` gives away the node's own link too. Opening the WAL checks whose it is.
    """
    has_same_owner = os.lstat(layout.wal).st_uid == os.stat(layout.member).st_uid
    return has_same_owner and bool(glob("*.wal", root_dir=layout.wal))


def private_folder(path: str) -> None:
    """Creates a folder in the data directory, with mode 0700 unless another user owns it."""
    os.makedirs(path, mode=0o700, exist_ok=True)
    info = os.lstat(path)
    if not stat.S_ISDIR(info.st_mode):
        raise DiskError(f"{path} is not a directory: remove it, or choose another --data-dir")
    _check_owner(path)
    if info.st_uid == os.getuid():
        os.chmod(path, 0o700)


def open_data_dir(path: str) -> int:
    """Creates and locks the data directory. Returns the descriptor that holds the lock."""
    layout = NodeLayout(path)
    if os.path.exists(os.path.join(path, UNFINISHED)) and not os.path.exists(layout.member):
        raise ConfigError(
            f"a restore or migration into {path} has not finished: run it again, or start with "
            "--auto-migrate if that began it"
        )
    try:
        check_owners(layout)
        # These come before any file changes, so that the other build can still start.
        refuse_newer_format(layout)
        refuse_other_format(layout.state)
        prepare_folder(path, "data-dir")
        fd = os.open(layout.lock, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        raise ConfigError(f"can't use {path} as --data-dir: {error.strerror}") from None
    _lock_as_node(fd, path)
    with contextlib.suppress(OSError):  # The disk may be full, and only a message needs this.
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
    return fd


def _lock_as_node(fd: int, path: str) -> int:
    pid = os.pread(fd, 32, 0).decode(errors="replace").strip() or "unknown"
    if_busy = f"{path} is in use by another node (pid {pid}): stop it, or choose another --data-dir"
    return lock(fd, if_busy, LOCK_PATIENCE_SECONDS)


@contextlib.contextmanager
def locked_folder(folder: int, path: str) -> Iterator[int]:
    """Keeps nodes and restores out of the open folder at `path`, yields it, and then closes it.

    It creates no file. A node that starts later stays out because of UNFINISHED.
    Errors: ConfigError if the folder is in use, OSError.
    """
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, lock(folder, f"{path} is in use by another process"))
        try:
            fd = os.open(LOCK_FILE, os.O_RDWR | os.O_NOFOLLOW, dir_fd=folder)
        except FileNotFoundError:
            pass
        except OSError as error:
            raise ConfigError(f"can't lock {path}/{LOCK_FILE}: {error.strerror}") from None
        else:
            stack.callback(os.close, _lock_as_node(fd, path))
        yield folder


# --- the format -----------------------------------------------------------------------------------


def recorded_format(layout: NodeLayout) -> int:
    """Returns the newest format of which the directory may hold data."""
    with contextlib.suppress(NotADirectoryError):
        return max(read_numbers(Path(layout.member, "format")), default=FORMAT_FIRST)
    return FORMAT_FIRST


def record_format(layout: NodeLayout, format: int) -> None:
    """Sets what `recorded_format` returns. Durability: on return. Errors: DiskError, OSError."""
    if format != recorded_format(layout):
        write_checked(Path(layout.member, "format"), str(format))


def refuse_newer_format(layout: NodeLayout) -> None:
    """Raises NewerFormatError if this kvnode is too old for the directory."""
    require_readable(layout.data, recorded_format(layout))


# --- the WAL's folder -----------------------------------------------------------------------------


def log_folder(layout: NodeLayout) -> str:
    """Returns the real path of the WAL's directory. Errors: DiskError if the link is broken."""
    folder = os.path.realpath(layout.wal)
    if os.path.islink(layout.wal) and not os.path.isdir(folder):
        raise DiskError(
            f"the WAL of {layout.data} is in {folder}, which is missing: mount its disk, or put "
            f"the WAL directory where the link {layout.wal} is. If it is lost, {REPLACE_MEMBER}"
        )
    return folder


def create_wal_directory(layout: NodeLayout, wal_dir: str, owner: tuple[int, int] | None) -> None:
    """Creates the WAL's directory inside the data directory, or at `wal_dir` with a link to it.

    `owner` is the data directory's (cluster, member). It is None for a new data directory, which
    must not find an existing WAL. Errors: ConfigError or DiskError if it is the wrong WAL.
    """
    if os.path.exists(wal_dir) and os.path.abspath(wal_dir) != layout.wal:
        _check_owner(wal_dir)
    disk = RealDisk()
    current = os.path.realpath(layout.wal)
    wanted = os.path.realpath(wal_dir) if wal_dir else current
    if wanted == current:
        log_folder(layout)  # Raises if the link is broken.
    elif Log.exists(disk, current):
        raise ConfigError(
            f"the WAL of {layout.data} is in {current}, not in {wanted}: start with "
            f"--wal-dir={current}, or move its files to {wanted} first"
        )
    if owner is None and Log.exists(disk, wanted):
        raise DiskError(
            f"{layout.identity} is missing but {wanted} has a WAL: check --data-dir and "
            f"--wal-dir, or {REPLACE_MEMBER}"
        )
    if wanted == current:
        prepare_folder(current, "wal-dir")
        return
    if owner is not None and (not Log.exists(disk, wanted) or log_owner(disk, wanted) != owner):
        raise ConfigError(
            f"{wanted} does not have the WAL of {layout.data}: specify the WAL's directory with "
            "--wal-dir"
        )
    prepare_folder(wanted, "wal-dir")
    fsync_parents(wanted)
    link_log(layout.wal, wanted)


def link_log(path: str, target: str) -> None:
    """Makes `path` a link to `target`. It may be missing, another link, or an empty directory."""
    if os.path.isdir(path) and not os.path.islink(path):
        os.rmdir(path)
    temporary = path + ".tmp"
    with contextlib.suppress(FileNotFoundError):
        os.unlink(temporary)
    os.symlink(target, temporary)
    rename_durably(temporary, path)


def lock_log(layout: NodeLayout) -> int:
    """Locks the WAL's directory. Returns the descriptor that holds the lock."""
    folder = log_folder(layout)
    if_busy = (
        f"{folder} is in use by another node: is {layout.data} a copy of its data "
        "directory? Give each node its own WAL"
    )
    return lock(os.open(folder, os.O_DIRECTORY), if_busy)
