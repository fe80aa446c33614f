"""Names, writes and lists the change files of a backup archive.

The archiver adds a small file to its timeline about every second, and later packs each hour's small
files into a merged file.

    changes/TIMELINE/small/LAST-FIRST-START-END-FINGERPRINT-<SHA-256>.zst
    changes/TIMELINE/merged/LAST-FIRST-START-END-FINGERPRINT-<SHA-256>.merged    see merged_files
    changes/TIMELINE/small/REVISION-mark-FINGERPRINT

A file holds the revisions FIRST to LAST, which were written from START to END, in milliseconds
since 1970. FINGERPRINT is a checksum of LAST's events. Revisions have 19 digits, and LAST comes
first. So a listing can begin at the file that holds a given revision.

A heartbeat file has no revisions: FIRST is LAST + 1. It says that LAST was still the newest at
END. So a restore can tell an idle cluster from a stopped archiver.

A revision marker has no contents. A backup that is ahead of the timeline leaves one, with its own
revision. Archivers list this folder before each write, and so notice if their cluster is not the
backup's.

The data of a small file is a protobuf message:

    1 format    2 its `label`    3 leases (LeaseGrantResponse)    11 events (mvccpb.Event)

Invariants:
  1. A file holds whole revisions, and never changes. The files of two archivers may overlap.
  2. The clock does not jump inside a file. So the names show every jump.
  3. Names suffice to list, resume, merge and prune. None of these needs a private key.
"""

from __future__ import annotations

import io
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from kvnode._core.codec.changes import ChangeBuffer, whole_fields_size
from kvnode.backup.files.archive import TIMELINE, Archive
from kvnode.backup.files.compressed_files import SUFFIX
from kvnode.backup.files.records import SyncPoint
from kvnode.backup.files.storage import Storage
from kvnode.base.errors import CorruptionError, DecodeError, require_format
from kvnode.base.limits import CLOCK_STEP_MS_MAX
from kvnode.base.wire import protos
from kvnode.client.results import Event, GrantResult, Result

ROOT = "changes"
SMALL = "small"
MERGED = "merged"
FORMAT = 2
DATA_BYTES_MAX = (1 << 31) - 1  # the limit of a protobuf message

_STEM = "([0-9]{19})-([0-9]{19})-([0-9]{1,14})-([0-9]{1,14})-([0-9a-f]{8})"
_NAMES = {SMALL: re.compile(_STEM + SUFFIX), MERGED: re.compile(_STEM + r"-[0-9a-f]{64}\.merged")}
_MARK = re.compile("([0-9]{19})-mark-([0-9a-f]{8})")


class ChangeFile(NamedTuple):
    """What a listing says about a file. `name` is its path, or "" until it is stored."""

    timeline: str
    first: int
    last: int
    start_ms: int
    end_ms: int
    fingerprint: int
    name: str = ""
    size: int = 0

    @property
    def is_stored(self) -> bool:
        """False for the placeholder that stands for the tail of a new timeline."""
        return bool(self.name)

    @property
    def is_empty(self) -> bool:
        return self.first > self.last

    @property
    def is_merged(self) -> bool:
        return self.name.endswith(MERGED)

    @property
    def end(self) -> SyncPoint:
        """The file's last revision with its fingerprint, for a comparison with a cluster."""
        return SyncPoint(self.timeline, self.last, self.fingerprint)

    def label(self, kind: str = SMALL) -> str:
        """Returns the path without the checksum."""
        return (
            f"{folder_of(self.timeline, kind)}/{self.last:019}-{self.first:019}-"
            f"{self.start_ms}-{self.end_ms}-{self.fingerprint:08x}"
        )

    def steps_back_from(self, before: ChangeFile) -> bool:
        """Whether the clock was set back between a file and this one, which continues it.

        Overlapping files come from two archivers, so their times overlap with a correct clock too.
        """
        overlaps = self.first <= before.last
        return not overlaps and self.start_ms < before.end_ms - CLOCK_STEP_MS_MAX


@dataclass
class FileRun:
    """Files that hold the revisions `first` to `last` without a hole, ordered by revision."""

    first: int
    last: int
    files: list[ChangeFile]

    def holds(self, file: ChangeFile) -> bool:
        """Whether this run already contains all revisions of `file`.

        Returns False for a heartbeat file after the run's last revision, which is still needed.
        """
        return self.first <= file.first <= self.last and file.last <= self.last

    def continues(self, revision: int) -> bool:
        """Whether the run leads from a snapshot of this revision to `last`."""
        return self.first - 1 <= revision <= self.last


def runs_of(files: Iterable[ChangeFile]) -> list[FileRun]:
    """Divides the files of a timeline wherever a revision is missing."""
    runs: list[FileRun] = []
    for file in sorted(files):
        if not runs or file.first > runs[-1].last + 1:
            runs.append(FileRun(file.first, file.last, files=[]))
        runs[-1].files.append(file)
        runs[-1].last = max(runs[-1].last, file.last)
    return runs


# --- timelines ------------------------------------------------------------------------------------


def number_of(timeline: str) -> int:
    return int(timeline.partition("-")[0])


def store_of(name: str) -> str:
    """Returns the store ID with which a timeline or a lineage began, in hexadecimal digits."""
    return name.partition("-")[2]


def in_order(timelines: Iterable[str]) -> list[str]:
    return sorted(timelines, key=lambda timeline: (number_of(timeline), timeline))


def list_timelines(storage: Storage) -> list[str]:
    """Returns the names of the timelines that have a folder, the lowest number first."""
    return in_order(filter(TIMELINE.fullmatch, storage.listing(ROOT).folders))


def folder_of(timeline: str, kind: str) -> str:
    return f"{ROOT}/{timeline}/{kind}"


# --- listing --------------------------------------------------------------------------------------


def maybe_parse(timeline: str, kind: str, name: str, size: int) -> ChangeFile | None:
    """Returns what a name without its folder says, unless it is not that of a change file."""
    match = _NAMES[kind].fullmatch(name)
    if not match:
        return None
    last, first, start, end, fingerprint = match.groups()
    return ChangeFile(
        timeline,
        first=int(first),
        last=int(last),
        start_ms=int(start),
        end_ms=int(end),
        fingerprint=int(fingerprint, 16),
        name=f"{folder_of(timeline, kind)}/{name}",
        size=size,
    )


def scan(storage: Storage, timeline: str, kind: str, after: str = "") -> Iterator[ChangeFile]:
    """Yields the SMALL or the MERGED files whose names sort after a text, by last revision."""
    for name, size in storage.scan(folder_of(timeline, kind), after):
        if file := maybe_parse(timeline, kind, name, size):
            yield file


def list_files(storage: Storage, timeline: str, since: int = 0) -> list[ChangeFile]:
    """Returns the files that reach the revision `since`, ordered by revision.

    It leaves out small files that have been merged.
    """
    files = set(_scan_both(storage, timeline, since))
    # A listing can miss a file that is added while it runs, and still show the next one. That looks
    # like a hole. So list again, and ignore what is newer than the first listing, where the same
    # could happen again.
    if len(runs_of(files)) > 1:
        end = max(file.last for file in files)
        files = {file for file in _scan_both(storage, timeline, since) if file.first <= end + 1}
    return sorted(files)


def list_runs(storage: Storage, timeline: str, since: int) -> list[FileRun]:
    """Returns the runs that reach the revision `since`. To save memory, they have no `files`."""
    spans: list[ChangeFile] = []  # Each stands for all files of a run.
    for file in _scan_both(storage, timeline, since):
        spans = [file._replace(first=run.first, last=run.last) for run in runs_of([*spans, file])]
    return [FileRun(span.first, span.last, files=[]) for span in spans]


def last_file(storage: Storage, timeline: str, reached: int = 0) -> ChangeFile | None:
    """Returns the timeline's tail, if it has any file.

    reached: a revision that the timeline probably has. It shortens the listing.
    """
    tail = tail_of(_scan_both(storage, timeline, reached))
    if tail is None and reached:  # The timeline ends earlier, so list all of it.
        return last_file(storage, timeline)
    return tail


def list_end(storage: Storage, file: ChangeFile) -> tuple[list[ChangeFile], list[SyncPoint]]:
    """Returns the small files and revision markers that reach a file's end; all if it is new."""
    after = f"{file.last:019}" if file.is_stored else ""
    if file.is_empty:  # Skip the earlier heartbeat files. Many stay if the archiver may not delete.
        after = file.label().rpartition("/")[2]
    files = []
    marks = []
    for name, size in storage.scan(folder_of(file.timeline, SMALL), after):
        if listed := maybe_parse(file.timeline, SMALL, name, size):
            files.append(listed)
        elif match := _MARK.fullmatch(name):
            marks.append(SyncPoint(file.timeline, int(match[1]), int(match[2], 16)))
    return files, marks


def mark_path(mark: SyncPoint) -> str:
    return f"{folder_of(mark.name, SMALL)}/{mark.revision:019}-mark-{mark.fingerprint:08x}"


def tail_of(files: Iterable[ChangeFile]) -> ChangeFile | None:
    return max(files, key=lambda file: (file.last, file.is_empty, file.end_ms), default=None)


def _scan_both(storage: Storage, timeline: str, since: int) -> Iterator[ChangeFile]:
    """Yields the small files that are not merged, and then the merged files."""
    start = f"{since:019}"
    merged = runs_of(scan(storage, timeline, MERGED, start))
    yield from _scan_unmerged(storage, timeline, start, merged)
    # If a merge has removed small files meanwhile, their merged file is there by now.
    yield from scan(storage, timeline, MERGED, start)


def _scan_unmerged(
    storage: Storage, timeline: str, after: str, merged: list[FileRun]
) -> Iterator[ChangeFile]:
    """Yields the small files that `merged` does not hold.

    If the archiver may not delete, 2.6 million merged small files stay each month. So at the first
    of them, the listing starts again after the whole run, instead of passing over each.
    """
    while True:
        for file in scan(storage, timeline, SMALL, after):
            run = next((run for run in merged if run.holds(file)), None)
            if run:
                # This sorts just before a heartbeat file at the run's end, which is still needed.
                after = f"{run.last:019}-{run.last + 1:019}"
                break
            yield file
        else:
            return


# --- the data of a small file ---------------------------------------------------------------------


class _ChangesHead(Result):
    format: int
    label: str
    leases: list[GrantResult]


class _Events(Result, numbers={"events": protos.WatchResponse.numbers["events"]}):
    events: list[Event]


class Changes(NamedTuple):
    """The contents of a small file. Only the revisions `first` to `last` of it are wanted."""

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

    def replay(self, ignore_stamps: bool) -> ChangeBuffer:
        """Returns a buffer that has the fingerprints of all revisions of the file.

        ignore_stamps: the events came from etcd, so the archiver has added their times.
        """
        events = ChangeBuffer(self.file.first, False, ignore_stamps)
        events.add(self.data, False, 0)
        events.pass_first()
        return events


def encode_changes(file: ChangeFile, events: bytes, leases: Mapping[int, int]) -> bytes:
    """Returns the data of a small file. `events` come from a ChangeBuffer."""
    grants = [protos.LeaseGrantResponse.encode(ID=id, TTL=ttl) for id, ttl in leases.items()]
    head = _ChangesHead._message_type.encode(format=FORMAT, label=file.label(), leases=grants)
    return head + events


def write_changes(
    archive: Archive, file: ChangeFile, events: bytes, leases: Mapping[int, int]
) -> ChangeFile:
    """Stores a small file, and returns `file` with its name.

    Durability: on return. Errors: the storage's.
    """
    name = archive.files.write(file.label(), encode_changes(file, events, leases))
    return file._replace(name=name)


def decode_changes(archive: Archive, file: ChangeFile, stored: bytes) -> Changes:
    """Checks and unpacks the stored bytes of a small file. Errors: those of `decode_pieces`."""
    data = io.BytesIO()
    leases = {}
    for piece in decode_pieces(archive, file, stored):
        data.write(piece.data)
        leases.update(piece.leases)
    return Changes(file, file.first, file.last, data.getvalue(), leases)


def decode_pieces(archive: Archive, file: ChangeFile, stored: bytes) -> Iterator[Changes]:
    """Yields a small file in pieces, up to the first corruption. A revision may span several.

    Errors: CorruptionError, NewerFormatError, NoKeyError.
    """
    pending = bytearray()
    is_first = True
    try:
        for unpacked in archive.files.unpack(file.name, stored, DATA_BYTES_MAX):
            pending += unpacked
            size = whole_fields_size(pending)
            data = bytes(memoryview(pending)[:size])
            del pending[:size]
            head = _ChangesHead.decode(data)
            if is_first:
                _check_head(file, head)
                is_first = False
            leases = {lease.id: lease.ttl for lease in head.leases}
            yield Changes(file, file.first, file.last, data, leases)
        if pending:
            raise DecodeError("its last field is unknown or incomplete")
    except DecodeError as error:
        raise CorruptionError(f"this file is malformed ({error})", file.name) from None


def _check_head(file: ChangeFile, head: _ChangesHead) -> None:
    if not head.format:
        raise DecodeError("it does not begin with its format")
    require_format(file.name, head.format, FORMAT)
    if head.label != file.name.rpartition("-")[0]:
        raise CorruptionError("this file was stored under another name", file.name)
