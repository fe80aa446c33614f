"""Writes files with either release series of LMDB. The package `lmdb` contains both."""

import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

import lmdb

from kvnode._core.storage.lmdb_store import TREE_NAMES, engine_version
from kvnode.base.limits import GIB

RELEASED = "0.9"
OWN, OTHER = ("0.9", "1.0") if engine_version().startswith("LMDB 0.") else ("1.0", "0.9")
REFUSAL = f"was written with LMDB {OTHER}, but this kvnode uses LMDB {OWN}"


def empty_database(series: str) -> bytes:
    """Returns a file that consists of the two meta pages."""
    with TemporaryDirectory() as folder:
        lmdb.open(folder, lib_version=int(series[0])).close()
        return Path(folder, "data.mdb").read_bytes()


def convert(data: Path, series: str) -> None:
    """Writes the trees of a database again with `series`."""
    with TemporaryDirectory() as folder:
        trees = len(TREE_NAMES)
        with (
            lmdb.open(
                str(data), GIB, subdir=False, readonly=True, lock=False, max_dbs=trees
            ) as old,
            lmdb.open(folder, GIB, max_dbs=trees, lib_version=int(series[0])) as new,
        ):
            for name in TREE_NAMES[: old.stat()["entries"]]:
                source, target = old.open_db(name, create=False), new.open_db(name)
                with old.begin(source) as read, new.begin(target, write=True) as write:
                    write.cursor().putmulti(read.cursor())
        # A file that is shorter than at its last flush would count as corrupt.
        data.write_bytes(Path(folder, "data.mdb").read_bytes().ljust(data.stat().st_size, b"\0"))


def convert_databases(folder: Path) -> None:
    """Makes the released data directories in `folder` readable for this build."""
    if OWN != RELEASED:
        for data in folder.glob("*/member/state/*/data.mdb"):
            convert(data, OWN)


def unpack_release(release: Path, folder: Path) -> None:
    """Unpacks the files of a folder in tests/data, with a database that this build can read."""
    shutil.unpack_archive(release / "files.tar.xz", folder)
    convert_databases(folder)
