"""The file `flushed` of a generation: a position that its database has durably reached.

Applied entries first change only a memtable, and reach the database with its flush. After a power
cut, the entries since the last flush are applied again, so the WAL must keep them.

This file tells which segments of the WAL may be removed. Asking the database would mean opening it,
and it may be in use or corrupt. A generation is complete only once it has this file.

Invariants:
  1. The file is written after the database is durable, so the database is never older.
  2. A database that is older, or shorter, has lost data and is refused.

Little-endian:

    0  8 bytes  "KVNFLUSH"
    8  u32      version of the storage format = 5
    12 u64      applied index
    20 u64      applied term
    28 u64      length of data.mdb in bytes
    36 u32      crc32c of all preceding bytes

Example, without the CRC: index 300 in term 2, 65,536 bytes

    4b564e464c555348 05000000 2c01000000000000 0200000000000000 0000010000000000
"""

import os
import struct
from pathlib import Path
from typing import NamedTuple

from kvnode._core.bytes.crc32c import crc32c
from kvnode._core.mvcc.meta_values import applied_position
from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.errors import CorruptionError, require_format
from kvnode.storage.disk.files import write_durably

FLUSHED = "flushed"
MAGIC = b"KVNFLUSH"
VERSION = 5
BODY = struct.Struct("<8sIQQQ")
VERSION_END = 12  # every version has the magic and its number before this offset
CRC_BYTES = 4


class FlushPosition(NamedTuple):
    """The content of the file."""

    index: int  # type: ignore[assignment]
    term: int
    file_bytes: int

    def encode(self) -> bytes:
        body = BODY.pack(MAGIC, VERSION, *self)
        return body + crc32c(body).to_bytes(CRC_BYTES, "little")

    @staticmethod
    def decode(data: bytes, path: str = "") -> FlushPosition:
        """Errors: CorruptionError; ConfigError or NewerFormatError for another version."""
        body = data[:-CRC_BYTES]
        crc = int.from_bytes(data[-CRC_BYTES:], "little")
        if len(body) < VERSION_END or not body.startswith(MAGIC) or crc32c(body) != crc:
            raise CorruptionError("the position of the last flush is corrupt", path)
        require_format(path, int.from_bytes(body[len(MAGIC) : VERSION_END], "little"), VERSION)
        if len(body) != BODY.size:
            raise CorruptionError("the position of the last flush has a wrong header", path)
        _magic, _version, index, term, file_bytes = BODY.unpack(body)
        return FlushPosition(index, term, file_bytes)


def read_flushed(folder: Path) -> FlushPosition | None:
    """Returns a generation's position, or None if the generation is incomplete.

    Errors: CorruptionError; ConfigError or NewerFormatError for another storage format.
    """
    try:
        return FlushPosition.decode((folder / FLUSHED).read_bytes(), str(folder / FLUSHED))
    except FileNotFoundError:
        return None


def record(database: LmdbStore, folder: Path) -> FlushPosition:
    """Saves the position of the database's last commit. Blocking. Durability: on return."""
    with database.begin_read() as txn:
        flushed = FlushPosition(*applied_position(txn), os.path.getsize(folder / "data.mdb"))
    write_durably(folder / FLUSHED, flushed.encode())
    return flushed


def seal(database: LmdbStore, folder: Path) -> FlushPosition:
    """Makes a finished database file a complete generation. Blocking. Durability: on return."""
    database.sync()
    return record(database, folder)
