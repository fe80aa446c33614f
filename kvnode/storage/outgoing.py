"""Snapshots for other members: a compact copy of the current map, followed by a tail.

Role: `SnapshotCopy` writes the file while the applier continues to commit. `OutgoingFile` reads it,
even while it is still growing.
Callers: server/applier/snapshots creates files; server/consensus/snapshots sends and removes them.

    state/outgoing/<index>-<term>-<file>.snap         see storage/snapfile; `file` is hexadecimal

The meta page with the final length is written first, so sending can overlap with copying.

Invariants:
  1. A `.snap` file only grows; its bytes never change. It is complete when it has the size in its
     FileName. A copy that fails or ends with another size is removed.
  2. The files need not be durable, because every start removes them.
  3. Pages are pinned only during the copy, not while a member reads the file.
  4. Nothing is committed between reading (index, term) and opening the copy's snapshot: `start`
     runs in the committing thread and returns only when that snapshot is open.
"""

from __future__ import annotations

import os
import struct
from functools import partial
from io import FileIO
from pathlib import Path

from kvnode._core.storage.lmdbstore import LmdbStore
from kvnode._core.storage.mapcopy import MapCopy
from kvnode.base.errors import DiskError
from kvnode.storage.diskspace import require_space
from kvnode.storage.files import private
from kvnode.storage.flushed import applied_position
from kvnode.storage.snapfile import TAIL_BYTES, FileName, Tail
from kvnode.storage.worker import Worker

FOLDER = "outgoing"
NICE = 4                   # a member is waiting; at 10 the copy ran 20 times slower on a busy host
# A copy stays in the page cache if it is small and sent quickly. Linux writes back on its own
# above a tenth of the free memory, or after 30 seconds.
CACHED_PART = 16
CACHED_SECONDS = 15.0
START_SECONDS = 2.0        # timeout for the first pages, which normally take milliseconds
META = struct.Struct("<136xQ")     # LMDB 0.9's meta page: the last page


def map_size(meta_page: bytes, page_bytes: int) -> int:
    """Returns the bytes that a map occupies according to its meta page."""
    return (int(META.unpack_from(meta_page)[0]) + 1) * page_bytes


def memory_available() -> int:
    """Returns the bytes of memory that are available without swapping."""
    for line in Path("/proc/meminfo").read_text().splitlines():
        if line.startswith("MemAvailable:"):
            return int(line.split()[1]) * 1024
    return 0


def path_of(root: Path, name: FileName) -> Path:
    """Returns the path of an outgoing snapshot."""
    return root / FOLDER / f"{name.index}-{name.term}-{name.file:016x}.snap"


class SnapshotCopy(Worker[FileName]):
    """Copies a map at up to `rate` bytes per second (0: unlimited).

    `collect` returns the file's name when it is complete, or the error.
    """

    def __init__(self, root: Path, cluster: int, rate: int) -> None:
        super().__init__("snapshot")
        self.root = root
        self.cluster = cluster
        self.rate = rate
        self._copy: MapCopy | None = None

    def start(self, store: LmdbStore, file: int, send_rate: int = 0) -> FileName:
        """Starts the copy and returns the name of the growing file.

        `send_rate` is the bytes per second at which the file will be sent (0: unlimited).
        Blocking: until the first pages are written. Errors: DiskError, OSError.
        """
        with store.begin_read() as txn:
            needed = txn.used_bytes()
            name = FileName(*applied_position(txn), file, 0)
        require_space(self.root, needed, "a snapshot for a lagging member")
        sent_soon = not send_rate or needed / send_rate < CACHED_SECONDS
        cached = sent_soon and needed < memory_available() // CACHED_PART
        (self.root / FOLDER).mkdir(mode=0o700, exist_ok=True)
        self._file = FileIO(path_of(self.root, name), "w+", opener=private)
        self._copy = MapCopy(store, self._file.fileno(), self.rate, not cached, NICE)
        self.submit(partial(self._write, self._copy, name, store.page_bytes))
        if not self._copy.wait_started(START_SECONDS):
            raise DiskError(f"the copy did not start: {self.collect() or 'reading the map hangs'}")
        return self._with_size(name, store.page_bytes)

    def close(self) -> None:
        """Cancels an unfinished copy. A complete file stays. Blocking: about 20 ms."""
        if self._copy is not None:
            self._copy.stop()
            self.submit(self._file.close)
        super().close()

    def _with_size(self, name: FileName, page_bytes: int) -> FileName:
        """Adds the file's final size, which follows from its second meta page."""
        meta = os.pread(self._file.fileno(), META.size, page_bytes)
        return name._replace(size=map_size(meta, page_bytes) + TAIL_BYTES)

    def _write(self, copy: MapCopy, name: FileName, page_bytes: int) -> FileName:
        try:
            if not copy.run():
                raise DiskError("the copy was stopped")
            name = self._with_size(name, page_bytes)
            size = os.fstat(self._file.fileno()).st_size
            if size + TAIL_BYTES != name.size:
                raise DiskError(f"the copy has an unexpected size of {size} bytes")
            tail = Tail(copy.crc, name.index, name.term, self.cluster, name.file, size)
            os.pwrite(self._file.fileno(), tail.encode(), size)
        except Exception:
            path_of(self.root, name).unlink(missing_ok=True)
            raise
        return name


class OutgoingFile:
    """Reads a snapshot file that may still be growing."""

    def __init__(self, root: Path, name: FileName) -> None:
        self.name = name
        self.path = path_of(root, name)
        self._fd = private(self.path, os.O_RDONLY)

    def available(self) -> int:
        """Returns the bytes written so far. The file is complete at `name.size`."""
        return os.fstat(self._fd).st_size

    def read(self, offset: int, size: int) -> bytes:
        """Reads a chunk and prefetches the next ones. Blocking: on a page cache miss."""
        os.posix_fadvise(self._fd, offset + size, 4 * size, os.POSIX_FADV_WILLNEED)
        data = os.pread(self._fd, size, offset)
        if len(data) != size:
            raise DiskError(f"{self.path} is truncated at {offset + len(data)}")
        return data

    def remove(self) -> None:
        """Closes and deletes the file."""
        os.close(self._fd)
        self.path.unlink(missing_ok=True)
