"""The logging handler for a file in --log-outputs, which all processes of a node append to.

Each record is a single append, so lines never interleave. If another process or logrotate renames
the file, the next record starts a new one.

With --enable-log-rotation, a full file is renamed as in etcd: kvnode.log becomes
kvnode-2026-01-31T23-59-59.000000.log. Expired files are then deleted. Files are never compressed.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import logging
import os
import time
from datetime import UTC, datetime
from logging.handlers import WatchedFileHandler

from kvnode.config.node_config import LogRotation

DAY_SECONDS = 86400


class LogFile(WatchedFileHandler):
    """Appends to `path`. Raises OSError when it can't be opened."""

    def __init__(self, path: str, rotation: LogRotation | None = None) -> None:
        super().__init__(path, encoding="utf-8")
        self.rotation = rotation

    def emit(self, record: logging.LogRecord) -> None:
        """Writes a record, after rotating the file if it is full."""
        if self.rotation is not None and self.stream is not None:
            with contextlib.suppress(OSError):
                self._rotate(self.stream.fileno(), self.rotation)
        super().emit(record)

    def _rotate(self, fd: int, rotation: LogRotation) -> None:
        if os.fstat(fd).st_size < rotation.size_bytes:
            return
        fcntl.lockf(fd, fcntl.LOCK_EX)
        try:
            if not os.path.samestat(os.fstat(fd), os.stat(self.baseFilename)):
                return  # Another process has already rotated it.
            base, extension = os.path.splitext(self.baseFilename)
            now = datetime.now(None if rotation.local_time else UTC)
            os.rename(self.baseFilename, f"{base}-{now:%Y-%m-%dT%H-%M-%S.%f}{extension}")
            old = sorted(glob.glob(f"{glob.escape(base)}-????-??-??T*{glob.escape(extension)}"))
            surplus = old[: -rotation.backups] if rotation.backups else []
            oldest = time.time() - rotation.age_days * DAY_SECONDS if rotation.age_days else 0
            for path in old:
                if path in surplus or os.stat(path).st_mtime < oldest:
                    os.unlink(path)
        finally:
            fcntl.lockf(fd, fcntl.LOCK_UN)
