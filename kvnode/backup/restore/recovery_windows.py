"""Finds what a backup archive can restore.

A recovery window begins with a snapshot, and lasts as long as the change files follow one another.
So a timeline has one recovery window, unless files are missing:

    snapshots       3         9                   20
    files         1-4  5-8  9-12  (missing)  17-19  20-24
    windows         3 ------- 12                  20 - 24

A restore may also name a time. For that, `clock_intervals` divides a recovery window into parts in
which the times ascend. There is only one, unless the clock was set back.

Invariants:
  1. Every revision of a recovery window restores. So does every time of its clock intervals, unless
     it occurred twice.
  2. Order comes from numbers and revisions, never from a clock.
"""

from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise, zip_longest

from kvnode.backup.files.archive import Archive, Backup
from kvnode.backup.files.change_reader import ChangeReader, NotArchivedError
from kvnode.backup.files.changes import (
    ChangeFile,
    FileRun,
    in_order,
    list_files,
    list_timelines,
    runs_of,
    tail_of,
)
from kvnode.backup.restore.clock_intervals import intervals_of, repeated_times
from kvnode.base.text.times import format_iso, from_ms


class RecoveryWindow:
    """The revisions `first` to `last` of a timeline. Times are milliseconds since 1970.

    snapshots: those that `run` continues, ordered by revision.
    resumes_at: if files are missing after `last`, the next revision that is there. Otherwise 0.
    """

    def __init__(
        self, archive: Archive, snapshots: list[Backup], run: FileRun, resumes_at: int
    ) -> None:
        self.snapshots = snapshots
        self.resumes_at = resumes_at
        self.timeline = snapshots[0].timeline
        self.cluster = snapshots[0].cluster
        self.first, self.last = snapshots[0].revision, run.last
        files = [file for file in run.files if file.last >= self.first]
        self.reader = ChangeReader(archive, self.timeline, files)
        self.intervals = intervals_of(files)
        self.repeated_times = repeated_times(self.intervals)
        # The first file may begin before the snapshot, as 1-4 does in the example above. Those
        # times can't be restored, so the recovery window starts at the snapshot's time. If a wrong
        # clock has put that outside the clock interval, it starts at the file's end, which the
        # snapshot's revision can't be after.
        interval = self.intervals[0]
        taken_ms = snapshots[0].time_ms
        interval.start_ms = taken_ms if interval.covers(taken_ms) else files[0].end_ms
        self.start_ms = interval.start_ms
        self.end_ms = self.intervals[-1].end_ms

    def __repr__(self) -> str:
        return f"<revisions {self.first} to {self.last} of timeline {self.timeline}>"

    def covers(self, time_ms: int) -> bool:
        return any(interval.covers(time_ms) for interval in self.intervals)

    def revision_at(self, time_ms: int) -> int:
        """Returns the last revision at or before a time.

        It can be below `first`, if a wrong clock has dated the first snapshot.
        Errors: NotArchivedError unless the time occurred exactly once; those of ChangeReader.
        """
        occurred_twice = any(start <= time_ms <= end for start, end in self.repeated_times)
        if occurred_twice or not self.covers(time_ms):
            raise NotArchivedError(
                f"{time_text(time_ms)} is ambiguous, because the clock was set "
                "back. Give a revision, or another time"
            )
        (interval,) = (interval for interval in self.intervals if interval.covers(time_ms))
        revision = interval.files[0].first - 1
        for file in interval.files:
            if file.start_ms > time_ms:
                break
            if file.end_ms > time_ms:
                return self._search(revision + 1, file.last, time_ms)
            revision = file.last
        return revision

    def _search(self, first: int, last: int, time_ms: int) -> int:
        """Returns the revision at a time within one file, whose name gives only its two ends."""
        for changes in self.reader.read(first, last):
            if changes.file.end_ms > time_ms:
                for event in changes.events():
                    if event.kv.stamp and event.kv.stamp.time_ms > time_ms:
                        return event.kv.mod_revision - 1
        return last


@dataclass(eq=False)
class Timeline:
    """What an archive has of a timeline. All lists are ordered by revision."""

    archive: Archive
    name: str
    snapshots: list[Backup]
    files: list[ChangeFile]

    @cached_property
    def recovery_windows(self) -> list[RecoveryWindow]:
        runs = runs_of(self.files)
        recovery_windows = []
        for run, next_run in zip_longest(runs, runs[1:]):
            continued = [
                snapshot for snapshot in self.snapshots if run.continues(snapshot.revision)
            ]
            if continued:
                resumes_at = next_run.first if next_run else 0
                recovery_windows.append(RecoveryWindow(self.archive, continued, run, resumes_at))
        return recovery_windows

    @cached_property
    def tail(self) -> ChangeFile | None:
        return tail_of(self.files)

    @property
    def last_overlap(self) -> tuple[ChangeFile, ...]:
        """The last two files that share a revision, if any. Two clusters may have written them."""
        pairs = pairwise(file for file in reversed(self.files) if not file.is_empty)
        return next(((file, before) for file, before in pairs if file.first <= before.last), ())

    @property
    def last(self) -> int:
        """The highest revision, whether or not it can be restored."""
        return max(
            [
                self.tail.last if self.tail else 0,
                *(snapshot.revision for snapshot in self.snapshots),
            ]
        )

    @property
    def name_and_end(self) -> str:
        """A text that changes with each new revision or snapshot.

        An expiry marker names a timeline by it. So the marker stops matching if the cluster writes
        again, and the new writes are not removed.
        """
        return f"{self.name}.{self.last}.{self.snapshots[-1].number if self.snapshots else 0}"

    def can_follow(self, earlier: Timeline) -> bool:
        """Whether it begins after another timeline, or with the very revision that ends that."""
        if not self.files or not earlier.tail:
            return self.last >= earlier.last
        head = self.files[0]
        is_same = head.first == earlier.last and head.fingerprint == earlier.tail.fingerprint
        return is_same or head.first > earlier.last

    def corruption(self) -> list[str]:
        """Returns a sentence for each part that is missing."""
        if not self.snapshots:
            return ["its changes can't be restored, because it has no intact snapshot"]
        continued = {
            snapshot.name for window in self.recovery_windows for snapshot in window.snapshots
        }
        holes = [missing_files(window) for window in self.recovery_windows if window.resumes_at]
        stranded = [
            f"the change files that continue backup {snapshot.name} are missing"
            for snapshot in self.snapshots
            if snapshot.name not in continued
        ]
        return holes + stranded


def load_timelines(archive: Archive, backups: list[Backup]) -> list[Timeline]:
    """Returns the timelines, the lowest number first. Errors: the storage's.

    backups: from `archive.backups()`. They must be listed before the change files. Otherwise a
        snapshot that is stored in between would seem to lack its changes.
    """
    names = {
        *list_timelines(archive.storage),
        *(backup.timeline for backup in backups if backup.timeline),
    }
    timelines = [
        Timeline(archive, name, snapshots_of(name, backups), list_files(archive.storage, name))
        for name in in_order(names)
    ]
    return [timeline for timeline in timelines if timeline.files or timeline.snapshots]


def snapshots_of(timeline: str, backups: list[Backup]) -> list[Backup]:
    """Returns a timeline's snapshots, the oldest first."""
    return sorted(
        (backup for backup in backups if backup.timeline == timeline),
        key=lambda backup: (backup.revision, backup.number),
    )


def missing_files(window: RecoveryWindow) -> str:
    """Describes the corruption of a recovery window whose `resumes_at` is set."""
    return f"the files for the revisions {window.last + 1} to {window.resumes_at - 1} are missing"


def time_text(time_ms: int) -> str:
    """Returns a time exactly, in a form that --at accepts."""
    return format_iso(from_ms(time_ms))
