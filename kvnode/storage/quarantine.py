"""The quarantine file, which records that a member's database is corrupt.

A member in quarantine serves no client, and waits for a copy of the leader's database.

Role: the file `QUARANTINE` next to CURRENT names a generation that must not be read or written. It
exists, across restarts, from the moment corruption is found until another member's snapshot has
replaced the database. It has a checksum (storage/disk/files), and three lines:

    the generation and its applied index
    the reason
    the member table in hexadecimal, or nothing if it is unknown

Invariants:
  1. The quarantine file is durable before the applier reports to consensus that it is in
     quarantine.
  2. A quarantine file for a generation that is not current is obsolete: the process crashed after
     the switch and before it removed the quarantine file.
  3. The corrupt generation stays until the new one is current, and its database until that one is
     verified (storage/verification), because it may be the best copy.

To end a quarantine by hand when no healthy member is left, stop the node and remove the file.
"""

from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import NamedTuple

from kvnode.base.errors import CorruptionError, DiskError
from kvnode.base.failpoint import hit
from kvnode.storage import layout
from kvnode.storage.disk.files import read_checked, remove_durably, write_checked
from kvnode.storage.generation import adopt
from kvnode.storage.memtable_registry import MemtableRegistry
from kvnode.storage.store import flushed_index, lock_writer

QUARANTINE_FILE = "QUARANTINE"


class QuarantineFile(NamedTuple):
    """The content of the file."""

    generation: int
    applied: int
    why: str
    members: bytes = b""


def write_quarantine(root: str | Path, index: int, why: str, members: bytes = b"") -> None:
    """Makes every later start of this member begin in quarantine. Durability: on return.

    `members` is the member table, which can't be read from the database during the quarantine.
    """
    layout.restore_current(Path(root))
    with suppress(OSError, DiskError):
        index = max(index, flushed_index(root))
    write_exact_quarantine(root, index, why, members)


def write_exact_quarantine(root: str | Path, index: int, why: str, members: bytes = b"") -> None:
    """Like `write_quarantine`, but does not raise `index` to that of the database's last flush."""
    generation = layout.current_generation(root) or layout.NO_GENERATION
    text = f"{generation} {index}\n{' '.join(why.split())}\n{members.hex()}"
    write_checked(Path(root, QUARANTINE_FILE), text)
    hit("quarantine-written")


def read_quarantine(root: str | Path) -> QuarantineFile | None:
    """Returns the active quarantine file and removes an obsolete one. A corrupt one is active."""
    try:
        text = read_checked(Path(root, QUARANTINE_FILE))
    except CorruptionError:
        current = layout.current_generation(root) or layout.NO_GENERATION
        return QuarantineFile(current, applied=0, why="the quarantine file itself is corrupt")
    if text is None:
        return None
    numbers, why, members = text.split("\n")
    generation, applied = map(int, numbers.split())
    if generation != (layout.current_generation(root) or layout.NO_GENERATION):
        remove_durably(Path(root, QUARANTINE_FILE))
        return None
    return QuarantineFile(generation, applied, why, bytes.fromhex(members))


def prepare_repair(
    root: Path, quarantine_file: QuarantineFile, registry: MemtableRegistry
) -> FileIO:
    """Cleans up interrupted builds and installations. Returns the writer's lock."""
    lock = lock_writer(root)
    registry.keep_only(quarantine_file.generation)
    for number in layout.generations(root):
        if number != quarantine_file.generation:
            with suppress(CorruptionError, OSError):
                layout.undo_install(layout.folder_of(root, number), quarantine_file.generation)
            layout.remove_folder(layout.folder_of(root, number))
    return lock


def repair(root: Path, index: int, term: int) -> int:
    """Makes a received snapshot current and ends the quarantine. Returns the new generation.

    No process may have the new database open. Durability: on return.
    Errors: CorruptionError if the snapshot is missing, OSError.
    """
    number = adopt(root, index, term, "the corrupt database stays until the leader sends another")
    hit("repair-renamed")
    layout.set_current(root, number)
    hit("repair-switched")
    (layout.folder_of(root, number) / layout.RECEIVED).unlink(missing_ok=True)
    remove_durably(root / QUARANTINE_FILE)
    return number
