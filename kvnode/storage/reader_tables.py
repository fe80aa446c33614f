"""Keeps LMDB's reader tables in memory instead of on the database's disk.

Every read transaction writes to the reader table, which LMDB normally maps from `lock.mdb`. A write
to a page that was written back waits for the disk, so a hanging disk would stop all reads, even of
cached data.

LMDB finds the table by adding "-lock" to the path that it opens, so symbolic links can put it
elsewhere. A node's processes open databases through such links in the run folder. The tables are
anonymous memory files of the supervisor, which no other program can remove. The database's writer
creates the links:

    RUN/data-00000001        -> DATA/member/state/00000001/data.mdb
    RUN/data-00000001-lock   -> /proc/SUPERVISOR/fd/N, or lock.mdb next to the database if all files
                               are in use or /proc is missing

Invariants:
  1. All processes that have a generation open at the same time used the same links. A reader in
     another table would see its pages reused.
  2. The links are created before the database is opened for writing, and removed after it is
     closed.
  3. No two generations share a table.

The databases of a stopped node are opened with their own `lock.mdb`, under exclusive locks.
"""

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

from kvnode.base.files.file_types import exists
from kvnode.base.system.system_calls import memfd_create
from kvnode.storage.layout import DATA, LOCK

COUNT = 16
"""The tables per node. This many generations can be open at once with a table in memory."""

_PREFIX, _SUFFIX = "data-", "-lock"


def create_files() -> list[int]:
    """Creates the empty memory files and returns their descriptors."""
    return [memfd_create("kvnode-readers") for _ in range(COUNT)]


def names_of(descriptors: Sequence[int]) -> list[str]:
    """Returns the paths through which child processes open the files."""
    return [f"/proc/{os.getpid()}/fd/{fd}" for fd in descriptors]


def database_link(run: str | Path, folder: Path) -> Path:
    """Returns the link through which a generation's database is opened."""
    return Path(run) / f"{_PREFIX}{folder.name}"


class ReaderTableLinks:
    """Manages the links in one run folder for the writer. `files` are the paths of the tables."""

    def __init__(self, run: str | Path, files: Sequence[str]) -> None:
        self.run = Path(run)
        self.files = tuple(files)

    def link(self, folder: Path, fresh: bool) -> Path:
        """Returns the link to a generation's database, creating it if needed.

        `fresh` means that no process has the database open, so existing links are replaced.
        """
        if fresh:
            self.unlink(folder)
        # A crash or a repair leaves links to deleted generations. The newest may still be read.
        dangling = sorted(link for link in self.run.glob(f"{_PREFIX}*[0-9]") if not exists(link))
        for link in dangling[:-1]:
            self.unlink(Path(link.name.removeprefix(_PREFIX)))
        link = database_link(self.run, folder)
        with contextlib.suppress(FileExistsError):
            Path(f"{link}{_SUFFIX}").symlink_to(self._unused_table() or folder.absolute() / LOCK)
        with contextlib.suppress(FileExistsError):
            link.symlink_to(folder.absolute() / DATA)
        return link

    def unlink(self, folder: Path) -> None:
        """Removes the links of a generation that no process has open."""
        link = database_link(self.run, folder)
        link.unlink(missing_ok=True)
        Path(f"{link}{_SUFFIX}").unlink(missing_ok=True)

    def _unused_table(self) -> str:
        """Returns a table that no generation uses, or "" if there is none."""
        taken = set()
        for table in self.run.glob(f"{_PREFIX}*{_SUFFIX}"):
            with contextlib.suppress(FileNotFoundError):  # another thread may be removing it
                taken.add(os.readlink(table))
        return next((f for f in self.files if f not in taken and os.path.exists(f)), "")
