"""Opens an etcd database file: a snapshot with its checksum, or the file in a data directory.

Invariant: `check` detects truncation and any changed byte.
"""

import hashlib
import os
import stat
from pathlib import Path
from typing import BinaryIO

from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.files.folders import scratch
from kvnode.base.limits import MIB
from kvnode.base.progress import Progress, no_progress
from kvnode.etcd_snapshot.bolt_reader import BoltReader
from kvnode.etcd_snapshot.meta_bucket import read_meta
from kvnode.etcd_snapshot.summary import summarize

_DIGEST_BYTES = 32
_SECTOR_BYTES = 512  # a database's size is a multiple, so a remainder of 32 is the checksum


class EtcdDatabaseFile:
    """An open database file. Opening raises CallerError or CorruptionError."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path)
        try:
            self._fd = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        except OSError as error:
            raise CallerError(f"{self.path} can't be opened: {error.strerror}") from None
        size = os.fstat(self._fd).st_size
        self.has_checksum = size % _SECTOR_BYTES == _DIGEST_BYTES
        self.bytes = size - _DIGEST_BYTES if self.has_checksum else size
        try:
            if not stat.S_ISREG(os.fstat(self._fd).st_mode):
                raise CallerError(
                    f"{self.path} is not a regular file: give a file that "
                    "`kvnode snapshot save` has written"
                )
            if not size:
                raise CorruptionError("the file is empty", str(path))
            self.file = BoltReader(self._fd, self.bytes, path)
        except BaseException:
            self.close()
            raise

    def checksum(self) -> bytes:
        """Returns the SHA-256 that the file ends with, unverified. It is empty if there is none."""
        return os.pread(self._fd, _DIGEST_BYTES, self.bytes)

    def digest(self, progress: Progress = no_progress) -> bytes:
        """Computes the SHA-256 of the database. Blocking, without the GIL."""
        digest = hashlib.sha256()
        at = 0
        while chunk := os.pread(self._fd, min(MIB, self.bytes - at), at):
            digest.update(chunk)
            at += len(chunk)
            progress("verifying", at, self.bytes)
        return digest.digest()

    def check(self, progress: Progress = no_progress) -> None:
        """Verifies the file's checksum. Blocking, without the GIL. Errors: CorruptionError."""
        if not self.has_checksum:
            raise CorruptionError(
                "the snapshot has no checksum: it is truncated or was copied from a data "
                "directory. To restore a copy, use --skip-hash-check",
                str(self.path),
                self.bytes,
            )
        if self.digest(progress) != self.checksum():
            raise CorruptionError(
                "the snapshot is corrupt: it does not match its checksum; use another snapshot",
                str(self.path),
            )

    def summary(self) -> dict[str, int | str]:
        """Returns the fields of `etcdutl snapshot status`.

        Blocking. Errors: CorruptionError, OSError.
        """
        with scratch() as key_file:
            crc, revision, keys = summarize(self.file, key_file)
        return {
            "hash": crc,
            "revision": revision,
            "totalKey": keys,
            "totalSize": self.file.pages * self.file.page_bytes,
            "version": read_meta(self.file).version,
        }

    def close(self) -> None:
        """Closes the file if it is still open."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def open_scratch_file(file: BinaryIO) -> EtcdDatabaseFile:
    """Opens the snapshot in an open file that has no name."""
    file.flush()
    return EtcdDatabaseFile(f"/proc/self/fd/{file.fileno()}")
