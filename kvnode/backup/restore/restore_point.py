"""Chooses the snapshot and the changes for a restore.

Callers: cli/commands/backup, backup/pipeline_source, drill.

Invariants:
  1. A restore gets exactly the time or revision that was asked for, or is refused.
  2. Among several timelines, only one that `replaces` all others is taken for the newest. If there
     is none, the user must give a name. Times can make a choice doubtful, but never decide it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from kvnode.backup.files.archive import Archive, Backup
from kvnode.backup.files.change_reader import SEE_LIST, NotArchivedError
from kvnode.backup.files.changes import Changes, last_file, list_timelines
from kvnode.backup.files.expiry_markers import expired_names
from kvnode.backup.restore.periods import (
    Period,
    Timeline,
    load_timelines,
    period_with,
    time_text,
    was_bumped,
)
from kvnode.backup.snapshot_backup import source_of
from kvnode.base.errors import CorruptionError
from kvnode.base.files.folders import scratch
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile

_OLDER_USERS = "The keys are exact, but users and roles may be older"


@dataclass
class RestorePoint:
    """A snapshot, and the revision to restore. If that is later, `period` has the changes."""

    snapshot: Backup
    revision: int
    period: Period | None = None
    older: list[Backup] = field(default_factory=list)
    """The earlier snapshots from which the changes lead to the same revision, oldest first."""
    warnings: list[str] = field(default_factory=list)
    """What the user should know about this choice. `download` may add to it."""

    def warn(self, text: str) -> None:
        self.warnings.append(text)

    def download(
        self,
        archive: Archive,
        destination: str,
        progress: Callable[[str, int, int], None] = lambda stage, done, total: None,
    ) -> EtcdDatabaseFile:
        """Opens a local copy of `snapshot`. If that is damaged, an older one takes its place.

        Errors: those of `Archive.read`.
        """
        while True:
            try:
                with scratch(destination) as file:
                    progress("downloading", 0, self.snapshot.bytes)
                    for part in archive.read(self.snapshot):
                        file.write(part)
                        progress("downloading", file.tell(), self.snapshot.bytes)
                    return source_of(file)
            except CorruptionError as error:
                if not self.older:
                    raise
                self.snapshot = self.older.pop()
                self.warn(
                    f"a backup is damaged ({error}), so {self.snapshot.name} is used. "
                    f"{_OLDER_USERS}"
                )

    def changes(self) -> Iterator[Changes]:
        """Yields the changes after the downloaded snapshot. Errors: those of ChangeReader."""
        if self.period:
            yield from self.period.reader.read(self.snapshot.revision + 1, self.revision)


def highest_revision(archive: Archive, backups: list[Backup]) -> int:
    """Returns the highest revision of all backups and timelines, even if it can't be restored."""
    tails = (last_file(archive.storage, one) for one in list_timelines(archive.storage))
    return max([0, *(one.revision for one in backups), *(tail.last for tail in tails if tail)])


def _point_in(period: Period, revision: int, time_ms: int | None = None) -> RestorePoint:
    """Returns how to restore a revision of a period, with the users that it had at a time."""
    usable = [one for one in period.snapshots if one.revision <= revision]

    def is_too_new(snapshot: Backup) -> bool:
        return time_ms is not None and snapshot.revision == revision and snapshot.time_ms > time_ms

    # A change of users makes no revision. So several snapshots may have the wanted revision.
    while len(usable) > 1 and is_too_new(usable[-1]):
        usable.pop()
    *older, snapshot = usable
    return RestorePoint(snapshot, revision, period, older)


def choose(
    archive: Archive,
    name: str = "",
    revision: int = 0,
    time_ms: int | None = None,
    listed: list[Backup] | None = None,
) -> RestorePoint:
    """Returns how to restore a revision or a time, or else the newest state.

    name: use only this timeline, or only this snapshot and the changes after it. It may have
        expired.
    listed: the result of `archive.backups()`, if the caller has it.
    Errors: NotArchivedError, CorruptionError, NoKeyError, the storage's.
    """
    listed = listed or archive.backups()
    damaged = [one.name for one in listed if one.has_damaged_manifest]
    backups = [one for one in listed if not one.has_damaged_manifest]
    if name:
        backups = [one for one in backups if name in (one.name, one.timeline)]
        if not backups:
            raise NotArchivedError(
                f"there is no backup {name}; `kvnode backup list` shows the names"
            )
        if backups[0].name == name and not revision and time_ms is None:
            return RestorePoint(backups[0], backups[0].revision)
        timelines = [one for one in load_timelines(archive, backups) if one.snapshots]
    else:
        expired = expired_names(archive.storage)
        backups = [one for one in backups if not one.is_among(expired)]
        if not backups:
            raise NotArchivedError(f"there is no backup in {archive.storage.place}")
        timelines = load_timelines(archive, listed, expired)
    if time_ms is not None:
        point = _at_time(timelines, time_ms)
    elif revision:
        point = _at_revision(timelines, backups, revision)
    else:
        point = _newest(timelines, [one for one in backups if not one.timeline])
        _refuse_if_newest_is_damaged(point, damaged)
    effect = _OLDER_USERS if point.period else "It may have been newer"
    for damaged_name in damaged:
        point.warn(f"the manifest of backup {damaged_name} is damaged. {effect}")
    return point


def _refuse_if_newest_is_damaged(point: RestorePoint, damaged: list[str]) -> None:
    taken_at, _, _ = point.snapshot.name.rpartition("-")  # Names sort by their time.
    if not point.period and damaged and max(damaged) > taken_at:
        raise CorruptionError(
            f"backup {max(damaged)} seems to be the newest, but its manifest is damaged; for an "
            f"older state, give {point.snapshot.name}"
        )


# --- a time ---------------------------------------------------------------------------------------


def _at_time(timelines: list[Timeline], time_ms: int) -> RestorePoint:
    when = time_text(time_ms)
    covering = [one for one in timelines if any(period.covers(time_ms) for period in one.periods)]
    if not covering:
        raise NotArchivedError(
            f"the archive does not have {when}: {_why_not(timelines, time_ms)}; {SEE_LIST}"
        )
    timeline = _newest_timeline(covering, f"several timelines cover {when}")
    period, *others = (one for one in timeline.periods if one.covers(time_ms))
    if others:
        raise NotArchivedError(f"{when} is in several periods; give a revision")
    revision = period.revision_at(time_ms)
    if revision < period.first:
        raise NotArchivedError(f"backup {period.snapshots[0].name} is later than {when}")
    point = _point_in(period, revision, time_ms)
    for other in covering:
        if other is not timeline:
            point.warn(_passed_over(other, timeline, "also covers that time"))
    return point


def _why_not(timelines: list[Timeline], time_ms: int) -> str:
    eras = [era for one in timelines for period in one.periods for era in period.eras]
    before = max((era.end_ms for era in eras if era.end_ms < time_ms), default=None)
    after = min((era.start_ms for era in eras if era.start_ms > time_ms), default=None)
    if before is not None and after is not None:
        return f"it has a gap from {time_text(before)} to {time_text(after)}"
    if before is not None:
        return f"it ends at {time_text(before)}"
    if after is not None:
        return f"it begins at {time_text(after)}"
    return "only `kvnode backup --follow` records times"


# --- a revision -----------------------------------------------------------------------------------


def _at_revision(timelines: list[Timeline], backups: list[Backup], revision: int) -> RestorePoint:
    periods = [period for one in timelines for period in one.periods]
    # A snapshot also has the history that the cluster had not compacted.
    holding = [one for one in backups if one.compacted <= revision <= one.revision]
    doubt = f"several clusters or timelines have revision {revision}"
    if any(one.first <= revision <= one.last for one in periods):
        point = _point_in(period_with(periods, revision), revision)
        cluster = point.snapshot.cluster
        foreign = [one for one in holding if not one.timeline and one.cluster != cluster]
        if foreign:
            raise _ambiguity_error(doubt, [point.snapshot, *foreign])
        return point
    if not holding:
        raise NotArchivedError(
            f"no backup holds revision {revision}; `kvnode backup list` shows which revisions "
            "each holds"
        )
    clusters = {one.cluster for one in holding}
    names = {one.timeline for one in holding if one.timeline}
    was_rewound = any(
        later.revision < one.revision and not (one.timeline and later.timeline)
        for one, later in pairwise(holding)
    )
    if len(clusters) > 1 or len(names) > 1 or was_rewound:
        raise _ambiguity_error(doubt, holding)
    return RestorePoint(holding[0], revision)


# --- the newest state -----------------------------------------------------------------------------


def _newest(timelines: list[Timeline], plain: list[Backup]) -> RestorePoint:
    """`plain` are the backups without a timeline, in the order in which they were taken."""
    if not timelines:
        return _newest_plain(plain)
    timeline = _newest_timeline(timelines, "several timelines could be the newest")
    if plain and timeline.snapshots:
        # A backup from outside the timeline may be newer. Its revision and its number must agree
        # on that, or else the user has to choose.
        snapshot = timeline.snapshots[-1]
        latest = plain[-1]
        highest = max(reversed(plain), key=lambda one: one.revision)  # the last among equals
        doubt = "several backups could be the newest"
        if highest.revision > timeline.last:
            is_same_cluster = highest.cluster == snapshot.cluster
            is_related = is_same_cluster or was_bumped(timeline.last, highest.revision)
            if highest.number < snapshot.number or not is_related:
                raise _ambiguity_error(doubt, [timeline, highest])
            return _newest_plain([one for one in plain if one.number >= snapshot.number])
        fits_in = latest.cluster == snapshot.cluster and latest.revision >= snapshot.revision
        if latest.number >= snapshot.number and not fits_in:
            raise _ambiguity_error(doubt, [timeline, latest])
    period = _last_period(timeline, timelines)
    point = _point_in(period, period.last)
    for other in timelines:
        if other is not timeline and other.tail and other.tail.end_ms > period.end_ms:
            point.warn(_passed_over(other, timeline, "has later times"))
    return point


def _newest_timeline(timelines: list[Timeline], doubt: str) -> Timeline:
    *others, newest = timelines
    if not all(map(newest.replaces, others)):
        raise _ambiguity_error(doubt, timelines)
    return newest


def _newest_plain(backups: list[Backup]) -> RestorePoint:
    newest_of_each = list({one.cluster: one for one in backups}.values())
    if len(newest_of_each) > 1:
        raise _ambiguity_error("there are backups of several clusters", newest_of_each)
    newest = max(backups, key=lambda one: (one.number, one.revision))
    highest = max(backups, key=lambda one: one.revision)
    if highest.revision > newest.revision:
        raise _ambiguity_error("several backups could be the newest", [highest, newest])
    return RestorePoint(newest, newest.revision)


def _last_period(timeline: Timeline, timelines: list[Timeline]) -> Period:
    """Returns the period at a timeline's end. An older state must not pass for the newest."""
    if timeline.periods and timeline.periods[-1].last == timeline.last:
        return timeline.periods[-1]
    choices = [
        f"{period.timeline} --at {period.last}" for one in timelines for period in one.periods[-1:]
    ]
    choices += [one.name for one in timeline.snapshots[-1:]]
    raise CorruptionError(
        f"timeline {timeline.name} is the newest, but {timeline.damage()[-1]}; for an older "
        f"state, give {' or '.join(choices) or 'the name of a backup'}"
    )


def _passed_over(other: Timeline, chosen: Timeline, reason: str) -> str:
    return (
        f"timeline {chosen.name} is used, because it is the newest. Timeline {other.name} "
        f"{reason}; if you mean that one, give its name"
    )


def _ambiguity_error(doubt: str, choices: Sequence[Timeline | Backup]) -> NotArchivedError:
    lines = [f"{doubt}; choose one by its name:"]
    for one in choices:
        if isinstance(one, Backup):
            lines.append(f"  {one.name}  revision {one.revision} of cluster {one.cluster}")
        else:
            until = f", {time_text(one.tail.end_ms)}" if one.tail else ""
            lines.append(f"  {one.name}  up to revision {one.last}{until}")
    return NotArchivedError("\n".join(lines))
