"""Chooses the snapshot and the changes for a restore.

To restore revision 150 from snapshots at 10, 100 and 200, it takes the one at 100, and the changes
101 to 150. If that snapshot turns out to be corrupt, the one at 10 gives the same keys. But changes
hold no users or roles, so those would be as old as that snapshot.

Two clusters can both have a revision 150. So the lineage is chosen first, and then a recovery
window in it.

Invariants:
  1. A restore gets exactly the time or revision that was asked for, or is refused.
  2. If several lineages could be meant, and more than one is not retired, the user must choose.
  3. An older snapshot replaces the right one only if it has the same users and roles, or is named.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

from kvnode.backup.files.archive import Archive, Backup, LostBackup, time_in_names
from kvnode.backup.files.change_reader import SEE_LIST, NotArchivedError
from kvnode.backup.files.changes import Changes
from kvnode.backup.files.records import Outage
from kvnode.backup.restore.lineages import Lineage, Lineages
from kvnode.backup.restore.recovery_windows import RecoveryWindow, time_text
from kvnode.base.errors import CorruptionError, DiskError
from kvnode.base.files.folders import scratch
from kvnode.etcd_snapshot.database_file import EtcdDatabaseFile, open_scratch_file


@dataclass
class RestorePoint:
    """A snapshot, and the revision to restore. If that is later, `window` has the changes."""

    snapshot: Backup
    revision: int
    window: RecoveryWindow | None = None
    older: list[Backup] = field(default_factory=list)
    """The earlier snapshots from which the changes lead to the same revision, oldest first."""
    warnings: list[str] = field(default_factory=list)
    """What the user should know about this choice. `download` may add to it."""
    keys_only: bool = False
    """Whether the caller ignores users and roles, so that any of `older` will do."""

    def warn(self, text: str) -> None:
        self.warnings.append(text)

    def download(
        self,
        archive: Archive,
        destination: str,
        progress: Callable[[str, int, int], None] = lambda stage, done, total: None,
    ) -> EtcdDatabaseFile:
        """Opens a local copy of `snapshot`. If that is corrupt, an older one may take its place.

        Errors: those of `Archive.read` and of ChangeReader.
        """
        while True:
            try:
                if self.window and self.revision > self.snapshot.revision:
                    self.window.reader.check_snapshot(self.snapshot)
                with scratch(destination) as file:
                    progress("downloading", 0, self.snapshot.bytes)
                    for part in archive.read(self.snapshot):
                        file.write(part)
                        progress("downloading", file.tell(), self.snapshot.bytes)
                    return open_scratch_file(file)
            except CorruptionError as error:
                if not self.older:
                    raise
                older = self.older.pop()
                if older.auth_epoch != self.snapshot.auth_epoch and not self.keys_only:
                    raise CorruptionError(
                        f"backup {self.snapshot.name} is corrupt ({error}), and users or roles have"
                        f" changed since the one before; {_for_older_users(older, self.revision)}"
                    ) from None
                self.snapshot = older
                self.warn(f"a backup is corrupt ({error}), so {older.name} is used")

    def changes(self) -> Iterator[Changes]:
        """Yields the changes after the downloaded snapshot. Errors: those of ChangeReader."""
        if self.window:
            yield from self.window.reader.read(self.snapshot.revision + 1, self.revision)


def _for_older_users(snapshot: Backup, revision: int) -> str:
    return f"for the same keys with older users and roles, give {snapshot.name} --at {revision}"


def _point_in(window: RecoveryWindow, revision: int, time_ms: int | None = None) -> RestorePoint:
    """Returns how to restore a revision of a recovery window, with the users as of a time."""
    usable = [snapshot for snapshot in window.snapshots if snapshot.revision <= revision]

    def is_too_new(snapshot: Backup) -> bool:
        return time_ms is not None and snapshot.revision == revision and snapshot.time_ms > time_ms

    # A change of users makes no revision. So several snapshots may have the wanted revision.
    while len(usable) > 1 and is_too_new(usable[-1]):
        usable.pop()
    *older, snapshot = usable
    return RestorePoint(snapshot, revision, window, older)


def choose(
    archive: Archive,
    name: str = "",
    revision: int = 0,
    time_ms: int | None = None,
    lineages: Lineages | None = None,
    keys_only: bool = False,
) -> RestorePoint:
    """Returns how to restore a revision or a time, or else the newest state.

    name: use only this lineage, timeline or backup. It may have expired.
    lineages: those of the archive, if the caller has them.
    keys_only: the caller ignores users and roles.
    Errors: NotArchivedError, CorruptionError, NoKeyError, the storage's.
    """
    lineages = lineages or Lineages(archive)
    unreadable = [backup for backup in lineages.backups if not backup.is_readable]
    for backup in unreadable:
        if backup.name == name:
            backup.require_readable()
    candidates = [lineages.named(name)] if name else lineages.unexpired()
    backups = {backup.name: backup for lineage in candidates for backup in lineage.backups}
    if not backups:
        but = ", except those that are corrupt or in cold storage" if unreadable else ""
        raise NotArchivedError(f"there is no backup in {name or archive.storage.location}{but}")
    if time_ms is not None:
        point = _at_time(candidates, time_ms, lineages.records.outages)
    elif revision:
        point = _at_revision(candidates, revision)
    elif name in backups:
        return RestorePoint(backups[name], backups[name].revision)
    else:
        point = _newest(only_lineage(candidates))
    lineage = next(lineage for lineage in candidates if point.snapshot in lineage.backups)
    wants_newest = time_ms is None and not revision
    if wants_newest:
        _refuse_if_not_newest(point, lineage, lineages)
    if name not in backups and not keys_only:
        if point.window:
            _refuse_if_users_are_outdated(point, time_ms, wants_newest, lineages)
            _refuse_if_users_are_unknown(point, point.window, time_ms, lineages)
        else:
            _refuse_if_later_backup_is_unreadable(point, lineage, lineages)
    point.keys_only = keys_only
    if lineage.is_retired:
        point.warn(f"this state is from lineage {lineage.name}, which is retired")
    for backup in unreadable:
        if backup.has_corrupted_manifest:
            point.warn(f"the manifest of backup {backup.name} is corrupt, but is not needed")
    return point


def _refuse_if_users_are_outdated(
    point: RestorePoint, time_ms: int | None, wants_newest: bool, lineages: Lineages
) -> None:
    """Refuses if users have changed since the snapshot, at a time that may be before the point.

    Such a change makes no revision. So it precedes the newest state even if no key has changed.
    """
    for known in lineages.records.outdated_users:
        is_later = point.revision > known.revision or (time_ms or 0) > known.time_ms
        if known.name == point.snapshot.name and (is_later or wants_newest):
            advice = _for_older_users(point.snapshot, point.revision)
            raise NotArchivedError(
                f"users or roles changed after {time_text(known.time_ms)}, and no snapshot has "
                f"them as they were at this point; {advice}"
            )


# --- manifests that can't be read -----------------------------------------------------------------


def _may_follow(
    unreadable: Backup, revision: int, snapshot: Backup, lineages: Lineages, last: int
) -> bool:
    """Whether a backup may come after `revision` and `snapshot`, in a series that ends at `last`.

    Its sync point tells, unless that is missing or has this revision. Then its name's time does.
    """
    sync_points = lineages.records.sync_points
    own = next((end.revision for end in sync_points if end.name == unreadable.name), revision)
    is_later = unreadable.time_in_name > snapshot.time_in_name
    if unreadable.time_in_name == snapshot.time_in_name:
        is_later = unreadable.has_corrupted_manifest  # Cold storage takes the older files first.
    return revision < own <= last or (own == revision and is_later)


def _without_lineage(lineages: Lineages) -> list[Backup]:
    """Returns the unreadable backups that have no `Origin`. The archiver's snapshots have none."""
    recorded = {origin.name for origin in lineages.records.origins}
    return [
        backup
        for backup in lineages.backups
        if not backup.is_readable and backup.name not in recorded
    ]


def _refusal(unreadable: Backup, role: str, advice: str) -> DiskError:
    text = f"backup {unreadable.name} {role}, but its manifest is"
    if unreadable.has_corrupted_manifest:
        fault = "missing" if isinstance(unreadable, LostBackup) else "corrupt"
        return CorruptionError(f"{text} {fault}; {advice}")
    return DiskError(f"{text} in cold storage; restore it with the bucket's tools, or {advice}")


def _refuse_if_not_newest(point: RestorePoint, lineage: Lineage, lineages: Lineages) -> None:
    """Keeps yesterday's state from passing for the newest, if today's manifest can't be read."""
    rivals = [backup for backup in lineage.plain_backups if not backup.is_readable]
    advice = f"for an older state, give {point.snapshot.name}"
    if point.window:
        advice += f" --at {point.revision}"
    else:
        rivals += _without_lineage(lineages)
    for backup in rivals:
        if _may_follow(backup, point.revision, point.snapshot, lineages, lineage.last):
            raise _refusal(backup, "seems to be the newest", advice)


def _refuse_if_later_backup_is_unreadable(
    point: RestorePoint, lineage: Lineage, lineages: Lineages
) -> None:
    """Refuses if the backup after the chosen one is unreadable. It may hold the revision too."""
    snapshot = point.snapshot
    later = lineage.backups[lineage.backups.index(snapshot) + 1 :]
    last = later[0].revision if later else lineage.last
    unreadable = [backup for backup in lineage.plain_backups if not backup.is_readable]
    for backup in unreadable + _without_lineage(lineages):
        if _may_follow(backup, snapshot.revision, snapshot, lineages, last):
            advice = _for_older_users(snapshot, point.revision)
            raise _refusal(backup, "may have newer users or roles", advice)


def _refuse_if_users_are_unknown(
    point: RestorePoint, window: RecoveryWindow, time_ms: int | None, lineages: Lineages
) -> None:
    """Refuses if an unreadable snapshot may have been taken for a change of users before the point.

    Each such change raises the auth epoch. So none lies before the last snapshot with this epoch.
    """
    *_, unchanged = (
        snapshot
        for snapshot in window.snapshots
        if snapshot.auth_epoch == point.snapshot.auth_epoch
    )
    files = (file for interval in window.intervals for file in interval.files)
    until_ms = time_ms or next((file.end_ms for file in files if file.last > point.revision), 0)
    for backup in _without_lineage(lineages):
        is_in_time = not until_ms or backup.time_in_name <= time_in_names(until_ms // 1000)
        if is_in_time and _may_follow(backup, unchanged.revision, unchanged, lineages, window.last):
            advice = _for_older_users(point.snapshot, point.revision)
            raise _refusal(backup, "may have newer users or roles", advice)


# --- choosing -------------------------------------------------------------------------------------


def only_lineage(lineages: list[Lineage], doubt: str = "could be the newest") -> Lineage:
    """Returns the only lineage, or the only one that is not retired. Errors: NotArchivedError."""
    candidates = [lineage for lineage in lineages if not lineage.is_retired] or lineages
    if not candidates:
        raise NotArchivedError("the archive has no intact backup")
    if len(candidates) > 1:
        choices = "".join(f"\n  {lineage}" for lineage in candidates)
        raise NotArchivedError(
            f"several lineages {doubt}; choose one by its name:{choices}\n"
            "To retire one, run `kvnode backup retire NAME` with the same --archive"
        )
    return candidates[0]


def _at_time(lineages: list[Lineage], time_ms: int, outages: list[Outage]) -> RestorePoint:
    def covering(lineage: Lineage) -> list[RecoveryWindow]:
        return [window for window in lineage.recovery_windows if window.covers(time_ms)]

    when = time_text(time_ms)
    candidates = list(filter(covering, lineages))
    if not candidates:
        raise NotArchivedError(
            f"the archive does not have {when}: {_why_not(lineages, time_ms)}; {SEE_LIST}"
        )
    window, *others = covering(only_lineage(candidates, f"cover {when}"))
    # Two archivers may have stored the same revisions in two timelines, and then either will do.
    # But if revisions 1-50 and 80-90 both cover this time, a clock was wrong, and we can't tell
    # which.
    if any(later.first > window.last for later in others):
        raise NotArchivedError(f"{when} is in several recovery windows; give a revision")
    for timeline, start_ms, end_ms in outages:
        if timeline == window.timeline and start_ms < time_ms < end_ms:
            raise NotArchivedError(
                f"the archiver was not running from {time_text(start_ms)} to {time_text(end_ms)}, "
                "and etcd does not record when it changes; give one of these times, or a revision"
            )
    revision = window.revision_at(time_ms)
    if revision < window.first:
        raise NotArchivedError(f"backup {window.snapshots[0].name} is later than {when}")
    return _point_in(window, revision, time_ms)


def _why_not(lineages: list[Lineage], time_ms: int) -> str:
    intervals = [
        interval
        for lineage in lineages
        for window in lineage.recovery_windows
        for interval in window.intervals
    ]
    before = max(
        (interval.end_ms for interval in intervals if interval.end_ms < time_ms), default=None
    )
    after = min(
        (interval.start_ms for interval in intervals if interval.start_ms > time_ms), default=None
    )
    if before is not None and after is not None:
        return f"it has a gap from {time_text(before)} to {time_text(after)}"
    if before is not None:
        return f"it ends at {time_text(before)}"
    if after is not None:
        return f"it begins at {time_text(after)}"
    return "only `kvnode backup --follow` records times"


def _at_revision(lineages: list[Lineage], revision: int) -> RestorePoint:
    def covering(lineage: Lineage) -> list[RecoveryWindow]:
        return [
            window for window in lineage.recovery_windows if window.first <= revision <= window.last
        ]

    def holding(lineage: Lineage) -> list[Backup]:
        """A snapshot also has the history that the cluster had not compacted."""
        return [
            backup for backup in lineage.backups if backup.compacted <= revision <= backup.revision
        ]

    candidates = [lineage for lineage in lineages if covering(lineage) or holding(lineage)]
    if not candidates:
        raise NotArchivedError(
            f"no backup holds revision {revision}; `kvnode backup list` shows which revisions "
            "each holds"
        )
    lineage = only_lineage(candidates, f"have revision {revision}")
    if recovery_windows := covering(lineage):
        return _point_in(recovery_windows[0], revision)
    return RestorePoint(holding(lineage)[-1], revision)  # it has the newest users and roles


def _newest(lineage: Lineage) -> RestorePoint:
    """Returns a lineage's last state. Errors: CorruptionError if that can't be restored.

    If the archive reaches revision 900, but a file is missing after 500, restoring 500 would lose
    writes unnoticed. So the error names the older states, and the user has to ask for one.
    """
    readable = [backup for backup in lineage.plain_backups if backup.is_readable]
    last = replace(lineage, plain_backups=readable).last
    timeline = lineage.newest_timeline
    backups = lineage.backups
    is_plain = backups and not backups[-1].timeline and backups[-1].revision == last
    for window in reversed(lineage.recovery_windows):
        # A snapshot backup with the same keys may have newer users, if the archiver had stopped.
        if window.last == last and not (is_plain and backups[-1].taken * 1000 > window.end_ms):
            return _point_in(window, last)
    if is_plain:
        return RestorePoint(backups[-1], last)
    if timeline is None:
        raise CorruptionError(f"lineage {lineage.name} has no intact manifest outside cold storage")
    choices = [f"{window.timeline} --at {window.last}" for window in lineage.recovery_windows[-1:]]
    choices += [backup.name for backup in backups[-1:]]
    raise CorruptionError(
        f"timeline {timeline.name} is the newest, but {timeline.corruption()[-1]}; for an older "
        f"state, give {' or '.join(choices) or 'the name of a backup'}"
    )
