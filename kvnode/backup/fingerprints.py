"""Compares a cluster's revision with the archived one. Callers: the rest of backup/.

A *fingerprint* is a checksum of one revision's events. It covers the time of their stamp. So once
two copies of a cluster have parted, their fingerprints differ even if they make the same change.
"""

from __future__ import annotations

from typing import NamedTuple

from kvnode._core.codec.changes import ChangeBuffer
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.records import Tie
from kvnode.base.errors import CompactedError, KvnodeError, StoreReplacedError
from kvnode.base.wire import protos
from kvnode.client.client import Client
from kvnode.client.results import KeyValue


class NoEvidenceError(KvnodeError):
    """Nothing shows whether the cluster has written a file. That makes a gap."""


class Fingerprints(NamedTuple):
    """Two checksums of one revision's events. Both are 0 if the cluster has no such events."""

    with_contents: int = 0
    without_contents: int = 0
    """It leaves out keys and values, so that an encrypted archive reveals neither."""

    def for_names_in(self, archive: Archive) -> int:
        return self.without_contents if archive.keys.encrypts else self.with_contents

    def contradicts(self, archived: Tie) -> bool:
        """Missing events contradict nothing, because a compaction removes them."""
        return any(self) and archived.fingerprint not in (0, *self)

    def confirms(self, archived: Tie, has_stamps: bool) -> bool:
        """Without contents, only a stamp's time tells two clusters apart. etcd has none."""
        return archived.fingerprint in (self if has_stamps else [self.with_contents])

    def check(self, archived: Tie) -> None:
        """Errors: StoreReplacedError if it contradicts."""
        if self.contradicts(archived):
            raise StoreReplacedError(f"its revision {archived.revision} is not the archived one")


def read_fingerprints(client: Client, revision: int) -> Fingerprints:
    """Reads one revision from a cluster's history. Errors: the client's."""
    try:
        events = next(client.past_events("", prefix=True, start_revision=revision, stamps=True), [])
    except CompactedError:
        return Fingerprints()
    encoded = [_encode(event.kv) for event in events if event.kv.mod_revision == revision]
    buffer = ChangeBuffer(revision, keep_first=False)
    buffer.add(protos.WatchResponse.encode(events=encoded), False, 0)
    return Fingerprints(*buffer.opening or ())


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
