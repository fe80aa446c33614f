"""Recognizes a database that another release series of LMDB has written.

The series 0.9 and 1.0 can't read each other's files, and report them just like corrupt ones. A
build from source uses the system's library, so an upgrade of the system can change the series.
LMDB has no function that tells a file's series, so this module reads the header.

A file starts with two meta pages. Each has these fields, after a page header of 16 bytes in the
series 0.9, and of 24 bytes in 1.0:

     0  u32  0xBEEFC0DE
     4  u32  the version of the data: 1 in the series 0.9, and 3 in 1.0
    24  u32  the size of a page

Example: a file of 1.0 with pages of 4 KiB has `dec0efbe 03000000` at the offsets 24 and 4,120.

Invariant: a file belongs to a series only if both meta pages say so. So a single corrupt page never
passes for another series.
"""

import struct
from pathlib import Path
from typing import NamedTuple

from kvnode._core.storage.lmdb_store import engine_version
from kvnode.base.errors import ConfigError
from kvnode.base.limits import KIB

MAGIC = 0xBEEFC0DE
META = struct.Struct("<II16xI")
PAGE_BYTES_MAX = 64 * KIB
GUIDE = "docs/guides/troubleshooting.md#the-lmdb-version-has-changed"


class Series(NamedTuple):
    """A release series of LMDB."""

    name: str
    page_header_bytes: int
    data_version: int

    def has_written(self, start: bytes) -> bool:
        """Returns whether a file that starts with these bytes belongs to this series."""
        try:
            magic, version, page_bytes = first = META.unpack_from(start, self.page_header_bytes)
            second = META.unpack_from(start, page_bytes + self.page_header_bytes)
        except struct.error:  # The file is too short.
            return False
        return (magic, version) == (MAGIC, self.data_version) and page_bytes > 0 and second == first


OLDER = Series("0.9", page_header_bytes=16, data_version=1)
NEWER = Series("1.0", page_header_bytes=24, data_version=3)
OWN, OTHER = (OLDER, NEWER) if engine_version().startswith("LMDB 0.") else (NEWER, OLDER)

DATABASE_REMEDY = (
    f"Use a kvnode that is built with LMDB {OTHER.name}, or move the data with "
    "`kvnode snapshot save` on such a build and a restore"
)
# Changing the build is not enough here, because the other build can't read the member's database.
SNAPSHOT_REMEDY = (
    "All members need the same series: replace this member with a new one whose kvnode is built "
    f"with LMDB {OTHER.name}"
)


def refuse_other_series(path: Path, what: str = "", remedy: str = DATABASE_REMEDY) -> None:
    """Raises ConfigError if the other series has written the file. `what` replaces its name there.

    Any other file passes, even an unreadable one, because LMDB reports what is wrong with it.
    """
    try:
        with path.open("rb") as file:
            start = file.read(2 * PAGE_BYTES_MAX)
    except OSError:
        return
    if OTHER.has_written(start):
        raise ConfigError(
            f"{what or path} was written with LMDB {OTHER.name}, but this kvnode uses LMDB "
            f"{OWN.name}, which can't read it. {remedy} ({GUIDE})"
        )
