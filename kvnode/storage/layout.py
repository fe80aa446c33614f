"""The files in the state folder, and which generation of the database is current.

A defragmentation or a received snapshot creates the next generation, while readers still use the
old one. A generation is complete once it has the file `flushed`, which is written after the
database is durable, and removed before the database is deleted.

state/
  CURRENT        the number of the current generation, in a checked file (storage/disk/files)
  QUARANTINE     see storage/quarantine
  writer.lock    locked by the only writer for as long as it runs
  00000001/      a generation
    data.mdb     the database
    lock.mdb     LMDB's reader table; a running node keeps it elsewhere (storage/reader_tables)
    flushed      see storage/flush_position
    use.lock     locked shared by every process that uses the database, and exclusively while
                 a node takes it into use or deletes it
    snapshot     the generation came from another member and is about to become current
    verified     the scrubber has checked all of the database (storage/verification)
  previous/      the database that a snapshot has replaced, until the current one is verified
  N-T.incoming/  a snapshot at index N and term T, on its way in (storage/snapshot/receive)
  outgoing/      snapshots for other members (storage/snapshot/send)
"""

import logging
import os
import shutil
from contextlib import suppress
from pathlib import Path

from kvnode.base.errors import REPLACE_MEMBER, CorruptionError
from kvnode.base.files.atomic_file import rename_durably
from kvnode.base.files.file_types import exists
from kvnode.base.system.repeats import Repeats
from kvnode.storage.disk.files import read_checked, remove_durably, write_checked
from kvnode.storage.flush_position import FLUSHED, FlushPosition, read_flushed
from kvnode.storage.lmdb_series import refuse_other_series

log = logging.getLogger("storage")
_repeats = Repeats()

CURRENT = "CURRENT"
WRITER_LOCK = "writer.lock"
USE_LOCK = "use.lock"
DATA = "data.mdb"
LOCK = "lock.mdb"
INCOMING = ".incoming"
RECEIVED = "snapshot"
VERIFIED = "verified"
PREVIOUS = "previous"
NO_GENERATION = 0  # no folder has this number
FIRST_GENERATION = 1


def folder_of(root: Path, generation: int) -> Path:
    """Returns the folder of a generation."""
    return root / f"{generation:08d}"


def generation_name(index: int, term: int) -> str:
    """Returns the name of a snapshot, in its WAL record and in the receiver's folder."""
    return f"{index}-{term}"


def incoming_folder(root: Path, index: int, term: int) -> Path:
    """Returns the folder in which a snapshot is received."""
    return root / (generation_name(index, term) + INCOMING)


def generations(root: Path) -> list[int]:
    """Returns the numbers of all generation folders, including unfinished ones."""
    names = [entry.name for entry in os.scandir(root) if entry.is_dir(follow_symlinks=False)]
    return sorted(int(name) for name in names if len(name) == 8 and name.isdigit())


def current_generation(root: str | Path) -> int | None:
    """Returns the generation that CURRENT names, or None without it. Errors: CorruptionError."""
    text = read_checked(Path(root, CURRENT))
    return None if text is None else int(text)


def restore_current(root: Path) -> None:
    """Writes CURRENT again if it is missing or corrupt. Errors: those of `find_current`."""
    with suppress(CorruptionError):
        if current_generation(root) is not None:
            return
    if generation := find_current(root):
        log.warning(f"{root / CURRENT} was missing or corrupt, and is written again")
        set_current(root, generation)


def find_current(root: Path) -> int | None:
    """Returns the generation that CURRENT names, or else the only complete one, or None.

    That one was current, because a generation stays complete until CURRENT names another.
    Errors: CorruptionError if there are several, or if another one has been in use.
    """
    with suppress(CorruptionError):
        if (current := current_generation(root)) is not None:
            return current
    complete = [number for number in generations(root) if read_flushed(folder_of(root, number))]
    if len(complete) > 1:
        raise CorruptionError(
            f"{root / CURRENT} is missing or corrupt, and there are several generations: move all "
            f"away but the one that was in use, or {REPLACE_MEMBER}"
        )
    for number in set(generations(root)) - set(complete):
        # It may have been current, and a start would delete it as an unfinished generation.
        if exists(folder_of(root, number) / USE_LOCK):
            raise CorruptionError(
                f"{root / CURRENT} is missing or corrupt, and generation {number} has no file "
                f"{FLUSHED}: move it away if another one was in use, or {REPLACE_MEMBER}"
            )
    return complete[0] if complete else None


def next_generation(root: Path) -> int:
    """Returns a number above those of all generations."""
    return max([current_generation(root) or NO_GENERATION, *generations(root)]) + 1


def require_flushed(folder: Path) -> FlushPosition:
    """Returns a generation's position. Errors: CorruptionError if it is missing or corrupt."""
    saved = read_flushed(folder)
    if saved is None:
        raise CorruptionError(f"a generation without the file {FLUSHED} can't be used", str(folder))
    return saved


def refuse_other_format(root: str) -> None:
    """Refuses a database of another storage format or LMDB series, without changing any file.

    Errors: ConfigError or NewerFormatError. Corruption is left for whoever opens the database.
    """
    with suppress(CorruptionError, OSError):
        folder = folder_of(Path(root), find_current(Path(root)) or NO_GENERATION)
        refuse_other_series(folder / DATA)
        read_flushed(folder)


def set_current(root: Path, generation: int) -> None:
    """Makes every later start use this generation. Durability: on return."""
    require_flushed(folder_of(root, generation))
    write_checked(root / CURRENT, str(generation))


def has_snapshot(root: Path, index: int, term: int) -> bool:
    """Returns whether this snapshot was completely received. Errors: CorruptionError."""
    saved = read_flushed(incoming_folder(root, index, term))
    return saved is not None and (saved.index, saved.term) == (index, term)


def remove_folder(folder: Path) -> None:
    """Removes a snapshot or a generation that is not current. Readers keep their open database.

    If the removal is not permitted, it only logs a warning, because the folder just takes space.
    """
    with suppress(PermissionError):
        # Without this file, a half-deleted folder can't be mistaken for a usable one.
        remove_durably(folder / FLUSHED)
        shutil.rmtree(folder, ignore_errors=True)
    if exists(folder) and _repeats.should_log(folder):
        log.warning(
            f"can't remove {folder}, which is no longer needed: check its files and the disk"
        )


def undo_install(folder: Path, current: int) -> None:
    """Renames the folder back to an incoming snapshot if a crash interrupted its installation.

    Consensus then requests the installation again.
    """
    root = folder.parent
    if exists(folder / RECEIVED):
        saved = read_flushed(folder)
        used = read_flushed(folder_of(root, current))
        if saved is not None and used is not None and saved.index > used.index:
            remove_durably(folder / LOCK)
            rename_durably(folder, incoming_folder(root, saved.index, saved.term))
