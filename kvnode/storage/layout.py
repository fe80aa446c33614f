"""The files in the state folder, and which generation of the database is current.

    state/
      CURRENT        the number of the current generation, as text; replaced by rename
      QUARANTINE     see storage/quarantine
      writer.lock    locked by the only writer for as long as it runs
      00000001/      a generation
        data.mdb     the database
        lock.mdb     LMDB's reader table; a running node keeps it elsewhere (storage/reader_tables)
        flushed      see storage/flushed
        use.lock     locked shared by every process that uses the database, and exclusively while
                     a node takes it into use or deletes it
        snapshot     the generation came from another member and is about to become current
      N-T.incoming/  a snapshot at index N and term T, on its way in (storage/snapshot/receive)
      outgoing/      snapshots for other members (storage/snapshot/send)
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

from kvnode.base.atomic_file import fsync_dir
from kvnode.base.errors import CorruptionError
from kvnode.storage.files import remove_durably, write_durably
from kvnode.storage.flushed import FLUSHED, Flushed, read_flushed
from kvnode.storage.snapshot.file_format import generation_name

CURRENT = "CURRENT"
WRITER_LOCK = "writer.lock"
USE_LOCK = "use.lock"
DATA = "data.mdb"
LOCK = "lock.mdb"
INCOMING = ".incoming"
RECEIVED = "snapshot"
REJOIN = "remove the data directory of this member and let it rejoin"


def folder_of(root: Path, generation: int) -> Path:
    """Returns the folder of a generation."""
    return root / f"{generation:08d}"


def incoming_folder(root: Path, index: int, term: int) -> Path:
    """Returns the folder in which a snapshot is received."""
    return root / (generation_name(index, term) + INCOMING)


def generations(root: Path) -> list[int]:
    """Returns the numbers of all generation folders, including unfinished ones."""
    names = [entry.name for entry in os.scandir(root) if entry.is_dir(follow_symlinks=False)]
    return sorted(int(name) for name in names if len(name) == 8 and name.isdigit())


def current_generation(root: str | Path) -> int | None:
    """Returns the generation that CURRENT names, or None if there is no such file."""
    path = Path(root) / CURRENT
    try:
        text = path.read_bytes()
    except FileNotFoundError:
        return None
    if not text.strip().isdigit():
        raise CorruptionError("CURRENT does not contain a generation number", str(path))
    return int(text)


def next_generation(root: Path) -> int:
    """Returns a number above those of all generations."""
    return max([current_generation(root) or 0, *generations(root)]) + 1


def require_flushed(folder: Path) -> Flushed:
    """Returns a generation's position. Errors: CorruptionError if it is missing or damaged."""
    saved = read_flushed(folder)
    if saved is None:
        raise CorruptionError(f"a generation without the file {FLUSHED} can't be used",
                              str(folder))
    return saved


def refuse_other_format(root: str) -> None:
    """Errors: ConfigError or NewerFormatError. Damage is left for the applier to handle."""
    with suppress(CorruptionError, OSError):
        read_flushed(folder_of(Path(root), current_generation(root) or 0))


def set_current(root: Path, generation: int) -> None:
    """Makes every later start use this generation. Durability: on return."""
    require_flushed(folder_of(root, generation))
    write_durably(root / CURRENT, f"{generation}\n".encode())


def has_snapshot(root: Path, index: int, term: int) -> bool:
    """Returns whether this snapshot was completely received. Errors: CorruptionError."""
    saved = read_flushed(incoming_folder(root, index, term))
    return saved is not None and (saved.index, saved.term) == (index, term)


def remove_folder(folder: Path) -> None:
    """Removes a snapshot or a generation that is not current. Readers keep their open database."""
    # Without this file, a half-deleted folder can't be mistaken for a usable one.
    remove_durably(folder / FLUSHED)
    shutil.rmtree(folder, ignore_errors=True)


def undo_install(folder: Path, current: int) -> None:
    """Renames the folder back to an incoming snapshot if a crash interrupted its installation.

    Consensus then requests the installation again.
    """
    root = folder.parent
    if (folder / RECEIVED).exists():
        saved, used = read_flushed(folder), read_flushed(folder_of(root, current))
        if saved is not None and used is not None and saved.index > used.index:
            remove_durably(folder / LOCK)
            os.rename(folder, incoming_folder(root, saved.index, saved.term))
            fsync_dir(root)
