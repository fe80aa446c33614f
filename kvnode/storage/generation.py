"""Generations: a new database is prepared next to the current one and then replaces it.

Other processes read the database all the time, so it can't be rewritten in place. Instead, each
generation has a numbered folder, and the file CURRENT names the one in use. Replacing CURRENT is
atomic, so a crash leaves either the old database or the new one.

Role: defragmentation copies the current database, and `install` adopts a snapshot received from
another member (storage/snapshot/receive). Both then replace CURRENT and delete the old folder.
Call this module in the thread that writes the database. Defragmentation works like this:

    builder = GenerationBuilder(...)        # starts the copy; writes to `database` continue
    new = builder.open()                    # once builder.fileno() is readable
    ...                                     # apply the WAL to `new` until it has caught up
    retired = builder.switch()              # `database` now refers to the new database
    retired.poll()                          # repeat until the old folder is deleted

While a builder exists, the WAL must be kept from `builder.keep_from`, because after a crash the
new database opens at its last flush. Call `abandon` before closing `database`.

Invariants:
  1. No start uses the new folder before the switch. The next start removes an unfinished one.
  2. CURRENT is replaced only when the new folder is complete and the new database has
     applied at least as much as the old one.
  3. The copy reads a single snapshot of the database, which includes its applied index.
  4. The old folder is deleted only when no process holds its use.lock.

Another process writes the copy (storage/database_copy).
"""

import logging
import os
from contextlib import closing, suppress
from pathlib import Path
from threading import Thread

from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.base.failpoint import hit
from kvnode.base.files.atomic_file import fsync_dir, rename_durably
from kvnode.base.files.file_types import exists
from kvnode.base.system import malloc
from kvnode.storage import layout
from kvnode.storage.database_copy import DatabaseCopy
from kvnode.storage.disk.disk_space import require_space
from kvnode.storage.disk.files import InUseError, lock_file, remove_durably, truncate_slowly
from kvnode.storage.disk.worker import Worker
from kvnode.storage.flush_position import FLUSHED, seal
from kvnode.storage.store import MAP_ONLY_THE_FILE, WritableDatabase
from kvnode.storage.verification import keep_previous

log = logging.getLogger("storage")

NICE = 10


class GenerationBuilder(Worker[bool]):
    """Starts a compacting copy of the current database, at most `bytes_per_second` (0: unlimited).

    `copiers` is the supervisor's socket. Errors: DiskFullError, OSError.
    """

    def __init__(self, copiers: str, database: WritableDatabase, bytes_per_second: int = 0) -> None:
        with database.store.begin_read() as txn:
            require_space(database.root, txn.used_bytes(), "a defragmented copy of the database")
        self.database = database
        self.new: WritableDatabase | None = None
        self.number = layout.next_generation(database.root)
        self.folder = layout.folder_of(database.root, self.number)
        self.folder.mkdir(mode=0o700)
        self._start_index = database.flusher.index
        try:
            self._copy = DatabaseCopy(
                copiers, database, self.folder, bytes_per_second, NICE, writes_back=True
            )
        except OSError:
            database.remove(self.folder)
            raise
        super().__init__("generation")
        self.submit(self._build)

    @property
    def keep_from(self) -> int:
        """The index after which the new database may still need the WAL."""
        return self.new.flusher.index if self.new else self._start_index

    def copied_bytes(self) -> int:
        """Returns how much the copier has written. Call it only before `open`."""
        return os.fstat(self._copy.file.fileno()).st_size

    def open(self) -> WritableDatabase:
        """Opens the new database. Blocking: until the copy is durable. Errors: DiskError."""
        self.wait_outcome()
        outcome = self.collect()
        if isinstance(outcome, Exception):
            raise DiskError(f"could not build generation {self.number}: {outcome}")
        self.close()
        self.new = self.database.open_generation(self.number)
        return self.new

    def switch(self) -> RetiredGeneration:
        """Makes the new database current. Call it between batches. Durability: on return."""
        assert self.new is not None, "the new database is not open yet"
        return RetiredGeneration(self.database.switch_to(self.new))

    def abandon(self) -> None:
        """Stops the defragmentation and removes its folder."""
        self.close()
        if self.new is not None:
            self.new.close_database()
            self.database.registry.keep_only(self.database.generation)
        self.database.remove(self.folder)

    def close(self) -> None:
        """Stops the copier and the thread."""
        self._copy.stop()
        super().close()
        self._copy.close()

    def _build(self) -> bool:
        self._copy.wait()
        os.fsync(self._copy.file)
        with closing(LmdbStore(self.folder, MAP_ONLY_THE_FILE, create=False)) as store:
            seal(store, self.folder)
        fsync_dir(self.database.root)
        return True


def adopt(root: Path, index: int, term: int, advice: str) -> int:
    """Renames a received snapshot to the next generation and returns that number.

    Errors: CorruptionError, ending in `advice`, if the snapshot is missing or incomplete.
    """
    incoming = layout.incoming_folder(root, index, term)
    if not layout.has_snapshot(root, index, term):
        text = f"the snapshot at index {index}, term {term} is missing: {advice}"
        raise CorruptionError(text, str(incoming))
    keep_previous(root)
    number = layout.next_generation(root)
    rename_durably(incoming, layout.folder_of(root, number))
    return number


def install(database: WritableDatabase, index: int, term: int) -> RetiredGeneration:
    """Switches to the received snapshot that the WAL's durable snapshot record names.

    After a crash before CURRENT is replaced, the next start installs the snapshot again.
    Blocking: a few short fsyncs. Errors: CorruptionError if the snapshot is missing.
    """
    hit("install")
    number = adopt(database.root, index, term, "the WAL starts after it")
    hit("install-renamed")
    retired = RetiredGeneration(database.switch_to(database.open_generation(number)))
    hit("installed")
    # Until CURRENT named the folder, this file kept a start from deleting it as a leftover.
    (database.folder / layout.RECEIVED).unlink(missing_ok=True)
    return retired


class RetiredGeneration:
    """A former generation. Its database stays readable until the last reader has closed it.

    Unmapping and deleting a large database each take tens of milliseconds, so a thread does both.
    """

    def __init__(self, old: WritableDatabase) -> None:
        self.old = old
        self.thread: Thread | None = None
        self.has_tried_removal = False  # waiting for a reader does not count as a try

    def poll(self) -> bool:
        """Returns True once the folder is deleted. Call it periodically; it never blocks.

        If the deletion fails, it returns True as well, so that the next defragmentation can run.
        The next start tries again.
        """
        if self.thread is not None and self.thread.is_alive():
            return False
        if self.has_tried_removal or not exists(self.old.folder):
            return True
        self.thread = Thread(target=self._try_delete, name="retired", daemon=True)
        self.thread.start()
        return False

    def _try_delete(self) -> None:
        self.old.close_database()
        folder = self.old.folder
        try:
            lock = lock_file(folder / layout.USE_LOCK, exclusive=True)
        except InUseError:
            return  # the next `poll` tries again
        except OSError as error:
            # Without the lock, a reader may still have the database open (invariant 4).
            log.warning(f"can't remove {folder} before the next start: {error}")
            self.has_tried_removal = True
            return
        with lock:
            with suppress(OSError):
                # Without this file the folder can't be mistaken for a usable generation.
                remove_durably(folder / FLUSHED)
                if (folder / layout.DATA).stat().st_nlink == 1:  # see `keep_previous`
                    truncate_slowly(folder / layout.DATA)
            self.old.remove(folder)
            self.has_tried_removal = True
            malloc.trim()  # LMDB has freed megabytes of page lists and written pages
