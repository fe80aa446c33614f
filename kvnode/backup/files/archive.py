"""Writes, verifies, reads and removes the backups in one Storage.

A backup is a snapshot of the store, and a Storage is a folder or a bucket. The changes between
snapshots are left to `changes`.

    2026-12-21T020000Z-9f3a/00000-<SHA-256>.zst    a part: PART_BYTES of the snapshot, packed
                            00001-<SHA-256>.zst    by backup/files/compressed_files
                            .complete              an empty file: the manifest has been written
    2026-12-21T020000Z-9f3a.json                   the manifest, which lists the parts in order

`cat 2026-12-21T020000Z-9f3a/* | zstd -d` gives the snapshot, in etcd's format.

Invariants:
  1. The manifest is written after all parts have been read back and verified, and is removed before
     them. `.complete` is written after the manifest, and removed before it. So a folder with
     neither is an interrupted or running backup. One with only `.complete` has lost its manifest.
  2. The parts of an unfinished backup may be copied, but are not removed until they are a day old.
     So concurrent runs don't interfere, and a retry does not upload unchanged parts again,
     unless they are encrypted, which gives other bytes each time.
  3. Only one part and its packed form are in memory at a time.
  4. A manifest is untrusted input. It counts as corrupt unless it names its own folder, and parts
     in there.
  5. A manifest of another format stops every command. Otherwise a restore would take an older
     backup for the newest, and pruning would remove what that manifest needs.
  6. A backup whose manifest is corrupt, lost or in cold storage is listed, and never pruned.
"""

import errno
import json
import re
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, fields, replace
from typing import BinaryIO

from kvnode.backup.files.compressed_files import SUFFIX, CompressedFiles, check_sum, is_encrypted
from kvnode.backup.files.encryption import AgeKeys
from kvnode.backup.files.records import remove_records
from kvnode.backup.files.storage import ColdStorageError, RefusedError, Storage
from kvnode.base.errors import CallerError, CorruptionError, require_format
from kvnode.base.limits import MIB
from kvnode.base.progress import Progress, no_progress

FORMAT = 2
PART_BYTES = 8 * MIB
ABANDONED_SECONDS = 86_400.0
_MANIFEST = ".json"
_COMPLETE = ".complete"  # hidden, so that a shell's * gives only the parts
_NAME = re.compile(r"\d{4}-\d\d-\d\dT\d{6}Z-[0-9a-f]{4}")
TIMELINE = re.compile(r"[0-9]{4,18}-[0-9a-f]{1,16}")
_CLUSTER = re.compile("[0-9a-f]{1,16}")
_PART = re.compile("[0-9]+" + SUFFIX)


class PlainTextError(CallerError):
    """The archive is encrypted, but the writer has no public key to encrypt to."""


@dataclass(frozen=True)
class Backup:
    """The manifest of a backup."""

    taken: int
    """When the snapshot was taken, in Unix time. It gives the name, but never the order."""
    cluster: str
    """The cluster's id in hexadecimal digits."""
    revision: int
    compacted: int
    """The oldest revision that `restore` can go back to."""
    keys: int
    """The number of live keys, which etcdutl calls totalKey. The archiver leaves it 0."""
    bytes: int
    """The uncompressed size of the snapshot."""
    version: str
    """The version of etcd's database format that the snapshot has."""
    name: str = ""
    parts: tuple[str, ...] = ()
    number: int = 0
    """It is above that of every backup that was in the archive when this one began."""
    timeline: str = ""
    """The timeline whose change files continue this snapshot, if the archiver took it."""
    auth_epoch: int = 0
    """With `timeline`: a number that changes whenever the users or roles do."""
    time_ms: int = 0
    """With `timeline`: a time just after the download, by the clock that dates the changes."""
    latest_ms: int = 0
    """With `timeline`: that moment by the archiver's clock or the node's (on etcd, the storage's),
    whichever is later. Pruning counts the age from it, so a slow clock can't make it look old."""
    format: int = FORMAT

    @property
    def is_readable(self) -> bool:
        """False if the manifest is corrupt or in cold storage. Then only `name` is known."""
        return bool(self.cluster)

    @property
    def has_corrupted_manifest(self) -> bool:
        return not self.is_readable and not isinstance(self, ColdBackup)

    def require_readable(self) -> None:
        """Errors: CorruptionError or ColdStorageError, unless `is_readable`."""
        if self.has_corrupted_manifest:
            fault = "missing" if isinstance(self, LostBackup) else "invalid"
            raise CorruptionError(
                f"the manifest is {fault}; take a new backup, and then remove this one with its "
                "folder",
                self.manifest_path,
            )
        if not self.is_readable:
            raise ColdStorageError(self.manifest_path)

    @property
    def time_in_name(self) -> str:
        return self.name.rpartition("-")[0]

    @property
    def manifest_path(self) -> str:
        return self.name + _MANIFEST

    @property
    def encrypted(self) -> bool:
        return any(map(is_encrypted, self.parts))


class ColdBackup(Backup):
    """A backup whose manifest is in cold storage."""


class LostBackup(Backup):
    """A complete backup whose manifest is missing. That counts as corruption."""


def time_in_names(taken: int) -> str:
    """Returns a Unix time as the start of a backup's name. Names sort by it."""
    return time.strftime("%Y-%m-%dT%H%M%SZ", time.gmtime(taken))


def new_backup_name(taken: int) -> str:
    """Returns a name for a backup that was taken at this Unix time."""
    return f"{time_in_names(taken)}-{secrets.token_hex(2)}"


def _decode_manifest(name: str, data: bytes) -> Backup:
    """Parses and checks a manifest.

    Errors: ValueError, TypeError, KeyError or RecursionError if it is corrupt. CallerError if it
    has another format.
    """
    row = json.loads(data)
    require_format(name + _MANIFEST, row["format"], FORMAT)
    backup = Backup(**{**row, "parts": tuple(row["parts"])})
    numbers = (
        backup.taken,
        backup.revision,
        backup.compacted,
        backup.keys,
        backup.bytes,
        backup.number,
        backup.auth_epoch,
        backup.time_ms,
        backup.latest_ms,
    )
    is_complete = len(row) == len(fields(Backup)) and backup.name == name
    numbers_fit = all(type(number) is int and 0 <= number < 1 << 63 for number in numbers)
    texts_fit = _CLUSTER.fullmatch(backup.cluster) and str.isprintable(backup.version)
    timeline_fits = backup.timeline == "" or TIMELINE.fullmatch(backup.timeline)
    parts_fit = all(
        _PART.fullmatch(part) and part.startswith(f"{at:05}-")
        for at, part in enumerate(backup.parts)
    )
    if not (is_complete and numbers_fit and texts_fit and timeline_fits and parts_fit):
        raise ValueError("a field of the manifest is invalid")
    return backup


def _unreadable(kind: type[Backup], name: str) -> Backup:
    return kind(
        taken=0, cluster="", revision=0, compacted=0, keys=0, bytes=-1, version="", name=name
    )


@contextmanager
def _must_exist(path: str) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError:
        raise CorruptionError("this part is missing", path) from None


class Archive:
    """The backups in one storage. Every method may raise the storage's errors."""

    def __init__(self, storage: Storage, keys: AgeKeys | None = None) -> None:
        self.storage = storage
        self.keys = keys or AgeKeys()
        self.files = CompressedFiles(storage, self.keys)

    def backups(self) -> list[Backup]:
        """Returns the complete backups, oldest first.

        A backup whose manifest can't be read is listed too, and fails `verify`.
        Errors: CallerError if a manifest has another format.
        """
        backups = []
        listing = self.storage.listing()
        names = {file.removesuffix(_MANIFEST) for file in listing.files if file.endswith(_MANIFEST)}
        names.update(filter(self._is_complete, set(listing.folders) - names))
        for name in sorted(filter(_NAME.fullmatch, names)):
            try:
                backups.append(_decode_manifest(name, self.storage.read(name + _MANIFEST)))
            except FileNotFoundError:
                if self._is_complete(name):  # otherwise it was removed meanwhile
                    backups.append(_unreadable(LostBackup, name))
            except ColdStorageError:
                backups.append(_unreadable(ColdBackup, name))
            except ValueError, TypeError, KeyError, RecursionError:
                backups.append(_unreadable(Backup, name))
        return sorted(backups, key=lambda backup: backup.number)

    def _is_complete(self, folder: str) -> bool:
        return bool(_NAME.fullmatch(folder)) and _COMPLETE in self.storage.listing(folder).files

    def has_parts(self, backup: Backup) -> bool:
        """Whether all parts of a backup are still there. It does not check their contents."""
        return set(backup.parts) <= self.storage.listing(backup.name).files.keys()

    def is_cold(self, backup: Backup) -> bool:
        """Whether a backup is in cold storage. S3 may move only the parts, which are larger."""
        if backup.parts:
            return self.storage.is_cold(f"{backup.name}/{backup.parts[0]}")
        return isinstance(backup, ColdBackup)

    def refuse_plain_text(self) -> None:
        """Checks that new files are encrypted, if any backup is. Errors: PlainTextError."""
        for backup in self.backups():
            for part in backup.parts or self.storage.listing(backup.name).files:
                self.refuse_plain_text_after(part)

    def refuse_plain_text_after(self, name: str) -> None:
        """Checks that new files are encrypted, if this one is. Errors: PlainTextError."""
        if is_encrypted(name) and not self.keys.encrypts:
            raise PlainTextError(
                f"{self.storage.location} is encrypted, and this would add plain text; pass "
                "--encrypt-to, or use another --archive"
            )

    def add(self, file: BinaryIO, manifest: Backup, progress: Progress = no_progress) -> Backup:
        """Stores the snapshot that `file` yields and verifies the copy. Errors: CorruptionError."""
        number = self._next_number(manifest.taken)
        name = manifest.name or new_backup_name(manifest.taken)
        try:
            parts = self._add_parts(file, name, manifest.bytes, progress)
        except OSError as error:
            # Parts normally stay for a retry. But on a full volume, they would keep the archiver
            # from storing changes.
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                self._remove_parts(name)
            raise
        backup = replace(manifest, name=name, parts=parts, number=number)
        self.verify(backup, progress)
        self.storage.write(name + _MANIFEST, json.dumps(asdict(backup)).encode())
        self.storage.write(f"{name}/{_COMPLETE}", b"")
        return backup

    def _next_number(self, taken: int) -> int:
        backups = self.backups()
        last = max(backups, key=lambda backup: (backup.number, backup.name), default=None)
        number = last.number + 1 if last else 1
        # The highest number may be in cold storage, and come back. No count reaches a Unix time.
        if last and any(
            isinstance(cold, ColdBackup) and cold.name >= last.name for cold in backups
        ):
            return max(number, taken)
        return number

    def _add_parts(
        self, file: BinaryIO, name: str, size: int, progress: Progress
    ) -> tuple[str, ...]:
        """Stores the parts, and returns their names.

        A name has the part's checksum. So if an interrupted backup has a part of that name, it is
        copied within the storage, which saves the upload.
        """
        known = {
            part: folder
            for folder in self._unfinished()
            for part in self.storage.listing(folder).files
        }
        parts: list[str] = []
        while data := file.read(PART_BYTES):
            part, stored = self.files.pack(f"{len(parts):05}", data)
            try:
                self.storage.copy(f"{known[part]}/{part}", f"{name}/{part}")
            except KeyError, FileNotFoundError, RefusedError:
                self.storage.write(f"{name}/{part}", stored)
            parts.append(part)
            progress("storing", file.tell(), size)
        return tuple(parts)

    def read(self, backup: Backup) -> Iterator[bytes]:
        """Yields the snapshot in verified parts. Errors: CorruptionError, NoKeyError."""
        for part in backup.parts:
            path = f"{backup.name}/{part}"
            with _must_exist(path):
                data = self.files.read(path, PART_BYTES)
            yield data

    def verify(self, backup: Backup, progress: Progress = no_progress) -> bool:
        """Reads and checks a whole backup. Errors: CorruptionError, NoKeyError for a wrong key.

        Returns False if it could check only the checksums, because there is no private key.
        """
        backup.require_readable()
        readable = self.keys.decrypts or not backup.encrypted
        if readable:
            size = 0
            for data in self.read(backup):
                size += len(data)
                progress("verifying", size, backup.bytes)
            complete = size == backup.bytes
        else:
            for number, part in enumerate(backup.parts):
                progress("verifying", number * PART_BYTES, backup.bytes)
                path = f"{backup.name}/{part}"
                with _must_exist(path):
                    check_sum(path, self.storage.read(path))
            complete = len(backup.parts) == (backup.bytes + PART_BYTES - 1) // PART_BYTES
        if not complete:
            raise CorruptionError("the backup's size does not match its manifest", backup.name)
        return readable

    def remove(self, backup: Backup) -> None:
        if self._is_complete(backup.name):
            self.storage.remove([f"{backup.name}/{_COMPLETE}"])
        self.storage.remove([backup.manifest_path])
        self._remove_parts(backup.name)

    def remove_abandoned(self, newest: Backup) -> None:
        """Removes the unfinished backups that are a day older than `newest`.

        Both times are the storage's, so a wrong clock here can't remove a running backup's parts.
        """
        now = self.storage.listing().files.get(newest.manifest_path, 0)
        for folder in self._unfinished():
            written = max(self.storage.listing(folder).files.values(), default=now)
            if now - written > ABANDONED_SECONDS:
                self._remove_parts(folder)

    def _unfinished(self) -> list[str]:
        """Returns the backup folders that never got a manifest. Other folders are not ours."""
        listing = self.storage.listing()
        return [
            name
            for name in listing.folders
            if _NAME.fullmatch(name)
            and name + _MANIFEST not in listing.files
            and not self._is_complete(name)
        ]

    def _remove_parts(self, name: str) -> None:
        self.storage.remove([f"{name}/{part}" for part in self.storage.listing(name).files])
        # These empty files say which store the backup came from.
        remove_records(self.storage, name)
