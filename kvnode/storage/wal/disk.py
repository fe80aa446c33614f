"""The disk interface of the WAL. storage/disk/real_disk.py and the simulator implement it.

Handles are small integers. Any call may raise OSError, and `pwrite` writes everything or raises.
Only `DiskWriter` and `BackgroundJob` run in the background, so the WAL itself has no thread, clock
or randomness.
"""

from collections.abc import Buffer, Callable
from typing import Any, Protocol

from kvnode.base.errors import DiskError


class NoSpaceError(DiskError):
    """There is no disk space for another segment. Nothing was saved, so the call can be retried."""


class LogFailedError(DiskError):
    """A write or fsync of the WAL failed. It is never retried, and the process must exit."""


class DiskWriter(Protocol):
    """Writes and fsyncs in order. The contract is in _core/wal/wal_writer.pyx."""

    @property
    def error(self) -> tuple[int, str] | None: ...
    def submit(
        self, handle: int, offset: int, data: Buffer, mark_bytes: int = 0, here: bool = False
    ) -> int: ...
    def rename(self, src: str, dst: str, folder: int) -> int: ...
    def fileno(self) -> int: ...
    def completed(self) -> int: ...
    def stalled_us(self) -> int: ...
    def close(self) -> None: ...


class BackgroundJob(Protocol):
    """A background call. Jobs run one at a time, in the order of submission."""

    def done(self) -> bool: ...
    def result(self) -> Any: ...


class Disk(Protocol):
    def listdir(self, path: str) -> list[str]: ...
    def mkdir(self, path: str) -> None:
        """Create the folder unless it exists, and fsync its parent."""

    def open(self, path: str, create: bool = False, write: bool = True) -> int: ...
    def open_dir(self, path: str) -> int: ...
    def close(self, handle: int) -> None: ...
    def size(self, handle: int) -> int: ...
    def read(self, handle: int, offset: int, size: int) -> Buffer:
        """Read `size` bytes, or fewer at the end of the file."""

    def pwrite(self, handle: int, offset: int, data: Buffer) -> None: ...
    def fdatasync(self, handle: int) -> None: ...
    def allocate(self, handle: int, size: int) -> None:
        """Reserve blocks up to `size`, so that a full disk fails now rather than during a write."""

    def fill_zeros(self, handle: int, size: int) -> None:
        """Write zeros up to `size` and fsync, so that later overwrites change no metadata."""

    def can_spare(self, folder: str, size: int) -> bool:
        """Return whether the disk would still have ample space after `size` more bytes."""

    def rename(self, src: str, dst: str) -> None: ...
    def unlink(self, path: str) -> None: ...
    def fsync_dir(self, path: str) -> None: ...
    def writer(self) -> DiskWriter: ...
    def background(self, call: Callable[..., Any], *args: Any) -> BackgroundJob: ...
    def random_u32(self) -> int: ...
    def shutdown(self) -> None:
        """Wait for the background jobs and stop their thread."""


def open_existing(disk: Disk, path: str, write: bool) -> int:
    """Returns a handle of a used or preallocated segment. Errors: DiskError if not permitted."""
    try:
        return disk.open(path, write=write)
    except PermissionError as error:
        raise DiskError(
            f"{path} can't be opened ({error.strerror}): check the file's permissions and "
            "attributes"
        ) from error
