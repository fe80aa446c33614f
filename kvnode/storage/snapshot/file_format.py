"""The format of a snapshot file: an LMDB database followed by a footer that identifies it.

Role: layout only.

The database comes first, so removing the footer turns a received file into a usable database.

     0  char[8] "KVNSNAP1"
     8  u32  version = 4
    12  u32  crc32c of the database
    16  u64  applied index
    24  u64  applied term
    32  u64  cluster id
    40  u64  id of the file, random: two copies at one index have different bytes
    48  u64  bytes of the database
    56  u32  zero
    60  u32  crc32c of the preceding 60 bytes

Worked example, a database of 4096 zero bytes, index 5, term 2, cluster 1, file 3:
`4b564e534e415031 04000000 8941f998`, the five numbers, `00000000 fd2bd877`.
"""

import struct
from typing import NamedTuple

from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.errors import DecodeError

MAGIC = b"KVNSNAP1"
VERSION = 4
_FOOTER = struct.Struct("<8sIIQQQQQI")
_CRC_BYTES = 4
FOOTER_BYTES = _FOOTER.size + _CRC_BYTES


class SnapshotID(NamedTuple):
    """Identifies a file. `file` distinguishes copies at one index; `size` includes the footer."""

    index: int  # type: ignore[assignment]
    term: int
    file: int
    size: int


class SnapshotFooter(NamedTuple):
    """The fields of the footer."""

    database_crc: int
    index: int  # type: ignore[assignment]
    term: int
    cluster: int
    file: int
    database_bytes: int

    def encode(self) -> bytes:
        """Returns the footer's bytes."""
        body = _FOOTER.pack(MAGIC, VERSION, *self, 0)
        return body + crc32c(body).to_bytes(_CRC_BYTES, "little")


def decode_footer(data: bytes) -> SnapshotFooter:
    """Decodes a footer. Errors: DecodeError if it is corrupt or not a footer."""
    if len(data) != FOOTER_BYTES or data[: len(MAGIC)] != MAGIC:
        raise DecodeError("not the tail of a snapshot file")
    if crc32c(data[:-_CRC_BYTES]) != int.from_bytes(data[-_CRC_BYTES:], "little"):
        raise DecodeError("the tail of a snapshot file is corrupt (CRC)")
    _, version, *fields, zero = _FOOTER.unpack_from(data)
    if version != VERSION or zero:
        raise DecodeError(
            f"the snapshot has storage format {version}, but this kvnode reads only format "
            f"{VERSION}: run the same version of kvnode on all members"
        )
    return SnapshotFooter(*fields)
