"""Removes what an archive no longer needs. Caller: backup/archiver.

Pruning has two steps. First an `Expiry` takes old snapshots off the list of periods. Their files
are removed some hours later, so a restore that has already begun can finish.

Invariants:
  1. Every time within `keep` that could be restored still can.
  2. An interruption, or a second pruner, leaves every listed period whole.
  3. Backups that belong to no timeline are never touched.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvnode.backup.archive import Archive, Backup
from kvnode.backup.changes import ROOT, last_file, list_files, list_hours, list_timelines
from kvnode.backup.periods import Expiry, list_expiries, listed_snapshots
from kvnode.backup.storage import Storage
from kvnode.base.atomic_file import PART

GRACE_MS = 6 * 3600 * 1000
"""The time between the two steps, unless `keep` is shorter."""


def prune(archive: Archive, current: str, keep_ms: int, now_ms: int) -> Iterator[str]:
    """Prunes all timelines, and yields a sentence for each removal.

    The timeline `current` always keeps a snapshot. Errors: the storage's.
    """
    storage, backups = archive.storage, archive.backups()
    for timeline in list_timelines(storage):
        snapshots = listed_snapshots(storage, timeline, backups)
        expiries = list_expiries(storage, timeline)
        cutoff_ms, tail = now_ms - keep_ms, last_file(storage, timeline)
        old = [one for one in snapshots if one.taken * 1000 <= cutoff_ms]
        if timeline != current and tail and tail.end_ms < cutoff_ms and old == snapshots:
            expiry = Expiry(max([tail.last, *(one.revision for one in old)]) + 1, 0, now_ms)
        else:
            expiry = Expiry(old[-1].revision, old[-1].taken, now_ms) if old[1:] else Expiry(0, 0, 0)
        if expiry.revision and not any(expiry[:2] <= other[:2] for other in expiries):
            storage.write(expiry.path(timeline), b"")
        if ripe := [one for one in expiries if one.time_ms + min(GRACE_MS, keep_ms) <= now_ms]:
            yield from _remove(archive, timeline, ripe[-1], backups)
            storage.remove(one.path(timeline) for one in ripe)
    if own := [one for one in backups if one.timeline == current]:
        archive.remove_abandoned(own[-1])


def _remove(
    archive: Archive, timeline: str, expiry: Expiry, backups: list[Backup]
) -> Iterator[str]:
    for snapshot in backups:
        if snapshot.timeline == timeline and expiry.covers(snapshot):
            archive.remove(snapshot)
            yield f"backup {snapshot.name} is removed: --keep"
    if count := _remove_changes(archive.storage, timeline, expiry.revision):
        yield (f"{count} files of timeline {timeline} before revision {expiry.revision} are "
               "removed: --keep")


def _remove_changes(storage: Storage, timeline: str, revision: int) -> int:
    """Removes the files that end before a revision, oldest first. Returns their number."""
    count = 0
    for hour in list_hours(storage, timeline):
        files = list_files(storage, timeline, hour)
        old = [file.name for file in files if file.last < revision]
        storage.remove(old)
        count += len(old)
        if len(old) < len(files):
            break
        if old:     # what killed archivers have left
            folder = f"{ROOT}/{timeline}/{hour}"
            storage.remove(f"{folder}/{name}" for name in storage.listing(folder).files
                           if name.endswith(PART))
    return count
