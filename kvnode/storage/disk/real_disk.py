"""The WAL's real disk: files, fsyncs, the writer thread and a thread for background work.

storage/wal/disk defines the interface, and the simulator has another implementation.
"""

import contextlib
import errno
import os
import secrets
from collections.abc import Buffer, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from kvnode._core.wal.wal_writer import LogWriter
from kvnode.base.files.atomic_file import fsync_dir, private
from kvnode.base.limits import KIB, MIB
from kvnode.storage.disk.disk_space import DiskSpace
from kvnode.storage.disk.files import write_at

FILL_SYNC_BYTES = MIB
# One write becomes one folio of the page cache. Fsyncing 400 bytes takes 165 us in a folio of 1 MiB
# and 153 us in one of this size.
FILL_BYTES = 64 * KIB


class RealDisk:
    """Handles are file descriptors. Files are 0600, folders 0700, links are not followed."""

    def __init__(self) -> None:
        self._pool: ThreadPoolExecutor | None = None

    def listdir(self, path: str) -> list[str]:
        return sorted(os.listdir(path))

    def mkdir(self, path: str) -> None:
        with contextlib.suppress(FileExistsError):
            os.mkdir(path, 0o700)
        # Call fsync even if it existed: an earlier process may have died before its fsync.
        self.fsync_dir(os.path.dirname(os.path.abspath(path)))

    def open(self, path: str, create: bool = False, write: bool = True) -> int:
        flags = os.O_RDWR if write else os.O_RDONLY
        if create:
            flags |= os.O_CREAT | os.O_EXCL
        return private(path, flags)

    def open_dir(self, path: str) -> int:
        return os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def close(self, handle: int) -> None:
        os.close(handle)

    def size(self, handle: int) -> int:
        return os.fstat(handle).st_size

    def read(self, handle: int, offset: int, size: int) -> Buffer:
        data = os.pread(handle, size, offset)
        while len(data) < size:
            more = os.pread(handle, size - len(data), offset + len(data))
            if not more:
                break
            data += more
        return data

    def pwrite(self, handle: int, offset: int, data: Buffer) -> None:
        write_at(handle, offset, memoryview(data))

    def fdatasync(self, handle: int) -> None:
        os.fdatasync(handle)

    def allocate(self, handle: int, size: int) -> None:
        try:
            os.posix_fallocate(handle, 0, size)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                raise
            if self.size(handle) < size:  # Recovery takes a short segment for a truncated one.
                os.ftruncate(handle, size)

    def can_spare(self, folder: str, size: int) -> bool:
        space = DiskSpace(folder)
        return space.free() >= size + 2 * space.headroom

    def fill_zeros(self, handle: int, size: int) -> None:
        zeros = memoryview(bytes(FILL_BYTES))
        for offset in range(0, size, FILL_BYTES):
            self.pwrite(handle, offset, zeros[: size - offset])
            if (offset + FILL_BYTES) % FILL_SYNC_BYTES == 0:
                # A single fsync at the end would stall the WAL's fsync while 64 MiB are written.
                os.fdatasync(handle)
        os.fsync(handle)

    def rename(self, src: str, dst: str) -> None:
        os.rename(src, dst)  # noqa: TID251

    def unlink(self, path: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)

    def fsync_dir(self, path: str) -> None:
        fsync_dir(path)

    def writer(self) -> LogWriter:
        return LogWriter()

    def background(self, call: Callable[..., Any], *args: Any) -> Future[Any]:
        if self._pool is None:
            self._pool = ThreadPoolExecutor(max_workers=1, thread_name_prefix="wal-background")
        return self._pool.submit(call, *args)

    def random_u32(self) -> int:
        return secrets.randbits(32)

    def shutdown(self) -> None:
        if self._pool is not None:
            self._pool.shutdown(wait=True)
            self._pool = None
