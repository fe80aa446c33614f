"""Chooses the snapshot and the changes for a restore. Callers: cli/backup, drill.

Invariant: a restore gets exactly the time or revision that was asked for, or is refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import NamedTuple

from kvnode.backup.archive import Archive, Backup
from kvnode.backup.changes import Changes, last_file, list_timelines
from kvnode.backup.job import source_of
from kvnode.backup.periods import (
    NotArchivedError,
    Period,
    list_periods,
    period_at,
    period_with,
    stranded,
    time_text,
    without_snapshot,
)
from kvnode.base.errors import CorruptionError
from kvnode.base.folders import scratch
from kvnode.etcd_snapshot.source import Source


class RestorePoint(NamedTuple):
    """A snapshot, and the revision to restore. If that is later, `period` has the changes."""

    snapshot: Backup
    revision: int
    period: Period | None = None

    def download(
        self, archive: Archive, destination: str,
        progress: Callable[[str, int, int], None] = lambda stage, done, total: None,
    ) -> Source:
        """Opens a local copy of the snapshot. Errors: those of `Archive.read`."""
        with scratch(destination) as file:
            progress("downloading", 0, self.snapshot.bytes)
            for part in archive.read(self.snapshot):
                file.write(part)
                progress("downloading", file.tell(), self.snapshot.bytes)
            return source_of(file)

    def changes(self) -> Iterator[Changes]:
        """Yields the changes after the snapshot. Errors: those of `Period.read`."""
        if self.period:
            yield from self.period.read(self.snapshot.revision + 1, self.revision)


def highest_revision(archive: Archive) -> int:
    """Returns the highest revision of all backups and timelines, even if it can't be restored."""
    tails = (last_file(archive.storage, one) for one in list_timelines(archive.storage))
    return max([0, *(one.revision for one in archive.backups()),
                *(tail.last for tail in tails if tail)])


def point_in(period: Period, revision: int, time_ms: int | None = None) -> RestorePoint:
    return RestorePoint(period.snapshot_for(revision, time_ms), revision, period)


def choose(
    archive: Archive, name: str = "", revision: int = 0, time_ms: int | None = None
) -> RestorePoint:
    """Returns how to restore a revision or a time, or else the newest state.

    name: use only this timeline, or only this snapshot and the changes after it.
    Errors: NotArchivedError, CorruptionError, NoKeyError, the storage's.
    """
    backups = [one for one in archive.backups() if one.cluster]
    periods = list_periods(archive)
    if name:
        backups = [one for one in backups if name in (one.name, one.timeline)]
        if not backups:
            raise NotArchivedError(
                f"there is no backup {name}; `kvnode backup list` shows the names")
        if backups[0].name == name and not revision and time_ms is None:
            return RestorePoint(backups[0], backups[0].revision)
        periods = [replace(one, snapshots=own, start_ms=max(one.start_ms, own[0].taken * 1000))
                   for one in periods if (own := [it for it in one.snapshots if it in backups])]
    if not backups:
        raise NotArchivedError(f"there is no backup in {archive.storage.place}")
    if time_ms is not None:
        period = period_at(periods, time_ms)
        if (revision := period.revision_at(time_ms)) < period.first:
            raise NotArchivedError(f"backup {period.snapshots[0].name} is later than "
                                   f"{time_text(time_ms)}; leave out its name")
        return point_in(period, revision, time_ms)
    if any(one.first <= revision <= one.last for one in periods):
        return point_in(period_with(periods, revision), revision)
    if not revision and stranded(archive, backups[-1:], periods):
        raise CorruptionError(f"{missing_after(backups[-1])}; give its name to restore it alone")
    if periods and not revision:
        newest = max(periods, key=lambda one: one.end_ms)
        if all(one.timeline or one.taken * 1000 <= newest.end_ms for one in backups):
            if not name:
                _check_later_timelines(archive, newest, periods)
            return _end_of(newest, periods)
    return _among_snapshots(backups, revision)


def _check_later_timelines(archive: Archive, newest: Period, periods: list[Period]) -> None:
    """An old timeline must not pass for the newest state. Errors: CorruptionError."""
    for tail in without_snapshot(archive, {one.timeline for one in periods}):
        if tail.end_ms > newest.end_ms:
            raise CorruptionError(
                f"timeline {tail.timeline} is the newest, but has no intact snapshot; the name "
                f"{newest.timeline} restores the state of {time_text(newest.end_ms)}")


def _end_of(newest: Period, periods: list[Period]) -> RestorePoint:
    if any(one.cluster != newest.cluster and one.end_ms > newest.start_ms for one in periods):
        raise _several_clusters()
    if newest.resumes:
        raise CorruptionError(f"{missing_files(newest)}; --at {newest.last} restores the last "
                              "revision before them")
    return point_in(newest, newest.last)


def _among_snapshots(backups: list[Backup], revision: int) -> RestorePoint:
    """Returns the newest snapshot, or the oldest one that holds a revision."""
    holding = [one for one in backups if one.compacted <= revision <= one.revision]
    if revision and not holding:
        raise NotArchivedError(f"no backup holds revision {revision}; `kvnode backup list` shows "
                               "which revisions each holds")
    timelines = {one.timeline for one in holding if one.timeline}
    if len({one.cluster for one in backups}) > 1 or len(timelines) > 1:
        raise _several_clusters()
    snapshot = holding[0] if revision else backups[-1]
    return RestorePoint(snapshot, revision or snapshot.revision)


def _several_clusters() -> NotArchivedError:
    return NotArchivedError("there are backups of several clusters; choose one by name from "
                            "`kvnode backup list`")


def missing_files(period: Period) -> str:
    """Describes the damage of a period whose `resumes` is set."""
    return (f"the files for the revisions {period.last + 1} to {period.resumes - 1} of timeline "
            f"{period.timeline} are missing")


def missing_after(snapshot: Backup) -> str:
    """Describes the damage around a stranded snapshot."""
    return f"the change files that continue backup {snapshot.name} are missing"
