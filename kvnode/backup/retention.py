"""Decides what has expired in a backup archive, and removes it.

A restore of the oldest time to keep needs the last snapshot before that time, the *base backup*.
The earlier snapshots expire, and with them the changes that lead to the base backup:

    snapshots    A ------- B ------- C ---|--- D ------- now
                 expired   expired   base |<-- --keep -->|

That applies to each timeline. A timeline that ended before that time expires as a whole, but only
if a newer timeline of the same lineage replaces it. Another lineage's backups can replace it only
if the operator has retired its own lineage. So a cluster that comes back empty can't push the real
data out of the archive.

`expire` first writes an expiry marker, which hides a snapshot or timeline from restores, and
removes the files a day later. Each call decides anew. So whoever typed `--keep 7m` for `7d`, or had
a wrong clock, has a day to correct it. `prune` removes at once. Snapshot backups are kept by
number, and not by age.

Invariants:
  1. Every time within `keep` that could be restored still can, even if one clock is wrong.
  2. A lineage's last state stays until it is retired. Only `keep_last` removes snapshot backups.
  3. A snapshot is removed only if a newer one has just been read, because that may be corrupt.
  4. An interruption, or a second pruner, leaves every listed recovery window whole.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice, takewhile
from typing import NamedTuple

from kvnode.backup.clocks import ClockReadings
from kvnode.backup.files.archive import Archive, Backup
from kvnode.backup.files.changes import MERGED, SMALL, folder_of, list_end, mark_path
from kvnode.backup.files.expiry_markers import ExpiryMarker, list_expiries
from kvnode.backup.files.storage import Storage
from kvnode.backup.restore.lineages import Lineages
from kvnode.backup.restore.recovery_windows import Timeline
from kvnode.base.errors import CorruptionError, DiskError

GRACE_MS = 86_400_000
_REMOVED_AT_ONCE = 1000
_LAST_REVISION = re.compile(r"\.?([0-9]{19})-")  # also matches what a killed writer has left


class ExpiredPart(NamedTuple):
    """A snapshot with the changes up to the next one. Without `snapshot`, the whole timeline."""

    timeline: Timeline
    snapshot: Backup | None = None
    replaced_by: Backup | None = None
    """For a whole timeline: the backup that must be intact before it goes."""

    @property
    def name(self) -> str:
        return self.snapshot.name if self.snapshot else self.timeline.name_and_end

    def __str__(self) -> str:
        if self.snapshot:
            return f"backup {self.name} (revision {self.snapshot.revision})"
        return f"timeline {self.timeline.name} (up to revision {self.timeline.last})"


# --- deciding -------------------------------------------------------------------------------------


def find_expired(lineages: Lineages, keep_ms: int, now: ClockReadings) -> list[ExpiredPart]:
    """Returns what the last `keep_ms` don't need."""
    cutoff_ms = now.earlier_ms - keep_ms
    expired = []
    for lineage in lineages.stored:
        for timeline in lineage.timelines:
            old = _before_base(timeline, cutoff_ms, now)
            expired += [ExpiredPart(timeline, snapshot) for snapshot in old]
            successor = lineages.successor(lineage, timeline)
            if successor and _last_written_ms(timeline) <= cutoff_ms:
                expired.append(ExpiredPart(timeline, replaced_by=successor))
    return expired


def _before_base(timeline: Timeline, cutoff_ms: int, now: ClockReadings) -> list[Backup]:
    """Returns the snapshots before the base backup."""
    usable = [snapshot for period in timeline.recovery_windows for snapshot in period.snapshots]
    base = None
    for snapshot in usable:
        if snapshot.latest_ms <= cutoff_ms:
            base = snapshot
        elif snapshot.latest_ms <= now.later_ms:
            break  # It is too young to be the base backup, and so is every later snapshot.
        # Otherwise a wrong clock has dated it in the future, so its age is unknown.
    if base is None:
        return []
    return timeline.snapshots[: timeline.snapshots.index(base)]


def _last_written_ms(timeline: Timeline) -> int:
    """Returns a timeline's highest time. After a clock was set back, that is not its last one."""
    times = [snapshot.latest_ms for snapshot in timeline.snapshots]
    times += [
        interval.end_ms for period in timeline.recovery_windows for interval in period.intervals
    ]
    if timeline.tail:
        times.append(timeline.tail.end_ms)
    return max(times)


# --- acting ---------------------------------------------------------------------------------------


def expire(archive: Archive, keep_ms: int, now: ClockReadings) -> Iterator[str]:
    """Notes what has expired, and removes what expired a day ago. Yields a sentence for each step.

    keep_ms: 0 keeps everything.
    Errors: CorruptionError if a corrupt snapshot prevents a removal; the storage's.
    """
    storage = archive.storage
    lineages = Lineages(archive)
    expired = find_expired(lineages, keep_ms, now) if keep_ms else []
    yield from _bring_back(storage, expired)
    since_ms = _noted_ms(storage, now)
    # A full volume can't note new expiries. The removal must still run, because it frees space.
    failure = None
    try:
        for part in expired:
            if part.name not in since_ms:
                storage.write(ExpiryMarker(part.name, now.later_ms).path, b"")
                yield f"{part} has expired; for one day, a longer --keep brings it back"
    except (DiskError, OSError) as error:
        failure = error
    past_grace = [
        part
        for part in expired
        if part.name in since_ms and since_ms[part.name] + GRACE_MS <= now.earlier_ms
    ]
    yield from _remove(lineages, past_grace)
    if failure:
        raise failure


def prune(
    archive: Archive, keep_ms: int, now: ClockReadings, dry_run: bool = False
) -> Iterator[str]:
    """Removes what has expired, and yields a sentence for each step. It needs no free space.

    keep_ms: 0 removes only what an archiver has noted as expired.
    Errors: as for `expire`.
    """
    lineages = Lineages(archive)
    expired = find_expired(lineages, keep_ms, now)
    if not keep_ms:
        noted = _noted_ms(archive.storage, now)
        expired = [part for part in expired if part.name in noted]
    if dry_run:
        yield from (f"{part} would be removed" for part in expired)
        return
    if keep_ms:
        yield from _bring_back(archive.storage, expired)
    yield from _remove(lineages, expired)


def keep_last(archive: Archive, count: int, newest: Backup) -> list[Backup]:
    """Removes the snapshot backups before the last `count` of a lineage, and returns them.

    A retired lineage gets no new backups, so its old ones would stay forever. They go too, once
    this lineage has `count` newer ones, and the operator has had a day to notice a mistake.

    newest: the lineage's backup that was just verified. It always stays.
    """
    lineages = Lineages(archive)
    lineages.record_inferred()
    # Given a backup's name, `named` returns its lineage with only that backup in it.
    only_newest = lineages.named(newest.name)
    own_lineage = lineages.named(only_newest.name)  # the whole lineage
    plain = [backup for backup in own_lineage.backups if not backup.timeline]
    old = [backup for backup in plain[:-count] if backup != newest]
    written = archive.storage.listing().files
    # That manifest was just written, so its time is the present by the storage's clock.
    cutoff = written.get(newest.manifest_path, 0) - GRACE_MS / 1000
    for lineage in lineages.stored:
        is_past_grace = all(
            written[retirement.path] <= cutoff for retirement in lineage.retirements
        )
        if lineage.is_retired and is_past_grace and len(plain) >= count:
            old += [
                backup
                for backup in lineage.backups
                if not backup.timeline and backup.number < plain[-count].number
            ]
    for backup in old:
        archive.remove(backup)
    archive.remove_abandoned(newest)
    return old


def _noted_ms(storage: Storage, now: ClockReadings) -> dict[str, int]:
    """Returns when each name was noted as expired, unless a wrong clock put that in the future."""
    markers = list_expiries(storage)
    return {
        marker.name: marker.time_ms
        for marker in markers
        if marker.time_ms <= now.later_ms + GRACE_MS
    }


def _bring_back(storage: Storage, expired: list[ExpiredPart]) -> Iterator[str]:
    """Removes each noted expiry whose snapshot or timeline is not in `expired` any more."""
    names = {part.name for part in expired}
    for expiry in reversed(list_expiries(storage)):
        if expiry.name not in names:
            storage.remove([expiry.path])
            yield f"{expiry.name.partition('.')[0]} no longer counts as expired"


def _remove(lineages: Lineages, expired: list[ExpiredPart]) -> Iterator[str]:
    """Removes expired parts, and yields a sentence for each step.

    Snapshots go before their changes. If the process is killed in between, only unused changes are
    left. In the other order, a restore would be offered a snapshot whose changes are gone.
    """
    archive = lineages.archive
    storage = archive.storage
    names = {part.name for part in expired}
    replaced_by = {part.name: part.replaced_by for part in expired}
    timelines = {part.timeline.name: part.timeline for part in expired}
    for timeline in timelines.values():
        successor = replaced_by.get(timeline.name_and_end)
        if successor:  # The whole timeline goes.
            old = timeline.snapshots
            kept_revision = timeline.last + 1
        else:  # Its oldest snapshots go, up to the first one that stays.
            old = list(takewhile(lambda snapshot: snapshot.name in names, timeline.snapshots))
            successor = timeline.snapshots[len(old)]
            kept_revision = successor.revision
        _check_successor(timeline, successor)
        if kept_revision > timeline.last and not _is_still_replaced(timeline):
            continue
        # The lineages of old files without records are inferred from the files that are about to
        # go. Record them first. On a full volume that fails, and is repeated after the removal.
        with suppress(DiskError, OSError):
            lineages.record_inferred()
        for snapshot in old:
            archive.remove(snapshot)
            yield f"{ExpiredPart(timeline, snapshot)} is removed"
        if timeline.tail and kept_revision > timeline.last:
            _, marks = list_end(storage, timeline.tail)
            storage.remove([mark_path(mark) for mark in marks])
        count = _remove_changes(storage, timeline.name, kept_revision)
        if count:
            yield (
                f"{count} files of timeline {timeline.name} before revision {kept_revision} "
                "are removed"
            )
        gone = names & {timeline.name_and_end, *(snapshot.name for snapshot in old)}
        storage.remove([marker.path for marker in list_expiries(storage) if marker.name in gone])
        with suppress(DiskError, OSError):
            lineages.record_inferred()


def _is_still_replaced(timeline: Timeline) -> bool:
    """Whether a timeline has not grown, and still has a successor, by a new listing.

    Verifying the successor can take minutes. The old cluster may have come back meanwhile, and its
    new writes would be removed with the timeline.
    """
    lineages = Lineages(timeline.archive)
    return any(
        current.name_and_end == timeline.name_and_end and lineages.successor(lineage, current)
        for lineage in lineages.stored
        for current in lineage.timelines
    )


def _check_successor(timeline: Timeline, snapshot: Backup) -> None:
    """Reads the snapshot that will stay. Errors: CorruptionError if it could not be restored."""
    try:
        timeline.archive.verify(snapshot)
        for period in timeline.recovery_windows:
            if snapshot in period.snapshots:
                period.reader.check_snapshot(snapshot)
    except CorruptionError as error:
        raise CorruptionError(
            f"the backups before {snapshot.name} stay, because it is corrupt ({error}); to discard"
            f" it, remove {snapshot.name}.json and its folder"
        ) from None


def _ends_before(name: str, revision: int) -> bool:
    match = _LAST_REVISION.match(name)
    return match is not None and int(match[1]) < revision


def _remove_changes(storage: Storage, timeline: str, revision: int) -> int:
    """Removes the files that end before a revision. Returns their number."""
    count = 0
    for kind in SMALL, MERGED:
        folder = folder_of(timeline, kind)
        old = (
            f"{folder}/{name}" for name, _ in storage.scan(folder) if _ends_before(name, revision)
        )
        while batch := list(islice(old, _REMOVED_AT_ONCE)):
            storage.remove(batch)
            count += len(batch)
    return count
