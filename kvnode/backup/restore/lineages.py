"""Groups a backup archive's timelines and snapshot backups into lineages.

A lineage's name is L, a running number, and the store ID with which it began:

    L1-66e5    timeline 0001, revisions 2 to 500
               timeline 0002, revisions 800 to 900    the archiver had missed a compaction
    L2-14ae    timeline 0003                          a cluster that was restored from L1

The files can't show whether L2 has replaced L1, or was only a test. So a restore asks, and pruning
keeps the last state of both, until the operator retires one.

Whoever adds a timeline or a backup records its lineage, as an `Origin` (files/records).

Invariants:
  1. Revisions are compared only within a lineage. There, the highest is the newest.
  2. Only the operator prefers one lineage to another, by retiring. A later write undoes that.
  3. No clock decides anything here.
"""

import math
from dataclasses import dataclass, field, replace

from kvnode.backup.files.archive import Archive, Backup
from kvnode.backup.files.change_reader import SEE_LIST, NotArchivedError
from kvnode.backup.files.changes import ChangeFile, number_of, store_of
from kvnode.backup.files.expiry_markers import expired_names
from kvnode.backup.files.records import Origin, Retirement, SyncPoint, list_records, write_record
from kvnode.backup.restore.recovery_windows import (
    RecoveryWindow,
    Timeline,
    load_timelines,
    time_text,
)
from kvnode.base.errors import CallerError
from kvnode.client.results import StoreIdentity


def store_id_of(identity: StoreIdentity) -> str:
    """Returns the store ID in hexadecimal digits. Without one, the cluster ID stands in."""
    return f"{identity.store_id or identity.cluster_id:x}"


@dataclass
class Lineage:
    """What an archive has of one lineage. Its timelines and snapshot backups are oldest first."""

    name: str
    origins: list[Origin] = field(default_factory=list)
    retirements: list[Retirement] = field(default_factory=list)
    timelines: list[Timeline] = field(default_factory=list)
    plain_backups: list[Backup] = field(default_factory=list)

    def __str__(self) -> str:
        times_ms = [timeline.tail.end_ms for timeline in self.timelines if timeline.tail]
        times_ms += [backup.taken * 1000 for backup in self.backups if not backup.timeline]
        until = f", {time_text(max(times_ms))}" if times_ms else ""
        parts = [f"timeline {timeline.name}" for timeline in self.timelines[-1:]]
        for backup in self.plain_backups[-1:]:
            corrupt = " (its manifest is corrupt)" if backup.has_corrupted_manifest else ""
            parts.append(f"backup {backup.name}{corrupt}")
        retired = ", retired" if self.is_retired else ""
        return f"{self.name}  up to revision {self.last}{until}, {', '.join(parts)}{retired}"

    @property
    def is_empty(self) -> bool:
        """Whether it has only records: its files are not stored yet, or have been removed."""
        return not self.timelines and not self.plain_backups

    @property
    def backups(self) -> list[Backup]:
        """Its snapshots, with or without a timeline, that have an intact manifest, oldest first."""
        intact = [snapshot for timeline in self.timelines for snapshot in timeline.snapshots]
        intact += [backup for backup in self.plain_backups if backup.is_readable]
        return sorted(intact, key=lambda backup: (backup.revision, backup.number))

    @property
    def recovery_windows(self) -> list[RecoveryWindow]:
        return [window for timeline in self.timelines for window in timeline.recovery_windows]

    @property
    def newest_timeline(self) -> Timeline | None:
        """The timeline with the highest revision. Among equals, it is the one that began last."""
        return max(reversed(self.timelines), key=lambda timeline: timeline.last, default=None)

    @property
    def tail(self) -> ChangeFile | None:
        """The change file with the lineage's newest changes."""
        return self.newest_timeline.tail if self.newest_timeline else None

    @property
    def last(self) -> int:
        """The highest revision, whether or not it can be restored."""
        return max(
            [
                0,
                *(timeline.last for timeline in self.timelines),
                *(backup.revision for backup in self.plain_backups),
            ]
        )

    @property
    def last_number(self) -> int:
        """The highest running number of its backups.

        A change of users makes no revision, but causes a snapshot. So only this number shows it.
        """
        return max((backup.number for backup in self.backups), default=0)

    @property
    def is_retired(self) -> bool:
        """Whether the operator has retired it, and nothing has been added since.

        A cluster that still writes is still in use, so its data must not expire unnoticed.
        """
        return any(
            self.last <= end.revision and self.last_number <= end.number for end in self.retirements
        )

    def has_id_of(self, identity: StoreIdentity) -> bool:
        """Whether a store has this lineage's ID. That is needed to continue it, but is no proof.

        The lineage of a store without a store ID, such as etcd, is named after the cluster ID. An
        upgrade or a live migration gives the same data a store ID, and the lineage goes on. Once
        that ID is recorded, the cluster ID no longer counts, because any cluster with the same
        flags has it.
        """
        first = store_of(self.name)
        if upgraded := {origin.store for origin in self.origins} - {first}:
            return store_id_of(identity) in upgraded
        is_upgrade = identity.from_upgrade and first == f"{identity.cluster_id:x}"
        return is_upgrade or first == store_id_of(identity)


class Lineages:
    """The lineages of an archive at one moment. It needs no private key. Errors: the storage's.

    `backups` has every manifest, also those that can't be read.
    """

    def __init__(self, archive: Archive) -> None:
        self.archive = archive
        self.backups = archive.backups()
        self.timelines = load_timelines(archive, self.backups)
        self.records = list_records(archive.storage)
        self._by_name: dict[str, Lineage] = {}  # the lowest number first
        self._unrecorded: list[Origin] = []
        self._group()
        # `retire` refuses the last lineage, but two operators can retire one each at the same
        # moment. Then nothing would be left to restore, so no retirement counts.
        if not any(lineage.backups for lineage in self.unretired):
            for lineage in self.stored:
                lineage.retirements.clear()

    def _group(self) -> None:
        """Puts each timeline and snapshot backup into its lineage.

        It takes the oldest first, because `_infer` compares a part with those before it.
        """
        origins, retirements, sync_points, *_ = self.records
        names = {origin.lineage for origin in origins}
        names |= {retirement.lineage for retirement in retirements}
        for name in sorted(names, key=lambda name: (number_of(name[1:]), name)):
            self._by_name[name] = Lineage(
                name,
                [origin for origin in origins if origin.lineage == name],
                [retirement for retirement in retirements if retirement.lineage == name],
            )
        recorded = {
            origin.name: lineage for lineage in self._by_name.values() for origin in lineage.origins
        }
        parts: list[Timeline | Backup] = [*self.timelines]
        # Without its manifest, a snapshot backup's revision is still known from its sync point.
        revisions = {sync_point.name: sync_point.revision for sync_point in sync_points}
        parts += [
            replace(backup, revision=backup.revision or revisions.get(backup.name, 0))
            for backup in self.backups
            if not backup.timeline
        ]
        for part in sorted(parts, key=self._order_of):
            lineage = recorded.get(part.name)
            if isinstance(part, Timeline):
                (lineage or self._infer(part, store_of(part.name))).timelines.append(part)
            elif lineage or part.is_readable:
                (lineage or self._infer(part, part.cluster)).plain_backups.append(part)

    def _order_of(self, part: Timeline | Backup) -> float:
        """Returns a key that sorts timelines and snapshot backups by their start, without a clock.

        All snapshots of an archive have running numbers. A timeline began before its own snapshots,
        and before those of later timelines. So it takes the lowest of their numbers.
        """
        if isinstance(part, Backup):
            return part.number
        later = self.timelines[self.timelines.index(part) :]
        return min(
            (timeline.snapshots[0].number for timeline in later if timeline.snapshots),
            default=math.inf,
        )

    def _infer(self, part: Timeline | Backup, store: str) -> Lineage:
        """Chooses the lineage of an old part that was written without an archive record.

        Its cluster can't be asked any more. So it joins the newest lineage with its ID, unless the
        revision has fallen. Backups at the revisions 500, 900 and then 3 give two lineages: before
        the third, the cluster was emptied.
        """
        same_id = [lineage for lineage in self.stored if store_of(lineage.name) == store]
        if same_id and _can_follow(part, same_id[-1]):
            lineage = same_id[-1]
        else:
            lineage = Lineage(self.new_name(store))
            self._by_name[lineage.name] = lineage
        self._unrecorded.append(Origin(lineage.name, part.name, store))
        return lineage

    @property
    def stored(self) -> list[Lineage]:
        """The lineages that have files, the lowest number first."""
        return [lineage for lineage in self._by_name.values() if not lineage.is_empty]

    @property
    def unretired(self) -> list[Lineage]:
        """The lineages that are not retired. With more than one, a restore asks."""
        return [lineage for lineage in self.stored if not lineage.is_retired]

    def successor(self, lineage: Lineage, timeline: Timeline) -> Backup | None:
        """Returns a backup that lets a whole timeline expire, or None if that must stay.

        In a retired lineage, that is the newest backup of a lineage that stays. Otherwise it is the
        last snapshot of the lineage's newest timeline, if that can be restored. So the newest
        timeline itself has no successor, however old it is.
        """
        if lineage.is_retired:
            return next(kept.backups[-1] for kept in reversed(self.unretired) if kept.backups)
        newest = lineage.newest_timeline
        if newest and newest is not timeline and newest.recovery_windows:
            return newest.snapshots[-1]
        return None

    def ends_of(self, lineage: Lineage) -> list[SyncPoint]:
        """Returns the revisions and checksums that a cluster must match to continue a lineage.

        The last change file is not enough, because a copy of the cluster may have written it. So
        the newest snapshot backup counts too, and so do the last two files that overlap. Those show
        if two clusters have written at the same moment.
        """
        newest = [backup.name for backup in lineage.plain_backups[-1:]]
        ends = [sync_point for sync_point in self.records.sync_points if sync_point.name in newest]
        if (timeline := lineage.newest_timeline) and timeline.tail:
            ends += [file.end for file in (*timeline.last_overlap, timeline.tail)]
        return ends

    def registered_in(self, lineage: Lineage) -> list[str]:
        """Returns the names of the backups that a cluster must remember to continue a lineage."""
        registered = {registration.name for registration in self.records.registrations}
        return [backup.name for backup in lineage.backups if backup.name in registered]

    def unexpired(self) -> list[Lineage]:
        """Returns `stored` without the timelines and the snapshots that have expired.

        A timeline's marker counts only while it has a successor. Its cluster may have come back
        since the marker was written.
        """
        expired = expired_names(self.archive.storage)
        lineages = []
        for lineage in self.stored:
            timelines = [
                replace(
                    timeline,
                    snapshots=[kept for kept in timeline.snapshots if kept.name not in expired],
                )
                for timeline in lineage.timelines
                if timeline.name_and_end not in expired or not self.successor(lineage, timeline)
            ]
            lineages.append(replace(lineage, timelines=timelines))
        return [lineage for lineage in lineages if not lineage.is_empty]

    def named(self, name: str) -> Lineage:
        """Returns a lineage, or its part that has this name. Errors: NotArchivedError.

        A snapshot comes with the changes after it.
        """
        for lineage in self.stored:
            if lineage.name == name:
                return lineage
            for timeline in lineage.timelines:
                snapshots = [
                    snapshot
                    for snapshot in timeline.snapshots
                    if name in (snapshot.name, snapshot.timeline)
                ]
                if snapshots or timeline.name == name:
                    part = replace(timeline, snapshots=snapshots)
                    return replace(lineage, timelines=[part], plain_backups=[], retirements=[])
            if plain := [backup for backup in lineage.plain_backups if backup.name == name]:
                return replace(lineage, timelines=[], plain_backups=plain, retirements=[])
        raise NotArchivedError(f"there is no backup {name}; `kvnode backup list` shows the names")

    def with_id_of(self, identity: StoreIdentity, preferred: str) -> list[Lineage]:
        """Returns the lineages that a store may continue, the most likely first.

        That is the lineage named `preferred`, if any. The others follow from new to old, with the
        retired ones last. The order decides when a compaction has left nothing to compare.
        """
        candidates = [
            lineage
            for lineage in reversed(self._by_name.values())
            if lineage.has_id_of(identity) and not (lineage.is_empty and lineage.retirements)
        ]
        return sorted(
            candidates, key=lambda lineage: (lineage.name != preferred, lineage.is_retired)
        )

    def new_name(self, store: str) -> str:
        number = max((number_of(name[1:]) for name in self._by_name), default=0) + 1
        return f"L{number}-{store}"

    def record_inferred(self) -> None:
        """Writes the records for the old files that have none.

        `_infer` needs the earlier backups to see that a revision has fallen. Once pruning has
        removed those, it could group or number the rest differently.
        """
        while self._unrecorded:
            write_record(self.archive.storage, self._unrecorded[0])
            del self._unrecorded[0]

    def retire(self, name: str) -> Lineage:
        """Records the present end of a lineage, and returns the lineage. Errors: CallerError."""
        lineage = self._by_name.get(name)
        if lineage is None or lineage.is_empty:
            raise NotArchivedError(f"there is no lineage {name}; {SEE_LIST}")
        if not any(kept.backups for kept in self.unretired if kept is not lineage):
            raise CallerError(
                f"{name} is the last lineage that can be restored, so it can't be retired; first "
                "back up the cluster that replaces it"
            )
        self.record_inferred()
        end = Retirement(name, lineage.last, lineage.last_number)
        write_record(self.archive.storage, end)
        lineage.retirements.append(end)
        return lineage


def _can_follow(part: Timeline | Backup, lineage: Lineage) -> bool:
    """Whether a timeline or a backup goes on from a lineage's earlier parts, without going back."""
    if isinstance(part, Backup):
        earlier = [backup for backup in lineage.backups if backup.number < part.number]
        return all(backup.revision <= part.revision for backup in earlier)
    follows_backups = all(_can_follow(snapshot, lineage) for snapshot in part.snapshots[:1])
    return follows_backups and all(map(part.can_follow, lineage.timelines))


def list_recovery_windows(archive: Archive, name: str = "") -> list[RecoveryWindow]:
    """Returns the recovery windows that have not expired, in order. Errors: the storage's.

    name: only those of this lineage or timeline.
    """
    recovery_windows = [
        window
        for lineage in Lineages(archive).unexpired()
        for window in lineage.recovery_windows
        if name in ("", lineage.name, window.timeline)
    ]
    return sorted(recovery_windows, key=lambda window: number_of(window.timeline))
