"""Merges the small files of finished hours into large files.

The archiver writes a small file of changes every second. In 30 days that would be 2.6 million
files, each with a request of its own in a restore. Merging leaves about 720. It copies the stored
bytes as they are, so it needs no private key. There is only one level of merging, because further
levels would only copy the same bytes again.

A merged file is an index in ASCII, an empty line, and then the stored bytes of the small files:

    kvnode merged changes 2             the format
    NAME-OF-THE-FIRST.zst.age 412       a small file's name, and its size in bytes
    NAME-OF-THE-SECOND.zst.age 398

    <412 bytes><398 bytes>

Each small file keeps its own checksum, so a flipped bit in it does not spoil the others.

Invariants:
  1. A small file is removed only after a merged file with all its revisions has been read back
     and verified. So a merge may be killed at any moment.
  2. The same small files give the same merged file. If two archivers choose different ones, their
     merged files overlap, which does no harm.
  3. Times decide only where a merged file ends. A wrong clock can't make a merge lose anything.
  4. The small files with a timeline's last revision stay, even if they are merged. Before each
     write, an archiver lists only the small files to see where the timeline ends.
"""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby, takewhile

from kvnode.backup.files.changes import (
    FORMAT,
    MERGED,
    SMALL,
    ChangeFile,
    FileRun,
    list_files,
    maybe_parse,
    runs_of,
    scan,
)
from kvnode.backup.files.compressed_files import check_sum
from kvnode.backup.files.parallel_fetch import fetch_ahead
from kvnode.backup.files.storage import ColdStorageError, Storage
from kvnode.base.errors import CorruptionError, require_format
from kvnode.base.limits import MIB

HOUR_MS = 3_600_000
MERGED_BYTES_MAX = 16 * MIB
SMALL_BYTES_MAX = 2 * MIB
"""A larger file stays as it is. To copy it would cost much, and save few requests."""
_TITLE = "kvnode merged changes "

StoredFile = tuple[ChangeFile, bytes]
"""A file and its stored bytes."""


def encode_merged(small: Sequence[StoredFile]) -> StoredFile:
    """Joins small files, which are ordered by revision and have no hole."""
    files = [file for file, _ in small]
    index = "".join(f"{file.name.rpartition('/')[2]} {len(data)}\n" for file, data in small)
    stored = b"".join([f"{_TITLE}{FORMAT}\n{index}\n".encode(), *(data for _, data in small)])
    newest = max(files, key=lambda file: file.last)
    merged = newest._replace(first=files[0].first, start_ms=files[0].start_ms, size=len(stored))
    name = f"{merged.label(MERGED)}-{hashlib.sha256(stored).hexdigest()}.{MERGED}"
    return merged._replace(name=name), stored


def decode_merged(merged: ChangeFile, stored: bytes) -> list[StoredFile]:
    """Returns the small files, which the caller must check.

    Errors: CorruptionError, NewerFormatError.
    """
    small = []
    try:
        index_bytes = stored.index(b"\n\n")
        title, *lines = stored[:index_bytes].decode().split("\n")
        require_format(merged.name, int(title.removeprefix(_TITLE)), FORMAT)
        offset = index_bytes + 2
        for line in lines:
            name, size = line.split(" ")
            file = maybe_parse(merged.timeline, SMALL, name, int(size))
            if file is None or file.size <= 0:
                raise ValueError(line)
            small.append((file, stored[offset : offset + file.size]))
            offset += file.size
    except ValueError:
        raise CorruptionError("the index of this file is malformed", merged.name) from None
    held = [(run.first, run.last) for run in runs_of(file for file, _ in small)]
    if held != [(merged.first, merged.last)]:
        raise CorruptionError("this file does not hold the revisions in its name", merged.name)
    return small


def merge(storage: Storage, timeline: str, now_ms: int, log: Callable[[str], None]) -> None:
    """Writes the merged files that are due. Call `remove_merged` afterwards.

    now_ms: the time of the newest change or heartbeat file. Its hour is not finished.
    Errors: the storage's.
    """
    small = [
        file
        for file in list_files(storage, timeline)
        if not file.is_merged and not file.is_empty and file.size <= SMALL_BYTES_MAX
    ]
    batches = [batch for run in runs_of(small) for batch in _batches(run)]
    if batches and batches[-1][0].end_ms // HOUR_MS == now_ms // HOUR_MS:
        batches.pop()
    for batch in batches:
        if len(batch) > 1:
            # Another archiver may be faster. And files in cold storage stay as they are.
            with suppress(FileNotFoundError, ColdStorageError):
                _merge_batch(storage, batch, log)


def _batches(run: FileRun) -> Iterator[list[ChangeFile]]:
    """Divides a run where the hour changes, the clock steps back, or a merged file is full."""
    batch: list[ChangeFile] = []
    newest = run.files[0]
    size = 0
    for file in run.files:
        cost = file.size + len(file.name)  # The path is longer than the line in the index.
        fits = size + cost <= MERGED_BYTES_MAX
        if file.last > newest.last:
            same_hour = file.end_ms // HOUR_MS == newest.end_ms // HOUR_MS
            if not fits or not same_hour or file.steps_back_from(newest):
                yield batch
                batch = []
                size = 0
            newest = file
        elif not fits:
            continue  # The batch has these revisions from another archiver.
        batch.append(file)
        size += cost
    yield batch


def _merge_batch(storage: Storage, batch: list[ChangeFile], log: Callable[[str], None]) -> None:
    """Writes one merged file, or one on each side of a corrupt small file."""
    intact = {}
    for file, stored in fetch_ahead(lambda file: (file, storage.read(file.name)), batch):
        try:
            check_sum(file.name, stored)
            intact[file] = stored
        except CorruptionError as error:
            log(f"a corrupt file is not merged: {error}")
    for run in runs_of(intact):
        merged, stored = encode_merged([(file, intact.pop(file)) for file in run.files])
        storage.write(merged.name, stored)


def remove_merged(storage: Storage, timeline: str) -> None:
    """Verifies the merged files that still have small files, and removes those small files.

    Errors: CorruptionError after all intact ones are done; the storage's.
    """
    merged = list(scan(storage, timeline, MERGED))
    runs = runs_of(merged)
    if not runs:
        return
    # Files that end before `end` may go. Those with the last merged revision go only if a newer
    # small file exists (invariant 4).
    end = runs[-1].last
    if any(scan(storage, timeline, SMALL, f"{end + 1:019}")):
        end += 1
    redundant = (
        file
        for file in scan(storage, timeline, SMALL)
        if file.last < end and any(run.holds(file) for run in runs)
    )

    def holders_of(file: ChangeFile) -> list[ChangeFile]:
        return [
            holder for holder in merged if holder.first <= file.last and file.first <= holder.last
        ]

    corruption = None
    for holders, files in groupby(redundant, holders_of):
        try:
            for holder in holders:
                check_sum(holder.name, storage.read(holder.name))
        except CorruptionError as error:
            corruption = error
            _write_again(storage, holder)
        else:
            storage.remove([file.name for file in files])
    if corruption:
        raise corruption


def _write_again(storage: Storage, corrupted: ChangeFile) -> None:
    """Repairs a merged file, if exactly its small files are still there."""
    candidates = takewhile(
        lambda file: file.last <= corrupted.last,
        scan(storage, corrupted.timeline, SMALL, f"{corrupted.first:019}"),
    )
    small = sorted(
        file for file in candidates if file.first >= corrupted.first and not file.is_empty
    )
    if small:
        merged, stored = encode_merged([(file, storage.read(file.name)) for file in small])
        # The name has the checksum, so an equal name proves that these are the original bytes.
        if merged.name == corrupted.name:
            storage.write(merged.name, stored)
