"""Snapshots for other members: a compact copy of the current database, followed by a footer.

A member needs one if it lags further than the Raft log reaches back, or if its database is corrupt.
`SnapshotCopy` creates the file while writes continue, and `OutgoingFile` reads it.

    state/outgoing/<file>/data.mdb         see storage/snapshot/file_format; `file` is hexadecimal

Invariants:
  1. A file gets its SnapshotID only when it is complete. After that its bytes never change.
  2. The files need not be durable, because every start removes them.
  3. A read transaction is open only during the copy, not while a member reads the file. LMDB can't
     reuse the pages that it sees, so a slow member would otherwise make the database grow.
  4. The index and the term are read from the copy, because the database changes meanwhile.
"""

import os
import shutil
from contextlib import closing, suppress
from pathlib import Path
from threading import Thread

from kvnode._core.mvcc.meta_values import applied_position
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.errors import DiskError
from kvnode.base.files.atomic_file import private
from kvnode.base.system import machine_memory
from kvnode.storage.database_copy import DatabaseCopy
from kvnode.storage.disk.disk_space import require_space
from kvnode.storage.disk.files import write_at
from kvnode.storage.disk.worker import Worker
from kvnode.storage.layout import DATA
from kvnode.storage.snapshot.file_format import FOOTER_BYTES, SnapshotFooter, SnapshotID
from kvnode.storage.store import MAP_ONLY_THE_FILE, WritableDatabase

FOLDER = "outgoing"
NICE = 4  # a member is waiting; at 10 the copy ran 20 times slower on a busy host
# A copy that is deleted soon need never reach the disk. But Linux writes it back by itself above a
# tenth of the free memory, or after 30 seconds, and such a burst would stall the WAL's fsyncs. So a
# copy stays in the page cache only well below both limits. Others are written back in small steps.
CACHED_PART = 16  # a cached copy takes less than 1/16 of the available memory
CACHED_SECONDS = 15.0


def folder_of(root: Path, file: int) -> Path:
    """Returns the folder of an outgoing snapshot."""
    return root / FOLDER / f"{file:016x}"


def remove_outgoing(root: Path, file: int) -> None:
    """Deletes a complete or partial snapshot, if it exists."""
    shutil.rmtree(folder_of(root, file), ignore_errors=True)


class SnapshotCopy(Worker[SnapshotID]):
    """Starts a copy of the database. `collect` returns the file's SnapshotID, or the error.

    `copiers` is the socket at which the supervisor starts a copier process for each connection. The
    database is copied at `rate` and will be sent at `send_rate`, both in bytes per second (0:
    unlimited). Errors: DiskFullError, OSError.
    """

    def __init__(
        self,
        copiers: str,
        cluster: int,
        rate: int,
        database: WritableDatabase,
        file: int,
        send_rate: int = 0,
    ) -> None:
        with database.store.begin_read() as txn:
            needed = txn.used_bytes()
        require_space(database.root, needed, "a snapshot for a lagging member")
        sent_soon = not send_rate or needed / send_rate < CACHED_SECONDS
        cached = sent_soon and needed < machine_memory.available_bytes() // CACHED_PART
        self.root = database.root
        self.cluster = cluster
        self.file = file
        self.folder = folder_of(self.root, file)
        self.folder.parent.mkdir(mode=0o700, exist_ok=True)
        self.folder.mkdir(mode=0o700)
        try:
            self._copy = DatabaseCopy(
                copiers, database, self.folder, rate, NICE, writes_back=not cached
            )
        except OSError:
            remove_outgoing(self.root, file)
            raise
        super().__init__("snapshot")
        self.submit(self._finish)

    def close(self) -> None:
        """Stops the copier and the thread. The file stays."""
        self._copy.stop()
        super().close()
        self._copy.close()

    def abandon(self) -> None:
        """Stops the copy and removes its file."""
        self.close()
        remove_outgoing(self.root, self.file)

    def _finish(self) -> SnapshotID:
        crc = self._copy.wait()
        # Invariant 4. The copy will not grow, so its map needs no room beyond the file.
        store = LmdbStore(self.folder, MAP_ONLY_THE_FILE, readonly=True, create=False)
        with closing(store), store.begin_read() as txn:
            index, term = applied_position(txn)
        size = os.fstat(self._copy.file.fileno()).st_size
        footer = SnapshotFooter(crc, index, term, self.cluster, self.file, size)
        write_at(self._copy.file.fileno(), size, memoryview(footer.encode()))
        return SnapshotID(index, term, self.file, size + FOOTER_BYTES)


class OutgoingFile:
    """Reads a complete snapshot file."""

    def __init__(self, root: Path, name: SnapshotID) -> None:
        self.root = root
        self.name = name
        self.path = folder_of(root, name.file) / DATA
        self._fd = private(self.path, os.O_RDONLY)  # like os.open, but follows no link

    def read(self, offset: int, size: int) -> bytes:
        """Reads a chunk and prefetches the next ones. Blocking: on a page cache miss."""
        with suppress(OSError):  # It is only a hint.
            os.posix_fadvise(self._fd, offset + size, 4 * size, os.POSIX_FADV_WILLNEED)
        data = os.pread(self._fd, size, offset)
        if len(data) != size:
            raise DiskError(f"{self.path} is truncated at {offset + len(data)}")
        return data

    def remove(self) -> None:
        """Closes and deletes the file."""
        remove_outgoing(self.root, self.name.file)
        # The last close frees gigabytes of pages and blocks. Heartbeats must not wait for that.
        Thread(target=os.close, args=(self._fd,), name="remove", daemon=True).start()
