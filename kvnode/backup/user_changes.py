"""Records in a backup archive that the users of a timeline's newest snapshot are outdated.

Changes of users and roles produce no events, so only snapshots hold them. A snapshot can take long,
or fail for days while the changes of keys are still stored. A restore of those keys would then
bring back a deleted user. An archive record, `OutdatedUsers`, makes it refuse instead, and needs no
snapshot.
"""

from functools import partial
from typing import NamedTuple

from kvnode.backup.files.archive import Archive
from kvnode.backup.files.changes import ChangeFile
from kvnode.backup.files.records import OutdatedUsers, list_records, write_record
from kvnode.backup.restore.recovery_windows import snapshots_of
from kvnode.client.concurrency.threads import in_thread


class _Observation(NamedTuple):
    """The cluster's auth epoch at a revision and a time. It is None if it was not observed."""

    auth_epoch: int | None
    revision: int
    time_ms: int


class UserChangeRecorder:
    """Follows the auth epoch of the cluster that continues a timeline after `tail`."""

    def __init__(self, archive: Archive, tail: ChangeFile) -> None:
        self._archive = archive
        self._timeline = tail.timeline
        # Whoever stored the tail has recorded any change before it.
        self._last = _Observation(None, tail.last, tail.end_ms)
        self._archive_changes = 0
        self._compared: tuple[int, int] | None = None  # an epoch, and `_archive_changes` then

    def on_archive_changed(self) -> None:
        """Notes that the archive may have a new snapshot. Users may have changed since it began."""
        self._archive_changes += 1

    async def observe(self, auth_epoch: int, revision: int, time_ms: int) -> None:
        """Takes the epoch that the cluster had just after a revision and a time (ms since 1970).

        It uses the storage only if the epoch or the archive has changed.
        Errors: the storage's. The call can then be repeated.
        """
        state = auth_epoch, self._archive_changes
        if state != self._compared:
            await in_thread(partial(self._mark_newest_snapshot, auth_epoch))
            self._compared = state
        self._last = _Observation(auth_epoch, revision, time_ms)

    def _mark_newest_snapshot(self, auth_epoch: int) -> None:
        snapshots = snapshots_of(self._timeline, self._archive.backups())
        if not snapshots or snapshots[-1].auth_epoch >= auth_epoch:
            return
        snapshot, storage = snapshots[-1], self._archive.storage
        if any(record.name == snapshot.name for record in list_records(storage).outdated_users):
            return
        if self._last.auth_epoch in (None, snapshot.auth_epoch):
            record = OutdatedUsers(snapshot.name, self._last.revision, self._last.time_ms)
        else:  # The users changed while the snapshot was being taken.
            record = OutdatedUsers(snapshot.name, snapshot.revision, snapshot.taken * 1000)
        write_record(storage, record)
