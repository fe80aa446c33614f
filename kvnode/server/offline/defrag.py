"""Defragments the database of a stopped node.

The copy becomes the next generation, as in a running node (storage/generation).

Invariants:
  1. An interruption leaves either generation current. The next run or start removes the other.
  2. The copy has the same applied index, so the WAL continues it as it did the original.
  3. The two bindings of LMDB (server/copier) never have a database open at the same time.
"""

import os
from contextlib import ExitStack, closing
from pathlib import Path

from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.errors import CallerError
from kvnode.base.files.atomic_file import fsync_dir
from kvnode.server import copier
from kvnode.server.offline.stopped_member import stopped_member
from kvnode.server.process import NodeLayout
from kvnode.storage import layout
from kvnode.storage.disk.disk_space import require_space
from kvnode.storage.disk.files import DiskFullError
from kvnode.storage.disk.reserve_file import ReserveFile
from kvnode.storage.flush_position import seal
from kvnode.storage.quarantine import read_quarantine
from kvnode.storage.store import MAP_ONLY_THE_FILE, lock_writer, open_for_write
from kvnode.storage.wal import spares


def defragment(data_dir: str) -> tuple[int, int]:
    """Returns the size of the database's file before and after, in bytes.

    Blocking. Durability: on return. Errors: CallerError, DiskError, OSError.
    """
    paths = NodeLayout(data_dir)
    root = Path(paths.state)
    if layout.current_generation(root) is None:
        raise CallerError(f"{root} has no database: is {data_dir} a kvnode data directory?")
    copier.check_formats()
    with stopped_member(paths), ExitStack() as stack:
        if read_quarantine(root) is not None:
            raise CallerError(f"{data_dir} is in quarantine: start it, so that it is repaired")
        with closing(open_for_write(root)) as database, database.store.base.begin_read() as txn:
            old = database.folder
            used = txn.used_bytes()
        stack.enter_context(lock_writer(root))
        _make_room(paths, used)
        before = (old / layout.DATA).stat().st_size
        new = _copy(root, old)
        layout.remove_folder(old)
        return before, (new / layout.DATA).stat().st_size


def _make_room(paths: NodeLayout, size: int) -> None:
    """Gives up the reserve file and unused segments if the copy needs it. Errors: DiskFullError."""
    root = Path(paths.state)
    purpose = "a defragmented copy of the database"
    try:
        require_space(root, size, purpose)
    except DiskFullError:
        for path in Path(paths.wal).glob(f"{spares.PREFIX}*"):
            path.unlink()
        os.sync()  # ext4 reuses freed blocks only after a commit of its journal
        ReserveFile(paths.member).make_room_for_copy(size)
        require_space(root, size, purpose)


def _copy(root: Path, old: Path) -> Path:
    number = layout.next_generation(root)
    new = layout.folder_of(root, number)
    new.mkdir(mode=0o700)
    try:
        copier.copy_stopped(old, new / layout.DATA)
        with closing(LmdbStore(new, MAP_ONLY_THE_FILE, create=False)) as store:
            seal(store, new)
    except BaseException:
        layout.remove_folder(new)
        raise
    fsync_dir(root)
    layout.set_current(root, number)
    return new
