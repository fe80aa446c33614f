"""Decides which timeline a cluster continues. Callers: backup/archiver, capture.

A cluster continues a timeline if it still has the timeline's last revision, with the same events.
The cluster ID is no proof: a standby that took over keeps it, and so may a restored etcd.

Invariants:
  1. The position always comes from the archive. Another archiver may have gone further.
  2. A cluster that can't be shown to continue a timeline begins a new one.
"""

from __future__ import annotations

from typing import NamedTuple

from kvnode.backup.files.archive import Archive
from kvnode.backup.files.changes import ChangeFile, cluster_of, last_file, list_timelines, number_of
from kvnode.base.errors import StoreReplacedError


class Fingerprints(NamedTuple):
    """Two checksums of one revision's events."""

    with_contents: int
    without_contents: int
    """It leaves out keys and values, so that the name of an encrypted file reveals neither."""


class _Position(NamedTuple):
    """The last revision that this archiver has seen both in the cluster and in a timeline."""

    timeline: str
    revision: int
    fingerprints: Fingerprints


class TimelineChooser:
    """Chooses the timeline for each watch of one archiver. A restart may safely lose its state."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._ended: set[str] = set()
        self._own: _Position | None = None

    def find_tail(self, cluster: str, revision: int) -> ChangeFile:
        """Returns the file to continue. For a new timeline from `revision`, it has no name.

        It tries the cluster's newest timeline, and then its own. So two sites with one cluster ID
        each keep their timeline. Errors: the storage's.
        """
        known = list_timelines(self._archive.storage)
        while known and self._tail(known[-1]) is None:  # It is just being created.
            known.pop()
        own = [self._own.timeline] if self._own else []
        newest = [one for one in known if cluster_of(one) == cluster][-1:]
        for timeline in newest + own:
            if cluster_of(timeline) != cluster or timeline in self._ended:
                continue
            if tail := self._tail(timeline):
                return tail
        # A name is never used again, even if only its snapshots are left.
        with_snapshot = [one.timeline for one in self._archive.backups() if one.timeline]
        number = max(map(number_of, [*known, *own, *self._ended, *with_snapshot]), default=0) + 1
        return ChangeFile(
            f"{number:04}-{cluster}",
            first=revision,
            last=revision,
            start_ms=0,
            end_ms=0,
            fingerprint=0,
        )

    def _tail(self, timeline: str) -> ChangeFile | None:
        return last_file(self._archive.storage, timeline, self._own.revision if self._own else 0)

    def compare(self, tail: ChangeFile, found: Fingerprints, has_stamps: bool) -> None:
        """Checks the cluster's events of the revision `tail.last`. Errors: StoreReplacedError."""
        if tail.fingerprint == found.with_contents:
            return
        if tail.fingerprint != found.without_contents:
            raise StoreReplacedError(f"its revision {tail.last} is not the archived one")
        # The archive is encrypted. A stamp's time tells two clusters apart, but etcd has none.
        if not has_stamps and not self._has_written(tail, found):
            raise StoreReplacedError(
                "that can't be ruled out, because an encrypted archive can't compare etcd's "
                f"revision {tail.last}"
            )

    def _has_written(self, tail: ChangeFile, found: Fingerprints) -> bool:
        return self._own == _Position(tail.timeline, tail.last, found)

    def remember(self, tail: ChangeFile, fingerprints: Fingerprints) -> None:
        """Notes that the cluster has the last revision of this file."""
        self._own = _Position(tail.timeline, tail.last, fingerprints)

    def end(self, timeline: str) -> None:
        """Notes that the cluster does not continue a timeline."""
        self._ended.add(timeline)
