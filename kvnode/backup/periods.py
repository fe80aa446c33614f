"""Finds what an archive can restore, and reads those changes in order.

Callers: cli/backup, the rest of backup/.

A *period* begins with a snapshot, and lasts as long as the change files of its timeline follow one
another. So a timeline has one period, unless files are missing.

    changes/TIMELINE/expired-REVISION-TAKEN-TIME    an empty file: an `Expiry`

Invariants:
  1. Every revision of a period restores, and so does every time outside its `blind` and
     `twice` spans.
  2. `Period.read` yields each revision once and in order, or raises. It never skips one.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from kvnode._core.codec.changes import checksum_at
from kvnode.backup.archive import Archive, Backup
from kvnode.backup.changes import (
    ROOT,
    ChangeFile,
    Changes,
    cluster_of,
    end_of_hour,
    fetch_ahead,
    last_file,
    list_files,
    list_hours,
    list_timelines,
    read_changes,
)
from kvnode.backup.storage import Storage
from kvnode.base.errors import CallerError, CorruptionError
from kvnode.base.limits import CLOCK_STEP_MS_MAX
from kvnode.base.times import format_iso, from_ms

_EXPIRED = re.compile("expired" + "-([0-9]{1,19})" * 3)
_SEE_LIST = "`kvnode backup list` shows what can be restored"


class NotArchivedError(CallerError):
    """The archive does not have this time or revision, or has it more than once."""


class Expiry(NamedTuple):
    """Since `time_ms`, a timeline begins with the snapshot of this `revision` and `taken`."""

    revision: int
    taken: int
    time_ms: int

    def path(self, timeline: str) -> str:
        return f"{ROOT}/{timeline}/expired-{self.revision}-{self.taken}-{self.time_ms}"

    def covers(self, snapshot: Backup) -> bool:
        return (snapshot.revision, snapshot.taken) < (self.revision, self.taken)


class _Hour(NamedTuple):
    """A folder. Its revisions begin at `start_ms` and end with `last`."""

    name: str
    start_ms: int
    last: int


@dataclass
class Period:
    """The revisions `first` to `last` of a timeline. Times are milliseconds since 1970."""

    archive: Archive = field(repr=False)
    timeline: str
    last: int
    start_ms: int = 0
    end_ms: int = 0
    snapshots: list[Backup] = field(default_factory=list)
    """They are ordered by revision."""
    blind: list[tuple[int, int]] = field(default_factory=list)
    """Spans in which the times of the changes are unknown, because they came late from etcd."""
    twice: list[tuple[int, int]] = field(default_factory=list)
    """Spans that occurred twice, because the leader's clock was set back."""
    resumes: int = 0
    """If files are missing after `last`: the next revision that is there."""
    hours: list[_Hour] = field(default_factory=list, repr=False)
    changed_ms: int = field(default=0, repr=False)
    """The time of `last`."""

    @property
    def first(self) -> int:
        return self.snapshots[0].revision

    @property
    def cluster(self) -> str:
        return cluster_of(self.timeline)

    def snapshot_for(self, revision: int, time_ms: int | None = None) -> Backup:
        """Returns the newest snapshot that is not after a revision of the period, nor a time."""
        return [one for one in self.snapshots if one.revision <= revision
                and (time_ms is None or one.taken * 1000 <= time_ms)][-1]

    def revision_at(self, time_ms: int) -> int:
        """Returns the last revision at or before a time. It may be before `first`, or 0.

        Errors: NotArchivedError if the time is blind or occurred twice, and those of `read`.
        """
        if any(start <= time_ms < end for start, end in self.twice):
            raise _occurred_twice(time_ms)
        for start, end in self.blind:
            if start < time_ms < end:
                raise NotArchivedError(
                    f"the times of the changes from {time_text(start)} to {time_text(end)} are "
                    "unknown: etcd does not record them, and the archiver received them late. "
                    "Give a revision, or another time")
        hours = [hour for hour in self.hours if hour.start_ms <= time_ms] or self.hours[:1]
        files = [file for file in list_files(self.archive.storage, self.timeline, hours[-1].name)
                 if min(file.start_ms, file.end_ms) <= time_ms and not file.is_empty
                 and file.last <= self.last]
        revision = max((file.last for file in files if file.end_ms <= time_ms), default=0)
        for file in files:
            if file.last > revision:
                is_past = False
                for event in self._read(file).events():
                    if not event.kv.stamp or event.kv.stamp.time_ms > time_ms:
                        is_past = True
                    elif is_past:       # The name does not show a step in the middle of a file.
                        raise _occurred_twice(time_ms)
                    else:
                        revision = max(revision, event.kv.mod_revision)
        if not files and hours[-1].start_ms <= time_ms:
            raise self._gone(hours[-1].last)
        return revision

    def files(self, first: int, last: int) -> Iterator[ChangeFile]:
        """Yields files that hold the revisions `first` to `last`. They may overlap.

        Errors: NotArchivedError if one has been pruned.
        """
        hours = [hour.name for hour in self.hours if hour.last >= first <= last]
        for files in fetch_ahead(partial(list_files, self.archive.storage, self.timeline), hours):
            for file in files:
                if file.first <= first <= file.last:
                    yield file
                    first = file.last + 1
                    if first > last:
                        return
        if first <= last:
            raise self._gone(first)

    def read(self, first: int, last: int) -> Iterator[Changes]:
        """Yields the revisions `first` to `last`, file by file.

        Errors: CorruptionError, NewerFormatError, NoKeyError, NotArchivedError, the storage's.
        """
        before = None
        for changes in fetch_ahead(self._read, self.files(first, last)):
            if before and changes.first < first and (
                    checksum_at(before.data, first - 1) != checksum_at(changes.data, first - 1)):
                raise CorruptionError(
                    f"this file and {before.file.name} disagree about revision {first - 1}: two "
                    "clusters with the same ID have written them", changes.file.name)
            yield changes._replace(first=first, last=min(last, changes.last))
            first, before = changes.last + 1, changes

    def _read(self, file: ChangeFile) -> Changes:
        try:
            return read_changes(self.archive, file)
        except FileNotFoundError:
            raise self._gone(file.first) from None

    def _gone(self, revision: int) -> NotArchivedError:
        return NotArchivedError(f"revision {revision} has just been removed from the archive, "
                                f"probably by --keep; {_SEE_LIST}")

    def _extend(self, file: ChangeFile) -> None:
        """Adds a file that does not begin after the next revision."""
        if file.last > self.last:
            if file.late and self.hours:
                joins = self.blind and self.blind[-1][1] == self.end_ms
                self.blind.append((self.blind.pop()[0] if joins else self.end_ms, file.end_ms))
            start_ms = min(file.start_ms, file.end_ms)
            low_ms = start_ms if file.first > self.last else file.end_ms
            high_ms = max(self.changed_ms, file.start_ms)
            if low_ms < high_ms - CLOCK_STEP_MS_MAX:
                # A clock that was years ahead must not spoil all times until then.
                self.twice.append((low_ms, min(high_ms, end_of_hour(file.hour))))
                self.end_ms = file.end_ms
            if self.hours and self.hours[-1].name == file.hour:
                start_ms = min(start_ms, self.hours.pop().start_ms)
            self.hours.append(_Hour(file.hour, start_ms, file.last))
            self.last, self.changed_ms = file.last, file.end_ms
        if file.last == self.last:
            self.end_ms = max(self.end_ms, file.end_ms)


def _occurred_twice(time_ms: int) -> NotArchivedError:
    return NotArchivedError(f"{time_text(time_ms)} is ambiguous, because the leader's clock was "
                            "set back. Give a revision, or another time")


def time_text(time_ms: int) -> str:
    """Returns a time exactly, in a form that --at accepts."""
    return format_iso(from_ms(time_ms))


def list_expiries(storage: Storage, timeline: str) -> list[Expiry]:
    """Returns what pruning has given up in a timeline, in order."""
    matches = map(_EXPIRED.fullmatch, storage.listing(f"{ROOT}/{timeline}").files)
    return sorted(Expiry(*map(int, match.groups())) for match in matches if match)


def listed_snapshots(storage: Storage, timeline: str, backups: list[Backup]) -> list[Backup]:
    """Returns those of `backups` that belong to a timeline and have not expired, by revision."""
    expiry = max(list_expiries(storage, timeline), default=Expiry(0, 0, 0))
    return sorted((one for one in backups if one.timeline == timeline and not expiry.covers(one)),
                  key=lambda one: (one.revision, one.taken, one.name))


def list_periods(archive: Archive) -> list[Period]:
    """Returns the periods, oldest timeline first. Needs no private key. Errors: the storage's."""
    backups = archive.backups()
    return [period for timeline in list_timelines(archive.storage) for period in _periods_of(
        archive, timeline, listed_snapshots(archive.storage, timeline, backups))]


def _periods_of(archive: Archive, timeline: str, snapshots: list[Backup]) -> list[Period]:
    if not snapshots:
        return []
    revisions = [one.revision for one in snapshots]
    runs: list[Period] = []
    hours = list_hours(archive.storage, timeline)
    for files in fetch_ahead(partial(list_files, archive.storage, timeline), hours):
        for file in files:
            if not runs or file.first > runs[-1].last + 1:
                if runs:
                    runs[-1].resumes = file.first
                runs.append(Period(archive, timeline, file.first - 1))
            run = runs[-1]
            inside = snapshots[bisect_left(revisions, run.last + 1):
                               bisect_left(revisions, file.last + 1)]
            if inside and not run.snapshots:
                run.start_ms = max(file.end_ms, inside[0].taken * 1000)
            run.snapshots += inside
            run._extend(file)
    for run in runs:
        run.end_ms = max(run.end_ms, run.start_ms)
        run.blind = [span for span in run.blind if span[1] > run.start_ms]
        run.twice = [span for span in run.twice if span[1] > run.start_ms]
    return [run for run in runs if run.snapshots]


def stranded(archive: Archive, backups: list[Backup], periods: list[Period]) -> list[Backup]:
    """Returns the snapshots that should be in one of `periods`, but whose change file is missing.

    `backups` must have been listed before `periods`.
    """
    placed = {one.name for period in periods for one in period.snapshots}
    rest = [one for one in backups if one.timeline and one.name not in placed]
    return [one for timeline in sorted({one.timeline for one in rest})
            for one in listed_snapshots(archive.storage, timeline, rest)]


def without_snapshot(archive: Archive, others: set[str]) -> list[ChangeFile]:
    """Returns the last file of each timeline that is not in `others`, and has not expired."""
    storage = archive.storage
    tails = (last_file(storage, one) for one in list_timelines(storage) if one not in others)
    return [tail for tail in tails if tail and all(
        expiry.revision <= tail.last for expiry in list_expiries(storage, tail.timeline))]


def period_at(periods: list[Period], time_ms: int) -> Period:
    """Returns the period that contains a time. Errors: NotArchivedError."""
    found = [one for one in periods if one.start_ms <= time_ms <= one.end_ms]
    if len({one.cluster for one in found}) > 1:
        raise _ambiguous(time_text(time_ms), found)
    if found:
        return found[-1]
    before = max((one.end_ms for one in periods if one.end_ms < time_ms), default=None)
    after = min((one.start_ms for one in periods if one.start_ms > time_ms), default=None)
    if before is not None and after is not None:
        why = f"it has a gap from {time_text(before)} to {time_text(after)}"
    elif before is not None:
        why = f"it ends at {time_text(before)}"
    elif after is not None:
        why = f"it begins at {time_text(after)}"
    else:
        why = "only `kvnode backup --follow` records times"
    raise NotArchivedError(f"the archive does not have {time_text(time_ms)}: {why}; {_SEE_LIST}")


def period_with(periods: list[Period], revision: int) -> Period:
    """Returns the period that contains a revision. Errors: NotArchivedError."""
    found = [one for one in periods if one.first <= revision <= one.last]
    if not found:
        raise NotArchivedError(f"the archive does not have revision {revision}; {_SEE_LIST}")
    if len(found) > 1:
        raise _ambiguous(f"revision {revision}", found)
    return found[0]


def _ambiguous(what: str, found: list[Period]) -> NotArchivedError:
    return NotArchivedError(f"{what} is in several timelines of the archive; choose one by its "
                            f"name: {', '.join(one.timeline for one in found)}")
