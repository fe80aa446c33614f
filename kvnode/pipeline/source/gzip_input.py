"""Decompresses a gzip file while it is read.

A file can expand a thousandfold, and all of it may be one line. So the limit on expansion is
checked here, below the readers of lines.
"""

from __future__ import annotations

import shutil
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from gzip import BadGzipFile, GzipFile
from io import BufferedReader, RawIOBase
from tempfile import SpooledTemporaryFile
from typing import Any, BinaryIO

from kvnode.base.limits import PIPELINE_SPOOL_BYTES
from kvnode.pipeline.formats.detection import without_gzip_suffix
from kvnode.pipeline.formats.tree import DocumentError
from kvnode.pipeline.source.collector import Collector

_MAGIC = b"\x1f\x8b"
_READ_BYTES = 64 << 10


def is_gzip(path: str, start: bytes) -> bool:
    """Returns whether a file is gzip. Its name decides only if it is too short to tell."""
    if len(start) < len(_MAGIC):
        return without_gzip_suffix(path) != path
    return start.startswith(_MAGIC)


@contextmanager
def decompressed(start: bytes, rest: BinaryIO, out: Collector) -> Iterator[BinaryIO]:
    """Opens the content of the current file of `out`, of which `start` was already read.

    Errors, also of each read: DocumentError if it is truncated or corrupt, or expands too much.
    """
    if not start:  # GzipFile would accept it
        raise _corrupt("it is empty")
    # The limit depends on the whole size, which a pipe reveals only at its end.
    with SpooledTemporaryFile(PIPELINE_SPOOL_BYTES) as copy:
        copy.write(start)
        shutil.copyfileobj(rest, copy)
        out.mark_compressed(copy.tell())
        copy.seek(0)
        with GzipFile(fileobj=copy, mode="rb") as file:
            yield BufferedReader(_LimitedReader(file, out), _READ_BYTES)


class _LimitedReader(RawIOBase):
    def __init__(self, file: GzipFile, out: Collector) -> None:
        self._file = file
        self._out = out

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        try:
            size = self._file.readinto(buffer)
        except EOFError:
            raise _corrupt("it ends too early") from None
        except (BadGzipFile, zlib.error):
            raise _corrupt("its data or checksum is wrong, or other data follows it") from None
        self._out.charge_decompressed(size)
        return size


def _corrupt(evidence: str) -> DocumentError:
    return DocumentError(
        0, f"this gzip file is truncated or corrupt: {evidence}; download or create it again"
    )
