"""Stores backup files in a local folder or in an object store.

Both kinds of Storage have the same methods. Like an object store, they read and write whole files
whose names may contain slashes. They raise DiskError or OSError, and `read`, `copy` and `modified`
raise FileNotFoundError for a missing file. A bucket's lifecycle rule may move a file to cold
storage, such as S3 Glacier. It is still listed, but `read` and `copy` raise ColdStorageError.

Invariants:
  1. A file only appears under its name once it is complete and durable.
  2. A request to a bucket that stalls or is throttled is reported and repeated. Every request is
     safe to repeat, also in a bucket that replaces no file.
     A refused write counts as done if the file is there with the same bytes.
  3. A download may take any time while bytes arrive.
"""

import logging
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from datetime import timedelta
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import unquote

from kvnode.backup.files.bucket_errors import Failure, cause_of
from kvnode.backup.files.parallel_fetch import fetch_ahead
from kvnode.base.backoff import Backoff
from kvnode.base.errors import ArgumentError, DiskError
from kvnode.base.files.atomic_file import atomic_file
from kvnode.base.files.folders import require_local
from kvnode.base.files.safe_paths import Location, locate
from kvnode.base.system.clock import random_fraction
from kvnode.base.text.log_text import hide_passwords

if TYPE_CHECKING:
    from obstore.store import ObjectStore

STALL_SECONDS = 5.0
"""A request is given up after this long without a byte of the response."""
ATTEMPTS = 4
"""A silent server gets so many attempts, each twice as long as the one before. A server that fails
at once gets the same time in all, and so more attempts."""
UPLOAD_BYTES_PER_SECOND = 64_000
"""obstore does not show an upload's progress. So its first attempt gets the time for this rate."""

_PAGE = 1000  # names in one response of S3
_SILENT_RETRIES = 2  # obstore's own, within a second
_USE_URL = "give a folder, or a URL such as s3://bucket/folder, gs://bucket or az://container"
_Warn = Callable[[str], object]
_log = logging.getLogger("kvnode")


class RefusedError(DiskError):
    """A bucket has refused a request, and would refuse it again."""


class ColdStorageError(RefusedError):
    """A file is in cold storage. Only the bucket's owner can bring it back, which takes hours."""

    def __init__(self, path: str) -> None:
        super().__init__(f"{path} is archived in cold storage; restore it with the bucket's tools")


class Listing(NamedTuple):
    """The contents of a folder."""

    files: dict[str, float]
    """Each file's name and modification time, in Unix time by the storage's clock."""
    folders: list[str]


def open_storage(location: str, warn: _Warn = _log.warning) -> Storage:
    """Opens a path, a file:// URL, or a bucket's URL such as s3://bucket/folder.

    The result's `location` is the absolute path, or the bucket's URL. Errors: CallerError.
    """
    if hide_passwords(location) != location:
        raise ArgumentError(
            "the archive's URL can't contain a password; set AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY"
        )
    if not location:
        raise ArgumentError("specify a folder or a URL such as s3://bucket/folder")
    if re.match("[^/]*:/.*[?#]", location):  # obstore would ignore the rest, which may be a token.
        raise ArgumentError("the archive's URL can't contain ? or #; in a name, write %3F or %23")
    if file_url := re.fullmatch("(?i)file:(?://|//localhost)?(/(?!/).*)", location):
        return Folder(unquote(file_url[1], errors="surrogateescape"))
    if "://" in location:
        return Bucket(location, warn)
    require_local(location, _USE_URL)
    return Folder(location)


class Folder:
    """A local folder."""

    def __init__(self, path: str) -> None:
        self.location = os.path.abspath(path)
        self.root = Path(path)

    def _locate(self, name: str, make_folders: bool = False) -> AbstractContextManager[Location]:
        return locate(self.root / name, follow_last=False, make_folders=make_folders)

    def write(self, name: str, data: bytes) -> None:
        with (
            self._locate(name, make_folders=True) as location,
            atomic_file(location, shared=True) as file,
        ):
            file.write(data)

    def read(self, name: str) -> bytes:
        return (self.root / name).read_bytes()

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

    def is_cold(self, name: str) -> bool:
        """Returns whether a file with contents is in cold storage."""
        return False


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
            raise ArgumentError(f"{url}: {cause_of(error).text}; {_USE_URL}") from None

    def _request[Result](
        self, verb: str, name: str, send: Callable[[ObjectStore], Result], upload_bytes: int = 0
    ) -> Result:
        """Calls `send` until it succeeds (see ATTEMPTS). `verb` and `name` are for messages."""
        seconds = STALL_SECONDS
        # Each timeout needs a client of its own. Doubling keeps their number small.
        while seconds < upload_bytes / UPLOAD_BYTES_PER_SECOND:
            seconds *= 2
        timeouts = Backoff(seconds, seconds * 2 ** (ATTEMPTS - 1))
        pauses = Backoff(STALL_SECONDS / 10, STALL_SECONDS * 2)
        deadline = time.monotonic() + STALL_SECONDS * (2**ATTEMPTS - 1)
        failures = 0
        while True:
            try:
                return send(self._store_for(timeouts.limit(failures)))
            except (self._error_type, OSError) as error:
                cause = cause_of(error)
                if cause.kind is Failure.MISSING:
                    raise
            text = f"{self.location}: cannot {verb} {name}: {cause.text}"
            if cause.kind is Failure.COLD:
                raise ColdStorageError(name)
            if cause.kind is Failure.PERMANENT:
                raise RefusedError(text)
            if failures + 1 >= ATTEMPTS and time.monotonic() >= deadline:
                raise DiskError(text)
            self._warn(f"Warning: {text}; trying again")
            time.sleep(pauses.pause(failures, random_fraction()))
            failures += 1

    def write(self, name: str, data: bytes) -> None:
        try:
            self._request(
                "write", name, lambda store: store.put(name, data, use_multipart=False), len(data)
            )
        except RefusedError:
            # To replace a file, GCS needs the right to delete, and a retention policy forbids it.
            # But an earlier attempt, an earlier run or another archiver may have stored this data.
            if not self._holds(name, data):
                raise

    def _holds(self, name: str, data: bytes) -> bool:
        with suppress(FileNotFoundError, RefusedError):
            size = self._request("look up", name, lambda store: store.head(name))["size"]
            # An empty record is not read, because it may be in cold storage.
            return size == len(data) and (not data or self.read(name) == data)
        return False

    def read(self, name: str) -> bytes:
        return self._request("read", name, lambda store: bytes(store.get(name).bytes()))

    def copy(self, name: str, new: str) -> None:
        self._request("copy", name, lambda store: store.copy(name, new))

    def remove(self, names: Iterable[str]) -> None:
        paths = [*names]
        try:
            self._request("remove", "files", lambda store: store.delete(paths))
        except FileNotFoundError:
            # GCS and Azure report a missing file, and obstore then abandons the others.
            if len(paths) > 1:
                list(fetch_ahead(self.remove, ([path] for path in paths)))

    def listing(self, folder: str = "") -> Listing:
        response = self._request(
            "list", f"{folder}/", lambda store: store.list_with_delimiter(folder or None)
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
            page = self._request("list", f"{folder}/", partial(_list_page, folder, offset))
            for path, size in page:
                parent, _, name = path.rpartition("/")
                if parent == folder:
                    yield name, size
            if len(page) < _PAGE:
                return
            offset = page[-1][0]

    def modified(self, name: str) -> float:
        metadata = self._request("look up", name, lambda store: store.head(name))
        return metadata["last_modified"].timestamp()

    def is_cold(self, name: str) -> bool:
        # obstore shows no storage class, so this reads one byte.
        try:
            with suppress(FileNotFoundError):
                self._request("read", name, lambda store: store.get_range(name, start=0, end=1))
        except ColdStorageError:
            return True
        return False


def _list_page(folder: str, offset: str | None, store: ObjectStore) -> list[tuple[str, int]]:
    """Returns the first paths after `offset` with their sizes, in order."""
    pages = (
        [(item["path"], item["size"]) for item in page]
        for page in store.list(folder, offset=offset, chunk_size=_PAGE)
    )
    first = next(pages, [])
    if first == sorted(first):
        return first
    return sorted(chain(first, *pages))  # S3 Express lists in no order.


Storage = Folder | Bucket


def _connect(url: str, stall_seconds: float) -> ObjectStore:
    from obstore.store import AzureStore, GCSStore, S3Store, from_url

    options: dict[str, Any] = {
        # Plain HTTP is only used if the environment sets such an endpoint, and doesn't forbid it.
        "client_options": {
            "allow_http": os.getenv("AWS_ALLOW_HTTP") or True,
            "timeout": timedelta(days=1),
            "read_timeout": timedelta(seconds=stall_seconds),
        },
        # obstore repeats requests in silence, so it may do that only after brief failures.
        "retry_config": {
            "max_retries": _SILENT_RETRIES,
            "retry_timeout": timedelta(seconds=STALL_SECONDS * 0.8),
        },
    }
    store = from_url(url, **options)
    if isinstance(store, S3Store):  # Object Lock refuses an upload without a checksum.
        return S3Store.from_url(url, checksum_algorithm="SHA256", **options)
    if not isinstance(store, GCSStore | AzureStore):  # obstore also has stores such as memory://.
        raise ValueError("this kind of URL is not supported")
    return store
