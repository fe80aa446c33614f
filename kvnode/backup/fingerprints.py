"""Compares a cluster's revision with the archived one.

If a cluster's disks are copied at revision 100, both copies have the same IDs, and each makes its
own revision 101. An archive that mixed them would restore a state that never existed.

Fingerprints tell the copies apart. A fingerprint covers the time in a revision's stamp as well as
its events, so it differs even if both copies make the same change. etcd has no stamps, so there one
equal revision is not enough.
"""

from collections.abc import Sequence
from contextlib import suppress
from enum import Enum, auto
from itertools import groupby
from typing import NamedTuple

from kvnode._core.codec.changes import ChangeBuffer
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.change_reader import ChangeReader, NotArchivedError
from kvnode.backup.files.changes import ChangeFile, Changes, list_files
from kvnode.backup.files.encryption import NoKeyError
from kvnode.backup.files.records import SyncPoint
from kvnode.backup.files.storage import ColdStorageError
from kvnode.base.errors import CompactedError, CorruptionError, KvnodeError, StoreReplacedError
from kvnode.base.wire import protos
from kvnode.client.client import Client
from kvnode.client.results import KeyValue

RECENT_REVISIONS = 1000
"""Without stamps, this many of a timeline's last revisions are compared."""


class HistoryMatch(Enum):
    """What a cluster's history says about some archived revisions."""

    CONFIRMED = auto()
    CONTRADICTED = auto()
    UNKNOWN = auto()


class NoEvidenceError(KvnodeError):
    """Nothing shows whether the cluster has written a file. That makes a gap."""


class Fingerprints(NamedTuple):
    """Two checksums of one revision's events. Both are 0 if the cluster has no such events."""

    with_contents: int = 0
    without_contents: int = 0
    """It leaves out keys and values, so that an encrypted archive reveals neither."""

    def for_names_in(self, archive: Archive) -> int:
        """Returns the checksum that may appear in file names, which are never encrypted."""
        return self.without_contents if archive.keys.encrypts else self.with_contents

    def contradicts(self, archived: SyncPoint) -> bool:
        """Whether both sides have events at this revision, and they differ.

        Missing events contradict nothing, because a compaction removes them. A name does not say
        which of the two checksums it has, so either may match.
        """
        return any(self) and archived.fingerprint not in (0, *self)

    def confirms(self, archived: SyncPoint, has_stamps: bool) -> bool:
        """Whether the archived checksum matches, and is strong enough to count as evidence.

        On etcd, the checksum without contents covers only numbers such as the revision and the
        version. Any two clusters that each create one key would match.
        """
        return archived.fingerprint in (self if has_stamps else [self.with_contents])

    def check(self, archived: SyncPoint) -> None:
        """Errors: StoreReplacedError if it contradicts."""
        if self.contradicts(archived):
            raise StoreReplacedError(f"its revision {archived.revision} is not the archived one")


def compare_history(
    client: Client, sync_points: Sequence[SyncPoint], has_stamps: bool
) -> HistoryMatch:
    """Compares archived revisions with those that a cluster still has. Errors: the client's."""
    wanted = sorted({sync_point.revision for sync_point in sync_points if sync_point.fingerprint})
    in_cluster: dict[int, Fingerprints] = {}
    while wanted:
        # One watch reads revisions that are close together. For 5, 7 and 90,000, two short watches
        # are cheaper than one that replays everything in between.
        near = [revision for revision in wanted if revision < wanted[0] + RECENT_REVISIONS]
        # Start one revision early. A watch at the compacted revision succeeds, but may lack its
        # deletions, which would look like a divergence. A watch before it fails, and so
        # `read_fingerprints` knows to skip that revision.
        in_cluster |= read_fingerprints(client, near[0] - 1, near[-1])
        del wanted[: len(near)]
    pairs = [
        (in_cluster[sync_point.revision], sync_point)
        for sync_point in sync_points
        if sync_point.revision in in_cluster
    ]
    if any(fingerprints.contradicts(sync_point) for fingerprints, sync_point in pairs):
        return HistoryMatch.CONTRADICTED
    if any(fingerprints.confirms(sync_point, has_stamps) for fingerprints, sync_point in pairs):
        return HistoryMatch.CONFIRMED
    return HistoryMatch.UNKNOWN


def read_fingerprints(client: Client, first: int, last: int) -> dict[int, Fingerprints]:
    """Reads these revisions from a cluster's history, unless they are gone. Errors: the client's.

    It goes on after a compacted revision, whose deletions older versions of etcd leave out.
    """
    by_revision: dict[int, Fingerprints] = {}
    if first > last:
        return by_revision
    try:
        for events in client.past_events("", prefix=True, start_revision=first, stamps=True):
            for revision, revision_events in groupby(events, lambda event: event.kv.mod_revision):
                # Encode the events again, so that the archiver's own code computes the checksums.
                response = protos.WatchResponse.encode(
                    events=[_encode(event.kv) for event in revision_events]
                )
                buffer = ChangeBuffer(revision, keep_first=False)
                buffer.add(response, False, 0)
                by_revision[revision] = Fingerprints(*buffer.opening or ())
                if revision >= last:
                    return by_revision
    except CompactedError as error:
        by_revision |= read_fingerprints(client, max(first, error.revision) + 1, last)
    return by_revision


def recent_sync_points(archive: Archive, tail: ChangeFile) -> list[SyncPoint]:
    """Returns the last RECENT_REVISIONS of a timeline of etcd. Errors: the storage's.

    Of files that it can't read, it returns only what their names say.
    """
    first = max(1, tail.last - RECENT_REVISIONS + 1)
    files = list_files(archive.storage, tail.timeline, first)
    sync_points = [file.end for file in files]
    reader = ChangeReader(archive, tail.timeline, files)
    with suppress(ColdStorageError, CorruptionError, NoKeyError, NotArchivedError):
        for changes in reader.read_backward(first, tail.last):
            sync_points += sync_points_in(changes)
    return sync_points


def sync_points_in(changes: Changes) -> list[SyncPoint]:
    """Returns a sync point for each wanted revision of a file, unless its cluster had stamps.

    A file does not say whether its times are the cluster's, or were added by the archiver. But only
    in the second case does a checksum without the times match the one in the file's name.
    """
    events = changes.replay(ignore_stamps=True)
    if changes.file.fingerprint not in (events.closing or ()):
        return []
    return [
        SyncPoint(changes.file.timeline, revision, Fingerprints(*fingerprints).with_contents)
        for revision in range(changes.first, changes.last + 1)
        if (fingerprints := events.fingerprints(revision))
    ]


def _encode(kv: KeyValue) -> bytes:
    """Returns an event with the fields that a fingerprint covers."""
    encoded = protos.KeyValue.encode(
        key=kv.key,
        create_revision=kv.create_revision,
        mod_revision=kv.mod_revision,
        version=kv.version,
        value=kv.value,
        lease=kv.lease,
        stamp=protos.Stamp.encode(time_ms=kv.stamp.time_ms if kv.stamp else 0),
    )
    return protos.Event.encode(kv=encoded)
