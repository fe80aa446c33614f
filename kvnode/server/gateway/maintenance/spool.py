"""A queue of bytes in a file without a name. Only one thread may use it.

It holds the part of a snapshot that a slow client has not read yet. So the export can end its read
transaction early, without keeping the snapshot in memory.

The file is created by the first `push`. It disappears with its process, so nothing has to be
cleaned up after a crash. All methods block on the disk and may raise OSError.

Invariant: at most SYNC_BYTES wait for writeback. More would delay the Raft log's fsync.
"""

import os
import tempfile
from io import FileIO

from kvnode.base.limits import MIB
from kvnode.storage.disk.files import truncate_slowly

SYNC_BYTES = MIB


class Spool:
    """`size` bytes have been pushed, of which `unread` have not been popped yet."""

    def __init__(self, folder: str) -> None:
        self.folder = folder
        self.file: FileIO | None = None
        self.size = 0
        self.unread = 0
        self.synced = 0

    def push(self, data: bytes) -> None:
        """Append `data`. After an error the queue is unchanged."""
        if self.file is None:
            self.file = tempfile.TemporaryFile(buffering=0, dir=self.folder)  # noqa: SIM115
        end = self.size + len(data)
        if os.pwrite(self.file.fileno(), data, self.size) != len(data):
            raise OSError("the disk is full")
        if end - self.synced >= SYNC_BYTES:
            os.fdatasync(self.file)
            self.synced = end
        self.size = end
        self.unread += len(data)

    def pop(self, bytes_max: int) -> bytes:
        """Remove and return the oldest bytes. The queue must not be empty."""
        assert self.file is not None and self.unread
        data = os.pread(self.file.fileno(), min(bytes_max, self.unread), self.size - self.unread)
        if not data:
            raise OSError("the temporary file was truncated")
        self.unread -= len(data)
        return data

    def close(self) -> None:
        """Give the disk space back in steps, because all at once would delay the WAL's fsync."""
        if self.file is not None:
            with self.file:
                truncate_slowly(self.file.fileno())
