"""Reads the bytes of a file in blocks, and decompresses gzip on the way.

A gzip file can expand a thousandfold, and all of it may be one line. So the limit on expansion is
checked here, below the readers of lines.
"""

import shutil
import zlib
from collections.abc import Iterator
from gzip import BadGzipFile, GzipFile
from typing import BinaryIO, NamedTuple

from kvnode.pipeline.formats.detection import without_gzip_suffix
from kvnode.pipeline.formats.reading import EXPANSION_FACTOR, Allowance, FormatError
from kvnode.pipeline.spool import TemporaryFile

_GZIP_MAGIC = b"\x1f\x8b"
_BLOCK_BYTES = 64 << 10
_TOO_LARGE = (
    f"compression makes the source too large: over {EXPANSION_FACTOR} times its size. If you trust "
    "a gzip file, decompress it with `gzip -dc FILE > OUTPUT`, and import that file instead"
)


class Content(NamedTuple):
    """The first block of a file, and the others. Reading those may raise FormatError."""

    start: bytes
    rest: Iterator[bytes]
    is_compressed: bool


def read_content(file: BinaryIO, path: str, allowance: Allowance, keeps_gzip: bool) -> Content:
    """Adds the file's size to the allowance. Errors: FormatError for gzip that is not sound."""
    start = file.read(_BLOCK_BYTES)
    # The name decides only if the file is too short to tell.
    is_gzip = start.startswith(_GZIP_MAGIC) if start[1:] else without_gzip_suffix(path) != path
    if is_gzip and not keeps_gzip:
        blocks = _decompressed(start, file, allowance)
        return Content(next(blocks, b""), blocks, is_compressed=True)
    allowance.add_input(len(start))
    # A terminal reports the end of its input only once, so a short block must be the last.
    rest = _blocks(file, allowance) if len(start) == _BLOCK_BYTES else iter(())
    return Content(start, rest, is_compressed=False)


def _blocks(file: BinaryIO, allowance: Allowance) -> Iterator[bytes]:
    while block := file.read(_BLOCK_BYTES):
        allowance.add_input(len(block))
        yield block


def _decompressed(start: bytes, rest: BinaryIO, allowance: Allowance) -> Iterator[bytes]:
    if not start:  # GzipFile would accept it
        raise _corrupt("it is empty")
    # The limit depends on the whole size, which a pipe reveals only at its end.
    with TemporaryFile() as copy:
        copy.write(start)
        shutil.copyfileobj(rest, copy)
        allowance.add_input(copy.tell(), _TOO_LARGE)
        copy.seek(0)
        try:
            with GzipFile(fileobj=copy, mode="rb") as file:
                while block := file.read(_BLOCK_BYTES):
                    allowance.charge(len(block), account="gzip")
                    yield block
        except EOFError:
            raise _corrupt("it ends too early") from None
        except BadGzipFile, zlib.error:
            raise _corrupt("its data or checksum is wrong, or other data follows it") from None


def _corrupt(evidence: str) -> FormatError:
    return FormatError(
        0, f"this gzip file is truncated or corrupt: {evidence}; download or create it again"
    )
