"""Stores backup files in a local folder or in an object store.

Both kinds of Storage have the same methods. Like an object store, they read and write whole files
whose names may contain slashes. They raise DiskError or OSError, and `read` and `copy` raise
FileNotFoundError for a missing file. Callers: backup/archive, cli/backup.

Invariant: a file only appears under its name once it is complete and durable.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from kvnode.base.atomic_file import atomic_file, fsync_dir
from kvnode.base.errors import ArgumentError, DiskError


class Listing(NamedTuple):
    """The contents of a folder."""

    files: dict[str, float]
    """Each file's name and modification time, in Unix time by the storage's clock."""
    folders: list[str]


def open_storage(place: str) -> Storage:
    """Opens a path, or a URL such as s3://bucket/folder. Errors: CallerError."""
    if "://" in place:
        return Bucket(place)
    if not place:
        raise ArgumentError("specify a folder or a URL such as s3://bucket/folder")
    return Folder(place)


class Folder:
    """A local folder."""

    def __init__(self, path: str) -> None:
        self.place = path
        self.root = Path(path)

    def write(self, name: str, data: bytes) -> None:
        path = self.root / name
        _make_folder(path.parent)
        with atomic_file(path) as file:
            file.write(data)

    def read(self, name: str) -> bytes:
        return (self.root / name).read_bytes()

    def copy(self, name: str, new: str) -> None:
        self.write(new, self.read(name))

    def remove(self, names: Iterable[str]) -> None:
        """Removes files, ignoring missing ones."""
        for name in names:
            path = self.root / name
            path.unlink(missing_ok=True)
            with suppress(OSError):      # a folder is not empty yet
                for folder in Path(name).parents[:-1]:
                    (self.root / folder).rmdir()

    def listing(self, folder: str = "") -> Listing:
        """Lists a folder. A missing folder is empty, and so is a link, which may lead anywhere."""
        found = Listing({}, [])
        if folder and (self.root / folder).is_symlink():
            return found
        with suppress(FileNotFoundError), os.scandir(self.root / folder) as entries:
            for entry in entries:
                if entry.is_dir():
                    found.folders.append(entry.name)
                elif entry.is_file():
                    with suppress(FileNotFoundError):       # renamed or removed meanwhile
                        found.files[entry.name] = entry.stat().st_mtime
        return found


def _make_folder(path: Path) -> None:
    """Creates a folder and its parents durably, unless they exist."""
    if not path.is_dir():
        _make_folder(path.parent)
        path.mkdir(mode=0o700, exist_ok=True)
        fsync_dir(path.parent)


class Bucket:
    """An object store bucket. Credentials come from the environment, e.g. AWS_ACCESS_KEY_ID."""

    def __init__(self, url: str) -> None:
        from obstore.exceptions import BaseError
        from obstore.store import from_url

        self.place = url
        self.error = BaseError
        try:
            # Plain HTTP is only used if the environment sets such an endpoint. The timeout covers a
            # whole request. With the default of 30 s, no part would arrive below 2.2 Mbit/s.
            self.store = from_url(url, client_options={"allow_http": True, "timeout": "10m"})
        except (BaseError, ValueError) as error:
            raise ArgumentError(f"{url}: {_first_line(error)}; give a folder, or a URL such as "
                                "s3://bucket/folder") from None

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError:
            raise
        except (self.error, OSError) as error:
            raise DiskError(f"{self.place}: {_first_line(error)}") from None

    def write(self, name: str, data: bytes) -> None:
        with self._errors():
            self.store.put(name, data, use_multipart=False)

    def read(self, name: str) -> bytes:
        with self._errors():
            return bytes(self.store.get(name).bytes())

    def copy(self, name: str, new: str) -> None:
        with self._errors():
            self.store.copy(name, new)

    def remove(self, names: Iterable[str]) -> None:
        with self._errors(), suppress(FileNotFoundError):
            self.store.delete([*names])

    def listing(self, folder: str = "") -> Listing:
        with self._errors():
            found = self.store.list_with_delimiter(folder or None)
        return Listing(
            {item["path"].rpartition("/")[2]: item["last_modified"].timestamp()
             for item in found["objects"]},
            [path.rpartition("/")[2] for path in found["common_prefixes"]],
        )


Storage = Folder | Bucket


def _first_line(error: Exception) -> str:
    """Drops the debugging details that follow the first line of obstore's errors."""
    return str(error).partition("\n")[0]
