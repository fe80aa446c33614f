"""Writes, lists and reads the change files of an archive. Callers: the rest of backup/.

    changes/0001-CLUSTER/2027-01-05T14/FIRST-LAST-START-END-FINGERPRINT[-late]-WRITER-<SHA-256>.zst
            timeline     hour of writing

A *timeline* is a run of one cluster's revisions that the archiver has seen without a break. Each
has a new number, and its own snapshots, whose manifests name it.

A file holds the revisions FIRST to LAST, which were written from START to END, in milliseconds
since 1970. An *empty file* has no revisions (FIRST is LAST + 1). It says that LAST was still the
newest at END. FINGERPRINT identifies the events of LAST, so that an archiver can tell whether a
cluster continues this timeline. `late` says that the times are those of a delayed arrival from
etcd. WRITER is random, and keeps two archivers apart.

The data is a protobuf message:

    1 format    2 the name up to WRITER    3 leases (LeaseGrantResponse)    11 events (mvccpb.Event)

Invariants:
  1. A file holds whole revisions, and never changes. Files of two archivers may overlap.
  2. Names suffice to list, resume and prune. So none of these needs a private key.
"""

from __future__ import annotations

import re
import secrets
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import datetime, timedelta
from typing import NamedTuple, TypeVar

from kvnode.backup.archive import TIMELINE, Archive
from kvnode.backup.packing import SUFFIX
from kvnode.backup.storage import Storage
from kvnode.base.errors import CorruptionError, DecodeError, require_format
from kvnode.base.times import to_ms
from kvnode.client.messages import message
from kvnode.client.results import Event, GrantResult, Result

ROOT = "changes"
FORMAT = 1
DATA_BYTES_MAX = (1 << 31) - 1      # the limit of a protobuf message
AHEAD = 8
"""So many files or folders are fetched at once, because an object store takes long for each."""

_HOUR = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}")
_FILE = re.compile("([0-9]{1,19})-" * 4 + "([0-9a-f]{8})(-late)?-[0-9a-f]{8}" + SUFFIX)

_Item = TypeVar("_Item")
_Fetched = TypeVar("_Fetched")


class ChangeFile(NamedTuple):
    """What the name of a change file says. `name` is "" until the file is stored."""

    timeline: str
    hour: str
    first: int
    last: int
    start_ms: int
    end_ms: int
    fingerprint: int
    late: bool = False
    name: str = ""

    @property
    def is_empty(self) -> bool:
        return self.first > self.last

    @property
    def label(self) -> str:
        """The path up to WRITER."""
        return (f"{ROOT}/{self.timeline}/{self.hour}/{self.first:012}-{self.last:012}-"
                f"{self.start_ms}-{self.end_ms}-{self.fingerprint:08x}{'-late' * self.late}")


class _Head(Result):
    format: int
    label: str
    leases: list[GrantResult]


class _Events(Result, numbers=(11,)):
    events: list[Event]


class Changes(NamedTuple):
    """The contents of a change file. Only the revisions `first` to `last` of it are wanted."""

    file: ChangeFile
    first: int
    last: int
    data: bytes
    """The encoded message. Keys and values appear in it as they are."""
    leases: dict[int, int]
    """The granted TTL in seconds of the events' leases, by ID. It is 0 if the lease had ended, or
    if the cluster did not answer. In that case, a later file has the TTL."""

    def events(self) -> list[Event]:
        """Decodes the wanted events. Each has a stamp. Errors: DecodeError."""
        events = _Events.decode(self.data).events
        if (self.first, self.last) == (self.file.first, self.file.last):
            return events
        return [event for event in events if self.first <= event.kv.mod_revision <= self.last]


def hour_now() -> str:
    return time.strftime("%Y-%m-%dT%H", time.gmtime())


def end_of_hour(hour: str) -> int:
    """Returns the time in milliseconds by which the files of a folder had been written."""
    return to_ms(datetime.fromisoformat(f"{hour}Z") + timedelta(hours=1))


def cluster_of(timeline: str) -> str:
    """Returns the cluster's ID in hexadecimal digits."""
    return timeline.partition("-")[2]


def next_timeline(known: list[str], cluster: str) -> str:
    """Returns the name of a new timeline. Two archivers that start together choose the same."""
    return f"{_number_of(known[-1]) + 1 if known else 1:04}-{cluster}"


def _number_of(timeline: str) -> int:
    return int(timeline.partition("-")[0])


def list_timelines(storage: Storage) -> list[str]:
    """Returns the names of the timelines, oldest first."""
    return sorted(filter(TIMELINE.fullmatch, storage.listing(ROOT).folders),
                  key=lambda timeline: (_number_of(timeline), timeline))


def list_hours(storage: Storage, timeline: str) -> list[str]:
    """Returns the folders of a timeline, oldest first."""
    return sorted(filter(_HOUR.fullmatch, storage.listing(f"{ROOT}/{timeline}").folders))


def list_files(storage: Storage, timeline: str, hour: str) -> list[ChangeFile]:
    """Returns the files of one folder, ordered by their revisions."""
    folder, found = f"{ROOT}/{timeline}/{hour}", []
    for name in storage.listing(folder).files:
        if match := _FILE.fullmatch(name):
            first, last, start, end, fingerprint, late = match.groups()
            found.append(ChangeFile(timeline, hour, int(first), int(last), int(start), int(end),
                                    int(fingerprint, 16), bool(late), f"{folder}/{name}"))
    return sorted(found)


def last_file(storage: Storage, timeline: str) -> ChangeFile | None:
    """Returns the file with the newest revision of a timeline, if it has any file."""
    found: list[ChangeFile] = []
    folders = 0
    for hour in reversed(list_hours(storage, timeline)):
        files = list_files(storage, timeline, hour)
        found += files
        folders += bool(files)
        if folders == 2:    # the clocks of two archivers may disagree about the hour
            break
    return max(found, key=lambda file: (file.last, file.end_ms), default=None)


def write_changes(
    archive: Archive, file: ChangeFile, events: bytes, leases: Mapping[int, int]
) -> ChangeFile:
    """Stores what a ChangeBuffer has collected, and returns `file` with its name.

    Durability: on return. Errors: the storage's.
    """
    head = message(FORMAT, file.label, [message(None, id, ttl) for id, ttl in leases.items()])
    name = archive.files.write(f"{file.label}-{secrets.token_hex(4)}", head + events)
    return file._replace(name=name)


def read_changes(archive: Archive, file: ChangeFile) -> Changes:
    """Reads and checks a file.

    Errors: CorruptionError, NewerFormatError, NoKeyError, FileNotFoundError.
    """
    data = archive.files.read(file.name, DATA_BYTES_MAX)
    try:
        head = _Head.decode(data)
    except DecodeError as error:
        raise CorruptionError(f"this file is malformed ({error})", file.name) from None
    require_format(file.name, head.format, FORMAT)
    if head.label != file.label:
        raise CorruptionError("this file was stored under another name", file.name)
    return Changes(file, file.first, file.last, data, {one.id: one.ttl for one in head.leases})


def fetch_ahead(fetch: Callable[[_Item], _Fetched], items: Iterable[_Item]) -> Iterator[_Fetched]:
    """Like `map`, but works on up to AHEAD items at once."""
    with ThreadPoolExecutor(AHEAD) as pool:
        started: deque[Future[_Fetched]] = deque()
        for item in items:
            started.append(pool.submit(fetch, item))
            if len(started) == AHEAD:
                yield started.popleft().result()
        while started:
            yield started.popleft().result()
