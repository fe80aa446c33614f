"""Makes a backup archive a source for the pipeline: history, diff, export, rollback and revert.

The keys at a revision are those of a snapshot plus the changes after it. They are loaded into a
temporary SQLite database, which has no name, and keeps the memory bounded. Such a partial restore
(`Excerpt`) has the keys of one prefix for some revisions, and answers the same calls as a client.
So the commands work on an archive as they do on a cluster.

Only the revisions in a recovery window can be read. Those between two recovery windows are a gap.

Invariants:
  1. A partial restore has the keys that a full one would have. It never spans a gap, or two
     timelines.
  2. Whatever `replay()` skips, `gaps()` reports.
"""

import sqlite3
import threading
import warnings
import weakref
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

from kvnode._core.codec.bucket_keys import revision_of_name
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.change_reader import SEE_LIST, NotArchivedError
from kvnode.backup.restore.lineages import list_recovery_windows
from kvnode.backup.restore.recovery_windows import RecoveryWindow, time_text
from kvnode.backup.restore.restore_point import RestorePoint, choose
from kvnode.base.errors import DiskError
from kvnode.base.progress import Progress, no_progress
from kvnode.base.text.times import from_ms, just_before, to_ms
from kvnode.base.trees import BUCKETS, TREE_METADATA
from kvnode.client.messages import prefix_range
from kvnode.client.results import Event, Header, KeyValue, RangeResult
from kvnode.pipeline.recorded_past import Excerpt, Gap, RecordedPast, RevisionOrTime

_NO_END = b"\0"
_CACHE_KIB = 64 << 10  # with the default of 2 MiB, nearly every change reads and writes a page
_COLUMNS = "key", "mod_revision", "create_revision", "version", "value", "lease", "metadata"


class _Row(NamedTuple):
    """One version of a key in the SQLite table: `_COLUMNS`, and then `since`."""

    key: bytes
    mod_revision: int
    create_revision: int
    version: int
    """It is 0 for a deletion."""
    value: bytes
    lease: int
    metadata: bytes
    since: int
    """The first revision of the partial restore at which a read sees this row."""


class ArchiveSource(RecordedPast):
    """An archive, or only the timeline or the lineage that `timeline` names.

    `progress` counts the replayed revisions.
    `warn` is told if a corrupt snapshot is passed over, or a retired lineage is used.
    Backups that were taken without --follow have keys, but no changes to replay.
    """

    def __init__(
        self,
        archive: Archive,
        timeline: str = "",
        progress: Progress = no_progress,
        warn: Callable[[str], None] = warnings.warn,
    ) -> None:
        self._warn = warn
        self._archive = archive
        self._timeline = timeline
        self._progress = progress

    @cached_property
    def _recovery_windows(self) -> list[RecoveryWindow]:
        recovery_windows = list_recovery_windows(self._archive, self._timeline)
        if recovery_windows:
            return recovery_windows
        what = f"timeline {self._timeline}" if self._timeline else "changes from `--follow`"
        raise NotArchivedError(
            f"{self._archive.storage.location} has no "
            f"{what}; `kvnode backup list` shows what is there"
        )

    def _point(self, at: RevisionOrTime) -> RestorePoint:
        if isinstance(at, int):
            return choose(self._archive, self._timeline, at, keys_only=True)
        return choose(self._archive, self._timeline, time_ms=to_ms(at), keys_only=True)

    def cluster_id(self, at: RevisionOrTime) -> int:
        return int(self._point(at).snapshot.cluster, 16)

    def excerpt(self, prefix: bytes, first: RevisionOrTime, last: int = 0) -> Excerpt:
        point = self._point(first)
        if last and not (point.window and last <= point.window.last):
            if not any(window.first <= last <= window.last for window in self._recovery_windows):
                raise NotArchivedError(f"the archive does not have revision {last}; {SEE_LIST}")
            raise NotArchivedError(
                f"the archive has a gap between the revisions {point.revision} "
                f"and {last}, so it can't tell what they changed"
            )
        excerpt = _SqliteExcerpt(
            self._archive, point, prefix, last or point.revision, self._progress
        )
        for text in point.warnings:
            self._warn(text)
        return excerpt

    def replay(
        self, key: bytes, range_end: bytes, since: RevisionOrTime, until: RevisionOrTime
    ) -> Iterator[list[Event]]:
        parts = [
            (window, *_bounds(window, since, until)) for window in reversed(self._recovery_windows)
        ]
        return _replay(parts, key, range_end, self._progress, backward=True)

    def gaps(self, since: RevisionOrTime, until: RevisionOrTime) -> list[Gap]:
        gaps = []
        for earlier, later in pairwise([None, *self._recovery_windows, None]):
            starts_after_gap = since and later and _is_after_start(since, later)
            ends_before_gap = until and earlier and _is_before_end(until, earlier)
            if not starts_after_gap and not ends_before_gap:
                gaps.append(_gap_between(earlier, later))
        return gaps


def _is_after_start(point: RevisionOrTime, window: RecoveryWindow) -> bool:
    return point > window.first if isinstance(point, int) else to_ms(point) >= window.start_ms


def _is_before_end(point: RevisionOrTime, window: RecoveryWindow) -> bool:
    return point <= window.last if isinstance(point, int) else to_ms(point) <= window.end_ms


def _gap_between(earlier: RecoveryWindow | None, later: RecoveryWindow | None) -> Gap:
    """Describes what the backup archive lacks before, between or after its recovery windows."""
    ends = f"revision {earlier.last}, {time_text(earlier.end_ms)}" if earlier else ""
    begins = f"revision {later.first}, {time_text(later.start_ms)}" if later else ""
    if earlier and later:
        text = (
            f"the archive has a gap, so changes may be missing: timeline {earlier.timeline} "
            f"ends at {ends}, and timeline {later.timeline} continues after {begins}"
        )
    elif earlier:
        text = f"the archive ends at {ends}"
    else:
        text = f"the archive begins after {begins}"
    start = from_ms(earlier.end_ms) if earlier else None
    end = from_ms(later.start_ms) if later else None
    return Gap(start, end, text, is_hole=bool(earlier and later))


def _bounds(
    window: RecoveryWindow, since: RevisionOrTime, until: RevisionOrTime
) -> tuple[int, int]:
    """Returns the first and last revision of a recovery window's changes within the bounds.

    The recovery window's first revision is that of its snapshot, so its changes begin one later.
    """

    def revision_at(time_ms: int) -> int:
        if not window.covers(time_ms):
            if time_ms > window.end_ms:
                return window.last
            if time_ms < window.start_ms:
                return window.first
        return max(window.first, window.revision_at(time_ms))

    first = since if isinstance(since, int) else revision_at(to_ms(just_before(since))) + 1
    last = until if isinstance(until, int) else revision_at(to_ms(until))
    return max(first, window.first + 1), min(last or window.last, window.last)


def _replay(
    parts: list[tuple[RecoveryWindow, int, int]],
    key: bytes,
    range_end: bytes,
    progress: Progress,
    backward: bool = False,
) -> Iterator[list[Event]]:
    """Yields the changes of a key or a prefix. A part is (recovery window, first, last)."""
    parts = [(window, first, last) for window, first, last in parts if first <= last]
    done = 0
    total = sum(last + 1 - first for _, first, last in parts)
    prefix = b"" if key == range_end == _NO_END else key
    for window, first, last in parts:
        read = window.reader.read_backward if backward else window.reader.read
        for changes in read(first, last):
            if prefix in changes.data:  # far cheaper than decoding
                yield [
                    event
                    for event in changes.events()
                    if event.kv.key.startswith(prefix) and (range_end or event.kv.key == key)
                ]
            done += changes.last + 1 - changes.first
            progress("replaying", done, total)


def _snapshot_rows(archive: Archive, point: RestorePoint, prefix: bytes) -> Iterator[_Row]:
    """Yields the records of a prefix up to the point's revision, the oldest first."""
    with closing(point.download(archive, destination="")) as source:
        source.check()
        # Both buckets are sorted by the names of the records.
        metadata = source.file.walk(BUCKETS[TREE_METADATA])
        entry = next(metadata, None)
        for name, record, _ in source.file.walk(b"key"):
            if revision_of_name(name) > point.revision:
                return
            if prefix in record:  # far cheaper than decoding
                stored = KeyValue.decode(record)
                if stored.key.startswith(prefix):
                    while entry and entry[0] < name:
                        entry = next(metadata, None)
                    stored.metadata = entry[1] if entry and entry[0] == name else b""
                    yield _row(stored, point.revision)


def _row(kv: KeyValue, since: int) -> _Row:
    return _Row(
        kv.key,
        kv.mod_revision,
        kv.create_revision,
        kv.version,
        kv.value,
        kv.lease,
        kv.metadata,
        since,
    )


class _SqliteExcerpt(Excerpt):
    """Keeps one row for each key at the point, and one for each later change up to `last`.

    Suppose that the point is revision 10, and a key was written at 3, 8 and 12. The first two both
    get `since` 10, so the second replaces the first. The third gets `since` 12. A read takes each
    key's row with the highest `since` up to its revision.
    """

    def __init__(
        self, archive: Archive, point: RestorePoint, prefix: bytes, last: int, progress: Progress
    ) -> None:
        self.revision = point.revision
        self._window = point.window
        self._last = last
        self._progress = progress
        self._lock = threading.Lock()
        self._table = sqlite3.connect("", check_same_thread=False)
        weakref.finalize(self, self._table.close)
        progress("downloading", 0, None)
        try:
            self._load(archive, point, prefix)
        except sqlite3.OperationalError as error:
            raise DiskError(
                f"the archived keys can't be kept in a temporary file ({error}); "
                "set TMPDIR to a folder with enough space"
            ) from None

    def _load(self, archive: Archive, point: RestorePoint, prefix: bytes) -> None:
        insert = "REPLACE INTO keys VALUES (?, ?, ?, ?, ?, ?, ?, ?)"
        self._table.execute(f"PRAGMA cache_size = -{_CACHE_KIB}")
        self._table.execute(
            f"CREATE TABLE keys ({', '.join(_COLUMNS)}, since, UNIQUE (key, since))"
        )
        self._table.executemany(insert, _snapshot_rows(archive, point, prefix))
        # Only now is the snapshot known, because the download may have chosen an older one.
        start = point.snapshot.revision + 1
        rows = (
            _row(event.kv, since=max(self.revision, event.kv.mod_revision))
            for events in self.past_events(*prefix_range(prefix), start_revision=start)
            for event in events
        )
        self._table.executemany(insert, rows)

    def range(
        self, key: bytes, range_end: bytes, *, limit: int, revision: int, **options: bool
    ) -> RangeResult:
        assert self.revision <= revision <= self._last
        upper = "" if range_end == _NO_END else "AND key < :end"
        # With MAX, SQLite takes the other columns from the row that has the maximum.
        query = (
            f"SELECT {', '.join(_COLUMNS)}, MAX(since) FROM keys WHERE key >= :key {upper} "
            "AND since <= :revision GROUP BY key HAVING version ORDER BY key LIMIT :limit + 1"
        )
        end = range_end or key + b"\0"
        parameters = {"key": key, "end": end, "revision": revision, "limit": limit}
        with self._lock:
            rows = self._table.execute(query, parameters).fetchall()
        kvs = [KeyValue(**dict(zip(_COLUMNS, row, strict=False)), stamp=None) for row in rows]
        header = Header(cluster_id=0, member_id=0, revision=self._last, raft_term=0)
        return RangeResult(
            header=header, kvs=kvs[:limit], more=len(kvs) > limit, count=len(kvs), revision_at=0
        )

    def past_events(
        self, key: bytes, range_end: bytes, *, start_revision: int, **options: bool
    ) -> Iterator[list[Event]]:
        parts = [(self._window, start_revision, self._last)] if self._window else []
        return _replay(parts, key, range_end, self._progress)
