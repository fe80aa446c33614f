"""Receives a snapshot file from another member.

The file arrives in a folder of its own, and is checked against its footer. Sealing it then adds the
file `flushed`, so that a rename can make the folder this member's next generation.

Role: writes the chunks, records how much is durable so that a transfer can resume after a restart,
verifies the complete file, and turns it into a complete generation.
One thread does the disk work, so heartbeats never wait for it.
A second thread fsyncs, so chunks don't wait for fsyncs.

    state/<index>-<term>.incoming/
      snapshot       "file size received": the file's id and size, and the bytes that are durable
      data.mdb       the bytes received so far
      flushed        exists once the file is complete, verified and durable (storage/flush_position)

The applier installs the folder (storage/generation) only after the WAL's snapshot record is
durable.

Invariants:
  1. `received` in the file `snapshot` never exceeds what is durable.
  2. A folder with the file `flushed` holds a complete database that matches the sender's CRC.
  3. There is at most one folder. Starting another file removes the previous one.
"""

import os
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from kvnode._core.bytes.crc32c import crc32c
from kvnode._core.shared import metrics
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.errors import ConfigError, CorruptionError, DecodeError, DiskError
from kvnode.base.failpoint import hit
from kvnode.base.files.atomic_file import fsync_dir, private
from kvnode.base.files.file_types import is_folder
from kvnode.base.limits import MIB
from kvnode.storage.disk import files
from kvnode.storage.disk.disk_space import COPY_REMEDY, DiskSpace, require_space
from kvnode.storage.disk.reserve_file import ReserveFile
from kvnode.storage.disk.worker import Worker
from kvnode.storage.flush_position import FLUSHED, seal
from kvnode.storage.layout import (
    DATA,
    INCOMING,
    PREVIOUS,
    RECEIVED,
    has_snapshot,
    incoming_folder,
    remove_folder,
)
from kvnode.storage.lmdb_series import SNAPSHOT_REMEDY, refuse_other_series
from kvnode.storage.snapshot.file_format import (
    FOOTER_BYTES,
    SnapshotFooter,
    SnapshotID,
    decode_footer,
)
from kvnode.storage.store import MAP_ONLY_THE_FILE
from kvnode.storage.verification import previous_bytes

SYNC_BYTES = 16 * MIB
UNSYNCED_BYTES_MAX = 128 * MIB  # reached when the disk is slower than the network
SYNC_SECONDS = 1.0  # bounds what a restart loses on a slow link
READ_BYTES = MIB // 2


class FileOpened(NamedTuple):
    """The file is open. An earlier transfer may have left a part of it, or all."""

    name: SnapshotID
    received: int
    is_complete: bool


class ChunkWritten(NamedTuple):
    """The file has `received` bytes now."""

    name: SnapshotID
    received: int


class FileCompleted(NamedTuple):
    """The file is complete, verified and durable."""

    name: SnapshotID


class FileFailed(NamedTuple):
    """The file could not be stored, is corrupt or has another format, and was removed."""

    name: SnapshotID
    why: str
    lacks_space: bool = False


IncomingEvent = FileOpened | ChunkWritten | FileCompleted | FileFailed


class IncomingFolder:
    """Stores one file. Use it in one thread. Blocking.

    Errors: DiskError, OSError; ConfigError for a database of another series of LMDB.
    """

    def __init__(self, root: Path, cluster: int, name: SnapshotID) -> None:
        self.root = root
        self.cluster = cluster
        self.name = name
        self.path = incoming_folder(root, name.index, name.term)
        self.received = 0
        self.complete = False
        self._durable = 0
        self._started = time.monotonic_ns()
        self._synced_at = time.monotonic()
        self._fd = -1
        self._syncer = ThreadPoolExecutor(1, "incoming-sync")
        self._syncing: Future[None] | None = None

    def open(self) -> None:
        """Resumes this file or starts it from the beginning. Removes the folders of other files."""
        progress = files.read_numbers(self.path / RECEIVED)
        resume = progress[:-1] == [self.name.file, self.name.size]
        durable = progress[-1] if resume else 0
        for folder in folders(self.root):
            if folder != self.path or not resume:
                remove_folder(folder)
        if not resume:
            self._make_room()
            self.path.mkdir(mode=0o700)
            self._save_progress(0)
            fsync_dir(self.root)
        elif has_snapshot(self.root, self.name.index, self.name.term):
            self.received = self.name.size
            self.complete = True
            return
        self._fd = private(self.path / DATA, os.O_RDWR | os.O_CREAT)
        self._durable = min(durable, os.fstat(self._fd).st_size)
        self.received = self._durable
        os.ftruncate(self._fd, self.received)
        # On a nearly full disk, take all the space now. Otherwise a write of the database that
        # waits for space would use what the reserve file has just given up.
        if DiskSpace(str(self.root)).low():
            os.posix_fallocate(self._fd, 0, self.name.size)

    def _make_room(self) -> None:
        """Takes space from the reserve file if that helps. Errors: DiskFullError."""
        size = self.name.size
        reserve_file = ReserveFile(self.root.parent)
        reserve_file.make_room_for_copy(size)
        remedy = COPY_REMEDY
        # A corrupt member never deletes the previous database, which may be the last intact copy.
        reclaimable_bytes = reserve_file.spare_bytes() + previous_bytes(self.root)
        if size <= reserve_file.space.copy_bytes_max(reclaimable_bytes):
            remedy = (
                f"free up space, or delete {self.root / PREVIOUS}, "
                "which holds this member's database from before its last snapshot"
            )
        require_space(self.root, size, "the snapshot being sent to this member", remedy)

    def _save_progress(self, received: int) -> None:
        files.write_checked(self.path / RECEIVED, f"{self.name.file} {self.name.size} {received}")
        self._durable = received

    def write(self, offset: int, data: bytes | memoryview) -> None:
        """Appends the next chunk, and starts a background fsync if one is due."""
        assert offset == self.received and self._fd >= 0
        files.write_at(self._fd, offset, memoryview(data))
        if offset == 0:
            # The leader tries again and again, so it must not send gigabytes for each refusal.
            self._refuse_other_series()
        self.received += len(data)
        unsynced = self.received - self._durable
        due = unsynced >= SYNC_BYTES or time.monotonic() - self._synced_at >= SYNC_SECONDS
        idle = self._syncing is None or self._syncing.done()
        if (due and idle) or unsynced >= UNSYNCED_BYTES_MAX:
            self.start_sync()

    def start_sync(self) -> Future[None]:
        """Waits for the previous fsync and raises its error, if any. Then starts the next one."""
        if self._syncing is not None:
            self._syncing.result()
        self._synced_at = time.monotonic()
        self._syncing = self._syncer.submit(self._sync, self.received)
        return self._syncing

    def _sync(self, received: int) -> None:
        started = time.monotonic_ns()
        os.fdatasync(self._fd)
        metrics.SNAPSHOT_SYNC_TIME.observe(time.monotonic_ns() - started)
        hit("snapshot-synced")
        self._save_progress(received)

    def finish(self) -> None:
        """Verifies the complete file, seals it and closes it. Durability: on return."""
        assert self.received == self.name.size
        self.start_sync().result()
        hit("snapshot-received")
        footer = self._check()
        self._refuse_other_series()  # another build may have received the first chunk
        os.ftruncate(self._fd, footer.database_bytes)
        os.fsync(self._fd)
        hit("snapshot-checked")
        with closing(LmdbStore(self.path, MAP_ONLY_THE_FILE, create=False)) as store:
            saved = seal(store, self.path)
        if (saved.index, saved.term) != (self.name.index, self.name.term):
            files.remove_durably(self.path / FLUSHED)
            text = f"the snapshot holds index {saved.index}, term {saved.term}, unlike its name"
            raise CorruptionError(text, str(self.path))
        fsync_dir(self.root)
        self.close()
        self.complete = True
        metrics.SNAPSHOT_SAVE_TIME.observe(time.monotonic_ns() - self._started)
        hit("snapshot-sealed")

    def _refuse_other_series(self) -> None:
        refuse_other_series(self.path / DATA, "the leader's database", SNAPSHOT_REMEDY)

    def _check(self) -> SnapshotFooter:
        """Reads the file back and compares it with its footer."""
        footer = decode_footer(os.pread(self._fd, FOOTER_BYTES, self.received - FOOTER_BYTES))
        name = self.name
        actual = (footer.index, footer.term, footer.cluster, footer.file, footer.database_bytes)
        expected = (name.index, name.term, self.cluster, name.file, self.received - FOOTER_BYTES)
        if actual != expected:
            raise CorruptionError(f"snapshot of {actual}, not {expected}", str(self.path))
        crc = 0
        at = 0
        while at < footer.database_bytes:
            data = os.pread(self._fd, min(READ_BYTES, footer.database_bytes - at), at)
            if not data:
                raise CorruptionError("the snapshot file is truncated", str(self.path), at)
            crc = crc32c(data, crc)
            at += len(data)
        if crc != footer.database_crc:
            raise CorruptionError("the snapshot is corrupt (CRC)", str(self.path))
        return footer

    def close(self) -> None:
        """Waits for a running fsync and closes the file."""
        self._syncer.shutdown()
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def folders(root: Path) -> list[Path]:
    """Returns the folders of incoming snapshots."""
    return [path for path in root.iterdir() if path.name.endswith(INCOMING) and is_folder(path)]


def remove_obsolete(root: Path, applied: int) -> int:
    """Removes snapshots up to `applied` and misnamed ones. Returns the highest remaining index."""
    left = 0
    for folder in folders(root):
        index = folder.name.split("-")[0]
        if not index.isdigit() or int(index) <= applied:
            remove_folder(folder)
        else:
            left = max(left, int(index))
    return left


class _TransferStart:
    """Separates the events of a transfer from those of the previous one."""


class IncomingThread(Worker[IncomingEvent | _TransferStart]):
    """Runs an IncomingFolder in a thread, for server/consensus/catch_up/snapshot_transfer.

    `fileno` is readable when `poll` should be called.
    """

    def __init__(self, root: Path, cluster: int) -> None:
        super().__init__("incoming")
        self.root = root
        self.cluster = cluster
        self._folder: IncomingFolder | None = None  # only the thread uses it
        self._starts_awaited = 0  # the calls of `begin` whose _TransferStart is not collected yet

    def poll(self) -> list[IncomingEvent]:
        """Returns the events since the last call, except those from before the latest `begin`.

        Those may have the same name, and describe data that another file has replaced since.
        """
        events = []
        while event := self.collect():
            if isinstance(event, Exception):
                raise event  # a bug: disk errors arrive as FileFailed
            if isinstance(event, _TransferStart):
                self._starts_awaited -= 1
            elif not self._starts_awaited:
                events.append(event)
        return events

    def begin(self, name: SnapshotID) -> None:
        """Starts or resumes a file."""

        def job(folder: IncomingFolder) -> IncomingEvent:
            folder.open()
            return FileOpened(name, folder.received, folder.complete)

        self._starts_awaited += 1
        self.submit(_TransferStart)
        self.submit(lambda: self._use(IncomingFolder(self.root, self.cluster, name)))
        self.submit(lambda: self._on_folder(job))

    def write(self, offset: int, data: bytes | memoryview) -> None:
        """Appends the next chunk."""

        def job(folder: IncomingFolder) -> IncomingEvent:
            folder.write(offset, data)
            return ChunkWritten(folder.name, folder.received)

        self.submit(lambda: self._on_folder(job))

    def finish(self) -> None:
        """Verifies the complete file and makes it ready to install."""

        def job(folder: IncomingFolder) -> IncomingEvent:
            folder.finish()
            return FileCompleted(folder.name)

        self.submit(lambda: self._on_folder(job))

    def forget(self) -> None:
        """Closes the folder and leaves it on disk."""
        self.submit(lambda: self._use(None))

    def discard(self, applied: int) -> None:
        """Removes a snapshot that is obsolete because the database has reached `applied`."""

        def job() -> None:
            self._use(None)
            with suppress(OSError):
                remove_obsolete(self.root, applied)

        self.submit(job)

    def close(self) -> None:
        """Stops the thread. The received data stays for the next start."""
        self.forget()
        super().close()

    def _use(self, folder: IncomingFolder | None) -> None:
        if self._folder is not None:
            with suppress(OSError):
                self._folder.close()
        self._folder = folder

    def _on_folder(self, job: Callable[[IncomingFolder], IncomingEvent]) -> IncomingEvent | None:
        """Runs a job on the current folder, if there is one. Removes the folder after an error."""
        folder = self._folder
        if folder is None:
            return None
        try:
            return job(folder)
        except (OSError, DiskError, DecodeError, ConfigError) as error:
            self._use(None)
            with suppress(OSError):
                remove_folder(folder.path)
            return FileFailed(folder.name, str(error), isinstance(error, files.DiskFullError))
