"""Opens and closes the current map.

Role: opens the current generation for the only writer or for readers, and rolls it back to its
checkpoint after an unclean stop. storage/layout describes the files.
Callers: the applier (open_for_write), gateways and tools (open_for_read), `kvnode verify`.

Invariants:
  1. The folder that CURRENT names always has a checkpoint.
  2. Mode "node_start" rolls back unless CLEAN is valid: it writes the saved page to both meta slots
     and removes the reader table, so LMDB opens exactly at the checkpoint. No process has the map
     open during a rollback.
  3. Mode "process_restart" (only the writer died) does not roll back. It takes a checkpoint before
     it returns, because the pins died with the process. If RUNNING is missing, the previous writer
     had not finished opening the map, and the start counts as a "node_start".
  4. CLEAN is removed durably before open_for_write returns, and so before the first write.
  5. When open_for_write returns, the checkpoint's transaction is pinned.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from io import FileIO
from pathlib import Path
from typing import Literal

from kvnode._core.storage.lmdbstore import LmdbStore
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.base.limits import MAP_BYTES_MAX, MAP_BYTES_MIN, MAP_QUOTA_FACTOR, QUOTA_BYTES_DEFAULT
from kvnode.storage import files, layout
from kvnode.storage.checkpoint import Checkpoint, Checkpointer, Policy, read_checkpoint, seal
from kvnode.storage.layout import CLEAN, CURRENT, DATA, RUNNING, current_generation, folder_of
from kvnode.storage.readertables import ReaderTables, map_link

LOCK_WAIT_SECONDS = 2.0
_RESTORE = f"restore a backup, or {layout.REJOIN}"


def map_bytes(quota_bytes: int) -> int:
    """Returns the address space to reserve: enough that the map rarely has to grow."""
    return min(max(MAP_BYTES_MIN, MAP_QUOTA_FACTOR * quota_bytes), MAP_BYTES_MAX)


class SharedMap(LmdbStore):
    """An LmdbStore that holds its folder's use.lock until it is closed."""

    use: FileIO

    def close(self) -> None:
        super().close()
        self.use.close()


def open_map(
    folder: Path, use: FileIO, quota_bytes: int, via: Path | None, **options: bool
) -> SharedMap:
    """Opens a folder's map and takes ownership of the lock `use`, even if opening fails.

    `via` is the link of a running node (storage/readertables). `options` are LmdbStore's.
    """
    try:
        store = SharedMap(folder, map_bytes(quota_bytes), create=False, via=via, **options)
    except BaseException:
        use.close()
        raise
    store.use = use
    return store


def lock_writer(root: Path) -> FileIO:
    """Makes this process the only writer until the returned file is closed. Errors: InUseError."""
    return files.lock_file(root / layout.WRITER_LOCK, True, LOCK_WAIT_SECONDS)


def checkpointed_index(root: str | Path) -> int:
    """Returns the index up to which the map is durable, or 0 if there is no map yet.

    Errors: CorruptionError, OSError.
    """
    saved = read_checkpoint(folder_of(Path(root), current_generation(root) or 0))
    return 0 if saved is None else saved.index


def roll_back_if_unclean(root: Path, generation: int, saved: Checkpoint) -> bool:
    """Resets the map to its checkpoint unless the node stopped cleanly. Returns whether it did.

    The caller holds use.lock exclusively. Durability: on return. The next start repeats an
    interrupted rollback.
    """
    if files.read_numbers(root / CLEAN) == [generation, saved.txn, saved.index]:
        return False
    path = folder_of(root, generation) / DATA
    with FileIO(path, "r+", opener=files.private) as file:
        size = os.fstat(file.fileno()).st_size
        if size < saved.map_bytes_min:
            text = f"the map is shorter than its checkpoint ({saved.map_bytes_min} bytes)"
            raise CorruptionError(f"{text}: {_RESTORE}", str(path), size)
        for slot in (0, 1):
            if file.write(saved.page_for_slot(slot)) != len(saved.page):
                raise DiskError(f"{path}: short write of meta page {slot}")
        os.fsync(file)
    files.remove_durably(path.parent / layout.LOCK)
    return True


def create_generation(
    root: Path, generation: int, quota_bytes: int, fill: Callable[[LmdbStore], None] | None = None
) -> None:
    """Creates a map, lets `fill` write to it, and takes its checkpoint. Durability: on return."""
    folder = folder_of(root, generation)
    folder.mkdir(mode=0o700)
    with closing(LmdbStore(folder, map_bytes(quota_bytes))) as store:
        if fill is not None:
            fill(store)
        seal(store, folder)
    files.fsync_dir(root)


@dataclass
class Opened:
    """A generation that is open for writing. storage/generation switches it to another one."""

    root: Path
    generation: int
    store: LmdbStore
    checkpointer: Checkpointer
    rolled_back: bool
    quota_bytes: int
    writer_lock: FileIO
    tables: ReaderTables | None

    @property
    def folder(self) -> Path:
        return folder_of(self.root, self.generation)

    def remove(self, folder: Path) -> None:
        """Removes a generation that no process has open, and frees its reader table."""
        layout.remove_folder(folder)
        if self.tables is not None:
            self.tables.unlink(folder)

    def close_map(self) -> None:
        """Closes the map but keeps the writer's lock."""
        self.checkpointer.close()
        self.store.close()

    def close_clean(self, applied_index: int | None = None) -> None:
        """Takes a checkpoint, closes and writes CLEAN. Blocking. Durability: on return."""
        saved = self.checkpointer.checkpoint_now()
        assert applied_index in (None, saved.index), "the map has a different applied index"
        self.close_map()
        mark = f"{self.generation} {saved.txn} {saved.index}\n"
        files.write_durably(self.root / CLEAN, mark.encode())
        files.remove_durably(self.root / RUNNING)
        self.writer_lock.close()

    def close(self) -> None:
        """Closes without writing CLEAN, as a crash would. The next start rolls back."""
        self.close_map()
        self.writer_lock.close()


def open_for_write(
    root: str | Path,
    mode: Literal["node_start", "process_restart"] = "node_start",
    quota_bytes: int = QUOTA_BYTES_DEFAULT,
    policy: Policy | None = None,
    tables: ReaderTables | None = None,
    writemap: bool = False,
) -> Opened:
    """Opens the current generation, or creates the first one. See invariants 2 to 5.

    Without `tables`, the reader table is the file next to the map.
    Blocking: a rollback or, after "process_restart", a sync of the map.
    Errors: InUseError (another process writes or still reads the map), CorruptionError, DiskError.
    """
    root = Path(root)
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    with ExitStack() as on_error:
        writer = on_error.enter_context(lock_writer(root))
        fresh = mode == "node_start" or not (root / RUNNING).exists()
        if fresh:
            (root / RUNNING).unlink(missing_ok=True)
        generation = _prepare(root, quota_bytes)
        folder = folder_of(root, generation)
        saved = layout.require_checkpoint(folder)
        if not (folder / DATA).exists():
            raise CorruptionError(f"the map is missing: {_RESTORE}", str(folder / DATA))
        use = files.lock_file(folder / layout.USE_LOCK, fresh, LOCK_WAIT_SECONDS)
        on_error.callback(use.close)
        rolled_back = fresh and roll_back_if_unclean(root, generation, saved)
        if fresh:
            files.remove_durably(folder / layout.LOCK)
        via = tables.link(folder, fresh) if tables else None
        store = open_map(folder, use, quota_bytes, via, writemap=writemap)
        on_error.callback(store.close)
        store.reader_check()
        checkpointer = Checkpointer(store, folder, policy or Policy())
        on_error.callback(checkpointer.close)
        found = checkpointer.saved
        if fresh and (found.txn, found.index) != (saved.txn, saved.index):
            raise CorruptionError(
                f"the map opened at transaction {found.txn}, index {found.index}, but its "
                f"checkpoint is at {saved.txn}, index {saved.index}",
                str(folder / DATA),
            )
        if found.txn != saved.txn:
            checkpointer.persist(found)
        fcntl.flock(use, fcntl.LOCK_SH)
        files.remove_durably(root / CLEAN)
        (root / RUNNING).touch(mode=0o600)
        on_error.pop_all()
    return Opened(root, generation, store, checkpointer, rolled_back, quota_bytes, writer, tables)


def _prepare(root: Path, quota_bytes: int) -> int:
    """Cleans up interrupted builds and returns the current generation, creating it if needed."""
    current = current_generation(root)
    folders = {number: folder_of(root, number) for number in layout.generations(root)}
    if current is None:
        for number, folder in folders.items():
            saved = read_checkpoint(folder)
            if saved is not None and saved.index > 0:
                raise CorruptionError(
                    f"CURRENT is missing but generation {number} holds data: write its number "
                    "into CURRENT if it is the one that was in use",
                    str(root / CURRENT),
                )
            layout.remove_folder(folder)
        create_generation(root, 1, quota_bytes)
        layout.set_current(root, 1)
        return 1
    if folders.pop(current, None) is None:
        text = f"CURRENT names generation {current}, which is missing: restore a backup"
        raise CorruptionError(text, str(root / CURRENT))
    for folder in folders.values():
        files.fsync_dir(root)    # the last writer may have died before it synced the new CURRENT
        layout.undo_install(folder, current)
        layout.remove_folder(folder)
    return current


def open_for_read(
    root: str | Path, quota_bytes: int = QUOTA_BYTES_DEFAULT, run: str | Path | None = None
) -> tuple[LmdbStore, int]:
    """Returns the current map, read-only, and its generation. Close it before opening another.

    If a node is running, `run` must be its run folder (storage/readertables).
    Errors: InUseError during a rollback, DiskError if there is no map yet.
    """
    for _ in range(8):
        generation = current_generation(root)
        if generation is None:
            raise DiskError(f"{root}: no generation yet: the applier has not created the map")
        folder = folder_of(Path(root), generation)
        try:
            use = files.lock_file(folder / layout.USE_LOCK, False, LOCK_WAIT_SECONDS)
            via = None if run is None else map_link(run, folder)
            if via is not None and not via.is_symlink():
                use.close()
                raise DiskError(f"{folder}: no node has it open for writing through {via}")
            return open_map(folder, use, quota_bytes, via, readonly=True), generation
        except (FileNotFoundError, DiskError):
            # The applier may have switched generations and deleted the folder in the meantime.
            if current_generation(root) == generation:
                raise
    raise DiskError(f"{root}: CURRENT changes faster than its map can be opened")
