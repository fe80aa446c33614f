"""Stores backup files in a local folder or in an object store.

Both kinds of Storage have the same methods. Like an object store, they read and write whole files
whose names may contain slashes. They raise DiskError or OSError, and `read`, `copy` and `modified`
raise FileNotFoundError for a missing file.

Invariants:
  1. A file only appears under its name once it is complete and durable.
  2. A request to a bucket that stalls is reported and repeated. Every request is safe to repeat.
  3. A download may take any time while bytes arrive.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from kvnode.backup.files.bucket_errors import cause_of
from kvnode.base.errors import ArgumentError, DiskError
from kvnode.base.files.atomic_file import atomic_file
from kvnode.base.files.safe_paths import Location, locate
from kvnode.base.text.log_text import hide_passwords

if TYPE_CHECKING:
    from obstore.store import ObjectStore

STALL_SECONDS = 5.0
"""A request is given up after this long without a byte of the response."""
ATTEMPTS = 4
"""Each attempt waits twice as long as the one before."""
UPLOAD_BYTES_PER_SECOND = 64_000
"""obstore does not show an upload's progress. So its first attempt gets the time for this rate."""

_PAGE = 1000  # names in one response of S3
_Result = TypeVar("_Result")
_Warn = Callable[[str], object]
_log = logging.getLogger("kvnode")


class Listing(NamedTuple):
    """The contents of a folder."""

    files: dict[str, float]
    """Each file's name and modification time, in Unix time by the storage's clock."""
    folders: list[str]


def open_storage(location: str, warn: _Warn = _log.warning) -> Storage:
    """Opens a path, or a URL such as s3://bucket/folder. Errors: CallerError."""
    if hide_passwords(location) != location:
        raise ArgumentError(
            "the archive's URL can't contain a password; set AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY"
        )
    if "://" in location:
        return Bucket(location, warn)
    if not location:
        raise ArgumentError("specify a folder or a URL such as s3://bucket/folder")
    return Folder(location)


class Folder:
    """A local folder.

    The name of a file is never parsed by pathlib. That interns it, and Python 3.12.3 keeps interned
    strings forever (CPython's bug 121780). An archiver has a new name every second.
    """

    def __init__(self, path: str) -> None:
        self.location = path
        self.root = Path(path)

    @contextmanager
    def _locate(self, name: str, make_folders: bool = False) -> Iterator[Location]:
        folder, _, file = name.rpartition("/")
        # Only the folder goes through pathlib, with a placeholder for the name (see above).
        any_file = self.root / folder / "*"
        with locate(any_file, follow_last=False, make_folders=make_folders) as location:
            yield location.beside(file)

    def write(self, name: str, data: bytes) -> None:
        with (
            self._locate(name, make_folders=True) as location,
            atomic_file(location, shared=True) as file,
        ):
            file.write(data)

    def read(self, name: str) -> bytes:
        with open(f"{self.root}/{name}", "rb") as file:
            return file.read()

    def copy(self, name: str, new: str) -> None:
        self.write(new, self.read(name))

    def remove(self, names: Iterable[str]) -> None:
        """Removes files, ignoring missing ones. As in a bucket, no empty folder stays.

        Durability: on return. So after a power cut, no manifest returns without its parts.
        """
        one_in_each_folder = {}
        for name in names:
            with suppress(FileNotFoundError), self._locate(name) as location:
                os.unlink(location.name, dir_fd=location.folder)
            one_in_each_folder[os.path.dirname(name)] = name
        for name in one_in_each_folder.values():
            with suppress(FileNotFoundError), self._locate(name) as location:
                location.sync_folder()
            with suppress(OSError):  # a folder is not empty yet
                folder = name
                while folder := os.path.dirname(folder):
                    with self._locate(folder) as location:
                        os.rmdir(location.name, dir_fd=location.folder)

    def listing(self, folder: str = "") -> Listing:
        """Lists a folder. A missing folder is empty.

        A link may lead anywhere, so its files are left out. Otherwise they could be removed.
        """
        listing = Listing(files={}, folders=[])
        is_link = folder and (self.root / folder).is_symlink()
        with suppress(FileNotFoundError), os.scandir(self.root / folder) as entries:
            for entry in entries:
                if entry.is_dir():
                    listing.folders.append(entry.name)
                elif entry.is_file() and not is_link:
                    with suppress(FileNotFoundError):  # renamed or removed meanwhile
                        listing.files[entry.name] = entry.stat().st_mtime
        return listing

    def scan(self, folder: str, after: str = "") -> Iterator[tuple[str, int]]:
        """Yields the name and the size of each file whose name sorts after a text, in order."""
        path = self.root / folder
        names = []
        with suppress(FileNotFoundError), os.scandir(path) as entries:
            names = sorted(
                entry.name for entry in entries if entry.name > after and entry.is_file()
            )
        for name in names:
            with suppress(FileNotFoundError):
                yield name, os.stat(f"{path}/{name}").st_size

    def modified(self, name: str) -> float:
        """Returns when a file was written, in Unix time by the storage's clock."""
        return os.stat(f"{self.root}/{name}").st_mtime


class Bucket:
    """An object store bucket. Credentials come from the environment, e.g. AWS_ACCESS_KEY_ID.

    `warn` receives a line for each request that is repeated. Any thread may call it.
    """

    def __init__(self, url: str, warn: _Warn = _log.warning) -> None:
        from obstore.exceptions import BaseError

        self.location = url
        self._error_type = BaseError
        self._warn = warn
        self._store_for = cache(partial(_connect, url))  # a store's timeout is fixed
        try:
            self._store_for(STALL_SECONDS)
        except (BaseError, ValueError) as error:
            raise ArgumentError(
                f"{url}: {cause_of(error).text}; give a folder, or a URL such as s3://bucket/folder"
            ) from None

    def _request(
        self, what: str, send: Callable[[ObjectStore], _Result], upload_bytes: int = 0
    ) -> _Result:
        """Calls `send` until it succeeds, at most ATTEMPTS times. `what` names it in messages."""
        seconds = STALL_SECONDS
        attempt = 1
        # Each timeout needs a client of its own. Doubling keeps their number small.
        while seconds < upload_bytes / UPLOAD_BYTES_PER_SECOND:
            seconds *= 2
        while True:
            try:
                return send(self._store_for(seconds))
            except (self._error_type, OSError) as error:
                cause = cause_of(error)
                # Callers expect missing files. A missing bucket must not pass for one.
                if isinstance(error, FileNotFoundError) and "NoSuchBucket" not in cause.text:
                    raise
            failure = f"{self.location}: cannot {what}: {cause.text}"
            if not cause.is_transient or attempt == ATTEMPTS:
                raise DiskError(failure)
            self._warn(f"Warning: {failure}; trying again")
            seconds *= 2
            attempt += 1

    def write(self, name: str, data: bytes) -> None:
        self._request(
            f"write {name}", lambda store: store.put(name, data, use_multipart=False), len(data)
        )

    def read(self, name: str) -> bytes:
        return self._request(f"read {name}", lambda store: bytes(store.get(name).bytes()))

    def copy(self, name: str, new: str) -> None:
        self._request(f"copy {name}", lambda store: store.copy(name, new))

    def remove(self, names: Iterable[str]) -> None:
        paths = [*names]
        with suppress(FileNotFoundError):
            self._request("remove files", lambda store: store.delete(paths))

    def listing(self, folder: str = "") -> Listing:
        response = self._request(
            f"list {folder}/", lambda store: store.list_with_delimiter(folder or None)
        )
        files = {
            item["path"].rpartition("/")[2]: item["last_modified"].timestamp()
            for item in response["objects"]
        }
        folders = [path.rpartition("/")[2] for path in response["common_prefixes"]]
        return Listing(files, folders)

    def scan(self, folder: str, after: str = "") -> Iterator[tuple[str, int]]:
        offset = f"{folder}/{after}" if after else None
        while True:
            page = self._request(f"list {folder}/", partial(_list_page, folder, offset))
            for path, size in page:
                parent, _, name = path.rpartition("/")
                if parent == folder:
                    yield name, size
            if len(page) < _PAGE:
                return
            offset = page[-1][0]

    def modified(self, name: str) -> float:
        metadata = self._request(f"look up {name}", lambda store: store.head(name))
        return metadata["last_modified"].timestamp()


def _list_page(folder: str, offset: str | None, store: ObjectStore) -> list[tuple[str, int]]:
    """Returns the first paths after `offset` with their sizes, in order."""
    pages = (
        [(item["path"], item["size"]) for item in page]
        for page in store.list(folder, offset=offset, chunk_size=_PAGE)
    )
    first = next(pages, [])
    if first == sorted(first):
        return first
    return sorted(chain(first, *pages))  # S3 Express and file:// list in no order.


Storage = Folder | Bucket


def _connect(url: str, stall_seconds: float) -> ObjectStore:
    from obstore.store import S3Store, from_url

    options: dict[str, Any] = {
        # Plain HTTP is only used if the environment sets such an endpoint, and doesn't forbid it.
        "client_options": {
            "allow_http": os.getenv("AWS_ALLOW_HTTP") or True,
            "timeout": timedelta(days=1),
            "read_timeout": timedelta(seconds=stall_seconds),
        },
        # obstore repeats requests in silence, so it may do that only after brief failures.
        "retry_config": {"retry_timeout": timedelta(seconds=STALL_SECONDS * 0.8)},
    }
    store = from_url(url, **options)
    if isinstance(store, S3Store):  # Object Lock refuses an upload without a checksum.
        return S3Store.from_url(url, checksum_algorithm="SHA256", **options)
    return store
