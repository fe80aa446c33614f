"""Reads a range of revisions from small and merged files.

Two archivers cut their files at different revisions, so files may overlap. From the files 1-4, 3-6
and 7-9, a read of 2 to 8 yields 2-4, 5-6 and 7-8. It also checks that the first two files agree
about 3 and 4.

Invariants:
  1. A reader gets each revision once and in order, or an error. None is skipped.
  2. If a merge has removed a listed file, the reader lists again, and goes on.
  3. Files that overlap are compared. So a reader never mixes the writes of two clusters.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from hashlib import sha256

from kvnode._core.codec.changes import hash_events
from kvnode.backup.files.archive import Archive, Backup
from kvnode.backup.files.changes import (
    ChangeFile,
    Changes,
    decode_changes,
    decode_pieces,
    list_files,
)
from kvnode.backup.files.compressed_files import check_sum, is_encrypted
from kvnode.backup.files.merged_files import StoredFile, decode_merged
from kvnode.backup.files.parallel_fetch import fetch_ahead
from kvnode.backup.files.records import list_records
from kvnode.backup.files.storage import ColdStorageError
from kvnode.base.errors import CallerError, CorruptionError

SEE_LIST = "`kvnode backup list` shows what can be restored"


class NotArchivedError(CallerError):
    """The archive does not have this time or revision, or has it more than once."""


class ChangeReader:
    """Reads the `files` of one timeline.

    Errors: CorruptionError, NewerFormatError, NoKeyError, NotArchivedError, the storage's.
    """

    def __init__(self, archive: Archive, timeline: str, files: list[ChangeFile]) -> None:
        self._archive = archive
        self._timeline = timeline
        self._files = files

    def read(self, first: int, last: int) -> Iterator[Changes]:
        """Yields the revisions `first` to `last`, one small file at a time."""
        before = None
        for changes in self._decode(first, last, backward=False):
            if before:
                _compare(before.file, [before], changes.file, [changes])
            if changes.first <= first <= min(changes.last, last):
                yield changes._replace(first=first, last=min(changes.last, last))
                first = changes.last + 1
                before = changes
        if first <= last:
            raise _removed(first)

    def read_backward(self, first: int, last: int) -> Iterator[Changes]:
        """Like `read`, but begins with the newest file."""
        after = None
        for changes in self._decode(first, last, backward=True):
            if after:
                _compare(after.file, [after], changes.file, [changes])
            if max(changes.first, first) <= last <= changes.last:
                yield changes._replace(first=max(changes.first, first), last=last)
                last = changes.first - 1
                after = changes
        if first <= last:
            raise _removed(last)

    def verify(self, first: int, last: int) -> bool:
        """Checks that the revisions `first` to `last` are all there, and intact.

        Returns False if it could check only the checksums, because there is no private key.
        """
        pieces = partial(decode_pieces, self._archive)  # A whole file may be very large.
        before: ChangeFile | None = None  # the small file with the highest revision so far
        before_data = b""
        is_readable = True
        for file, stored in self._fetch(first, last, backward=False):
            check_sum(file.name, stored)
            for small, data in _small_files(file, stored):
                if not self._is_readable(small):
                    is_readable = False
                    continue
                self._check_decodes(small, data)
                if before:
                    _compare(before, pieces(before, before_data), small, pieces(small, data))
                if before is None or small.last > before.last:
                    before = small
                    before_data = data
            if file.first <= first:
                first = max(first, file.last + 1)
        if first <= last:
            raise _removed(first)
        return is_readable

    def check_snapshot(self, snapshot: Backup) -> None:
        """Checks that the changes are those of a snapshot's cluster. It needs no private key.

        Otherwise a restore could apply the changes of one copy of a cluster to the keys of another.
        The change files must have the same fingerprint as the snapshot's sync point.

        An old snapshot may have no sync point. But if it is of another cluster, that cluster's
        files overlap the others at its revision.
        """
        revision = snapshot.revision
        sync_points = list_records(self._archive.storage).sync_points
        sync_point = next(
            (sync_point for sync_point in sync_points if sync_point.name == snapshot.name), None
        )
        with suppress(ColdStorageError):  # An idle cluster's new snapshot has an old revision.
            holders = self._holders(revision)
            if len(holders) > 1 and all(map(self._is_readable, holders)):
                self._check_files_agree_at(revision)
        if sync_point and not self._has_fingerprint(sync_point.revision, sync_point.fingerprint):
            raise CorruptionError(
                f"the changes don't continue this backup: its cluster's revision "
                f"{sync_point.revision} is "
                f"not in timeline {self._timeline}",
                sync_point.name,
            )

    def _check_files_agree_at(self, revision: int) -> None:
        """Errors: CorruptionError if two files that hold this revision have different events."""
        for _ in self.read(revision, revision):  # `read` compares all files that overlap.
            pass

    def _check_decodes(self, file: ChangeFile, stored: bytes) -> None:
        """Errors: CorruptionError if a small file can't be decoded to its end."""
        for _ in decode_pieces(self._archive, file, stored):
            pass

    def _has_fingerprint(self, revision: int, fingerprint: int) -> bool:
        def is_in_a_name(files: list[ChangeFile]) -> bool:
            return any((file.last, file.fingerprint) == (revision, fingerprint) for file in files)

        if is_in_a_name(self._files):  # A heartbeat file has a fingerprint too.
            return True
        holders = self._holders(revision)
        if is_in_a_name(holders):
            return True
        # A name has only the fingerprint of the file's last revision. The sync point may name the
        # end of file 1-4, while a merge has kept only another archiver's 1-6. Then the fingerprint
        # must be computed from the events. Without the key, only a file that ends at this revision
        # with another fingerprint counts against the snapshot.
        if not all(map(self._is_readable, holders)):
            return all(file.last != revision for file in holders)
        return any(
            fingerprint in (changes.replay(ignore_stamps).fingerprints(revision) or ())
            for changes in self._decode(revision, revision, backward=False)
            for ignore_stamps in (False, True)  # The cluster may have been kvnode or etcd.
        )

    def _holders(self, revision: int) -> list[ChangeFile]:
        """Returns the small files that hold a revision, also those within merged files."""
        fetched = self._fetch(revision, revision, backward=False)
        small = [
            small_file for file, stored in fetched for small_file, _ in _small_files(file, stored)
        ]
        return _select(small, revision, revision, backward=False)

    def _is_readable(self, file: ChangeFile) -> bool:
        return self._archive.keys.decrypts or not is_encrypted(file.name)

    def _decode(self, first: int, last: int, backward: bool) -> Iterator[Changes]:
        for file, stored in self._fetch(first, last, backward):
            contents = dict(_small_files(file, stored))
            for small in _select(list(contents), first, last, backward):
                try:
                    yield decode_changes(self._archive, small, contents[small])
                except CorruptionError:
                    # If this is a corrupt merged file, report its name. The user would not find the
                    # small file in the archive.
                    check_sum(file.name, stored)
                    raise

    def _fetch(self, first: int, last: int, backward: bool) -> Iterator[StoredFile]:
        """Yields the files that hold any of these revisions."""
        storage = self._archive.storage
        done: set[ChangeFile] = set()
        while True:
            rest = [
                file for file in _select(self._files, first, last, backward) if file not in done
            ]
            try:
                for file, stored in fetch_ahead(lambda file: (file, storage.read(file.name)), rest):
                    done.add(file)
                    yield file, stored
                return
            except FileNotFoundError:
                # A merge has probably replaced the file since it was listed (invariant 2).
                missing = next(file for file in rest if file not in done)
                self._files = list_files(storage, self._timeline)
                if missing in self._files:
                    raise


def _small_files(file: ChangeFile, stored: bytes) -> list[StoredFile]:
    return decode_merged(file, stored) if file.is_merged else [(file, stored)]


def _select(files: list[ChangeFile], first: int, last: int, backward: bool) -> list[ChangeFile]:
    """Returns the files with any of these revisions, in the order of reading."""
    selected = [file for file in files if max(file.first, first) <= min(file.last, last)]
    return sorted(selected, key=lambda file: -file.last if backward else file.first)


def _compare(
    file: ChangeFile,
    pieces: Iterable[Changes],
    other_file: ChangeFile,
    other_pieces: Iterable[Changes],
) -> None:
    """Checks the revisions that both files have. Errors: CorruptionError."""
    first = max(file.first, other_file.first)
    last = min(file.last, other_file.last)
    if first <= last and _digest(pieces, first, last) != _digest(other_pieces, first, last):
        raise CorruptionError(
            f"this file and {file.name} disagree about the revisions {first} to {last}: two "
            f"clusters with the same ID have written them; revision {first - 1} is before that",
            other_file.name,
        )


def _digest(pieces: Iterable[Changes], first: int, last: int) -> bytes:
    digest = sha256()  # A client could give different events the same CRC.
    for piece in pieces:
        hash_events(piece.data, first, last, digest.update)
    return digest.digest()


def _removed(revision: int) -> NotArchivedError:
    return NotArchivedError(
        f"revision {revision} has just been removed from the archive, "
        f"probably by --keep; {SEE_LIST}"
    )
