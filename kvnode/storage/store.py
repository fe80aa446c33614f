"""Opens and closes the current generation: its database, and the memtables in front of it.

The file CURRENT names the generation (storage/layout), and the registry has its memtables
(storage/memtable_registry).

Invariants:
  1. The folder that CURRENT names is complete (storage/flush_position).
  2. When a node starts, there are no memtables, and the WAL is applied again from the last flush.
     When only the applier restarts, it takes over the tables, and the state stays where it was.
  3. The registry has tables of a generation only while that is current or is being built, so a
     later generation with the same number never inherits them.
  4. The first writer of a stored or received database creates the trees that it lacks. It holds
     use.lock exclusively until then, so no reader misses them.
"""

import fcntl
import shutil
from collections.abc import Callable
from contextlib import ExitStack, closing
from copy import copy
from dataclasses import dataclass, field, replace
from io import FileIO
from pathlib import Path

from kvnode._core.mvcc.meta_values import applied_position
from kvnode._core.storage.layered_store import LayeredStore
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode._core.storage.store_txn import ReadTxn
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.base.files.atomic_file import fsync_dir
from kvnode.base.files.file_types import exists
from kvnode.base.limits import MAP_BYTES_MAX, MAP_BYTES_MIN, MAP_QUOTA_FACTOR, QUOTA_BYTES_DEFAULT
from kvnode.base.system import address_space
from kvnode.base.system.clock import random_u64
from kvnode.base.trees import TREE_COUNT, TREE_META
from kvnode.storage import layout
from kvnode.storage.disk import files
from kvnode.storage.disk.disk_space import DiskSpace, index_bytes
from kvnode.storage.disk.reserve_file import START_BYTES, ReserveFile
from kvnode.storage.disk.worker import Worker
from kvnode.storage.flush_position import FlushPosition, read_flushed, seal
from kvnode.storage.flusher import Flusher, FlushPolicy, LmdbFlushTarget
from kvnode.storage.layout import CURRENT, DATA, current_generation, folder_of
from kvnode.storage.lmdb_series import refuse_other_series
from kvnode.storage.memtable_registry import MemtableRegistry
from kvnode.storage.reader_tables import ReaderTableLinks, database_link

LOCK_WAIT_SECONDS = 2.0
OPEN_ATTEMPTS = 8  # each further one needs another switch of the generation
MAP_ONLY_THE_FILE = 1  # as the size of a map; LMDB raises it to that of the stored data
FLUSH_NICE = 5  # requests go first, but a flush still ends on a busy host


def map_bytes(quota_bytes: int) -> int:
    """Returns the address space that is wanted for growth: enough that a map is rarely full."""
    return min(max(MAP_BYTES_MIN, MAP_QUOTA_FACTOR * quota_bytes), MAP_BYTES_MAX)


def _fixed_map_bytes(folder: Path, quota_bytes: int) -> int:
    """Like `map_bytes`, for a map that can't grow later. It covers all that the disk holds."""
    return max(map_bytes(quota_bytes), min(shutil.disk_usage(folder).total, MAP_BYTES_MAX))


def fitting_map_bytes(data: Path, growth: int) -> int:
    """Returns the size of a map for a database's file, and for as much of `growth` as fits.

    Never let LMDB choose: it takes the largest map that the file has had on any machine.
    Errors: AddressSpaceError, OSError.
    """
    file_bytes = data.stat().st_size
    return file_bytes + address_space.spare_bytes(growth, beside=file_bytes)


class LockedDatabase(LmdbStore):
    """An LmdbStore that holds its folder's use.lock until it is closed."""

    def hold(self, use_lock: FileIO) -> None:
        """Takes over the lock. Call it right after opening."""
        self._use_lock = use_lock

    def close(self) -> None:
        super().close()
        self._use_lock.close()


def open_lmdb(
    folder: Path, use: FileIO, quota_bytes: int, via: Path | None, readonly: bool = False
) -> LockedDatabase:
    """Opens a folder's database and takes ownership of the lock `use`, even if opening fails.

    `via` is the link of a running node (storage/reader_tables).
    Errors: CorruptionError if the database has lost something that was flushed, DiskError;
    ConfigError for another series of LMDB.
    """
    with ExitStack() as on_error:
        on_error.callback(use.close)
        refuse_other_series(folder / DATA)
        flushed = layout.require_flushed(folder)
        _check_length(folder / DATA, flushed)
        # The writer enlarges its map when that is full. A reader can't count on that: LMDB remaps
        # only while the process has no transaction, and an export keeps one open for long.
        growth = _fixed_map_bytes(folder, quota_bytes) if readonly else map_bytes(quota_bytes)
        size = fitting_map_bytes(folder / DATA, growth)
        store = LockedDatabase(folder, size, readonly, create=False, via=via)
        store.hold(use)
        on_error.callback(store.close)
        with store.begin_read() as txn:
            index, _ = applied_position(txn)
            _check_counts(store, txn, folder / DATA)
        if index < flushed.index:
            text = f"the database is at index {index}, but {flushed.index} was flushed"
            raise CorruptionError(text, str(folder / DATA))
        on_error.pop_all()
    return store


def _check_length(path: Path, flushed: FlushPosition) -> None:
    """Reading a page after the end of the file would kill the process."""
    if not exists(path):
        raise CorruptionError("the database is missing", str(path))
    size = path.stat().st_size
    if size < flushed.file_bytes:
        text = f"the database is shorter than at its last flush ({flushed.file_bytes} bytes)"
        raise CorruptionError(text, str(path), size)


def _check_counts(store: LmdbStore, txn: ReadTxn, path: Path) -> None:
    """Checks the numbers that would do harm before the scrubber arrives."""
    # A lost entry would count as never set, and one of them turns authentication on.
    if len(dict(txn.items(TREE_META))) != txn.entries(TREE_META):
        raise CorruptionError("the tree meta has lost an entry", str(path))
    # A size above the quota would raise NOSPACE, which stops the writes of all members.
    if max(txn.used_bytes(), *map(txn.entries, range(TREE_COUNT))) > path.stat().st_size:
        raise CorruptionError("the trees count more pages or entries than the file has", str(path))
    # LMDB would refuse to copy such a database, so a leader could not send snapshots.
    if store.free_list_bytes(txn) > path.stat().st_size:
        raise CorruptionError("the list of free pages exceeds the file", str(path))


def _recover_from_killed_processes(database: LmdbStore) -> None:
    database.reader_check()  # frees the slots of dead readers, which would pin their pages
    # A writer that was killed in a commit may have made it durable but not yet visible.
    # LMDB repairs that when the next one takes the write lock.
    database.begin_write().abort()


def _create_trees(database: LmdbStore, root: Path) -> None:
    """Works on a full disk too. The commit needs a few pages, and may rewrite the free list."""
    with database.begin_read() as txn:
        needed_bytes = START_BYTES + database.free_list_bytes(txn)
    ReserveFile(root.parent).give_up(needed_bytes)
    database.create_trees()


def lock_writer(root: Path) -> FileIO:
    """Makes this process the only writer until the returned file is closed. Errors: InUseError."""
    return files.lock_file(
        root / layout.WRITER_LOCK, exclusive=True, wait_seconds=LOCK_WAIT_SECONDS
    )


def flushed_index(root: str | Path) -> int:
    """Returns the index up to which the database is durable, or 0 if there is no database yet.

    Errors: CorruptionError, OSError.
    """
    saved = read_flushed(folder_of(Path(root), current_generation(root) or layout.NO_GENERATION))
    return 0 if saved is None else saved.index


def create_generation(
    root: Path, generation: int, quota_bytes: int, fill: Callable[[LmdbStore], None] | None = None
) -> None:
    """Creates a database, lets `fill` write to it, and seals it. Durability: on return."""
    folder = folder_of(root, generation)
    folder.mkdir(mode=0o700)
    size = _fixed_map_bytes(folder, quota_bytes) if fill else map_bytes(quota_bytes)
    with closing(LmdbStore(folder, address_space.free_bytes(size))) as store:
        if fill is not None:
            fill(store)
        seal(store, folder)
    fsync_dir(root)


@dataclass
class WritableDatabase:
    """A generation that is open for writing. `switch_to` replaces it by another one."""

    root: Path
    generation: int
    quota_bytes: int
    policy: FlushPolicy
    writer_lock: FileIO
    tables: ReaderTableLinks | None
    registry: MemtableRegistry
    store: LayeredStore = field(init=False)
    flusher: Flusher = field(init=False)

    @property
    def folder(self) -> Path:
        return folder_of(self.root, self.generation)

    def open(self, fresh: bool) -> None:
        """Sets `store` and `flusher`. Errors: InUseError, DiskError.

        fresh: this run of the node has not used the generation yet, so no process may have it open.
        """
        use = files.lock_file(
            self.folder / layout.USE_LOCK, exclusive=fresh, wait_seconds=LOCK_WAIT_SECONDS
        )
        via = self.tables.link(self.folder, fresh) if self.tables else None
        database = open_lmdb(self.folder, use, self.quota_bytes, via)
        with ExitStack() as on_error:
            on_error.callback(database.close)
            _recover_from_killed_processes(database)
            if not database.has_all_trees:
                assert fresh, "invariant 4"
                _create_trees(database, self.root)
            memory_bytes = self.policy.memory_for(index_bytes(database))
            self.store = LayeredStore(
                database, self.registry, self.generation, memory_bytes, random_u64()
            )
            self.flusher = Flusher(
                self.store,
                LmdbFlushTarget(database, self.folder, DiskSpace(str(self.root))),
                layout.require_flushed(self.folder).index,
                self.policy,
                Worker("flush", FLUSH_NICE),
            )
            on_error.pop_all()
        fcntl.flock(use, fcntl.LOCK_SH)

    def open_generation(self, number: int) -> WritableDatabase:
        """Opens another, finished generation with the same settings."""
        new = replace(self, generation=number)
        new.open(fresh=True)
        return new

    def switch_to(self, new: WritableDatabase) -> WritableDatabase:
        """Makes `new` current, and takes over its store. Returns the former generation, still open.

        Durability: on return.
        """
        layout.set_current(self.root, new.generation)
        self.registry.keep_only(new.generation)
        former = copy(self)
        self.generation = new.generation
        self.store = new.store
        self.flusher = new.flusher
        return former

    def remove(self, folder: Path) -> None:
        """Removes a generation that no process has open, and frees its reader table."""
        layout.remove_folder(folder)
        if self.tables is not None:
            self.tables.unlink(folder)

    def close_database(self) -> None:
        """Closes the database but keeps the writer's lock."""
        self.flusher.close()
        self.store.close()

    def close_clean(self, on_progress: Callable[[float], None] | None = None) -> None:
        """Runs `Flusher.flush_now` and closes. Blocking. Durability: on return."""
        self.flusher.flush_now(on_progress)
        self.close()

    def close(self) -> None:
        """Closes without a flush, as a crash would."""
        self.close_database()
        self.writer_lock.close()


def open_for_write(
    root: str | Path,
    quota_bytes: int = QUOTA_BYTES_DEFAULT,
    policy: FlushPolicy | None = None,
    tables: ReaderTableLinks | None = None,
    registry: MemtableRegistry | None = None,
) -> WritableDatabase:
    """Opens the current generation, or creates the first one.

    Without `tables`, the reader table is the file next to the database. Without `registry`, no
    other process can read the memtables.
    Errors: InUseError (another process writes or still reads the database), CorruptionError,
    DiskError; ConfigError or NewerFormatError for another storage format.
    """
    root = Path(root)
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    registry = registry or MemtableRegistry()
    with ExitStack() as on_error:
        writer = on_error.enter_context(lock_writer(root))
        generation = _prepare(root, quota_bytes)
        registry.keep_only(generation)
        with registry.files(generation) as memtables:
            fresh = not memtables
        database = WritableDatabase(
            root, generation, quota_bytes, policy or FlushPolicy(), writer, tables, registry
        )
        database.open(fresh)
        on_error.pop_all()
    return database


def _prepare(root: Path, quota_bytes: int) -> int:
    """Cleans up unfinished generations and returns the current one, creating it if needed."""
    layout.restore_current(root)
    current = current_generation(root)
    folders = {number: folder_of(root, number) for number in layout.generations(root)}
    if current is None:
        for folder in folders.values():
            layout.remove_folder(folder)
        create_generation(root, layout.FIRST_GENERATION, quota_bytes)
        layout.set_current(root, layout.FIRST_GENERATION)
        return layout.FIRST_GENERATION
    if folders.pop(current, None) is None:
        text = f"CURRENT names generation {current}, which is missing"
        raise CorruptionError(text, str(root / CURRENT))
    for folder in folders.values():
        fsync_dir(root)  # the last writer may have died before it fsynced the new CURRENT
        layout.undo_install(folder, current)
        layout.remove_folder(folder)
    return current


def open_for_read(
    root: str | Path,
    registry: MemtableRegistry,
    quota_bytes: int = QUOTA_BYTES_DEFAULT,
    run: str | Path | None = None,
) -> tuple[LayeredStore, int]:
    """Like open_database, but with the memtables, so that reads see every applied entry."""
    database, generation = open_database(root, quota_bytes, run)
    return LayeredStore(database, registry, generation), generation


def open_database(
    root: str | Path, quota_bytes: int = QUOTA_BYTES_DEFAULT, run: str | Path | None = None
) -> tuple[LmdbStore, int]:
    """Returns the database as of its last flush, read-only, and its generation. Close it before
    opening another.

    If a node is running, `run` must be its run folder (storage/reader_tables).
    Errors: InUseError while a node takes it into use, DiskError if there is no database yet.
    """
    for _ in range(OPEN_ATTEMPTS):
        generation = current_generation(root)
        if generation is None:
            raise DiskError(f"{root}: no generation yet: the applier has not created the database")
        folder = folder_of(Path(root), generation)
        try:
            use = files.lock_file(
                folder / layout.USE_LOCK, exclusive=False, wait_seconds=LOCK_WAIT_SECONDS
            )
            via = None if run is None else database_link(run, folder)
            if via is not None and not via.is_symlink():
                use.close()
                raise DiskError(f"{folder}: no node has it open for writing through {via}")
            return open_lmdb(folder, use, quota_bytes, via, readonly=True), generation
        except FileNotFoundError, DiskError:
            # The applier may have switched generations and deleted the folder in the meantime.
            if current_generation(root) == generation:
                raise
    raise DiskError(f"{root}: CURRENT changes faster than its database can be opened")
