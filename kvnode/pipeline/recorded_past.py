"""The interfaces through which the pipeline reads history from a backup archive.

A compaction removes a cluster's history, but the backup archive still has it. With --archive, the
commands that compare, export and list changes read through these interfaces. backup/pipeline_source
implements them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from datetime import datetime
from typing import NamedTuple

from kvnode.client.results import Event, RangeResult

RevisionOrTime = int | datetime
"""A revision or a time."""


class Gap(NamedTuple):
    """A time span that a backup archive does not fully cover.

    A bound of None is open. `text` describes the gap.

    `is_hole` says that changes may be missing between two recovery windows.
    """

    start: datetime | None
    """When the gap begins."""
    end: datetime | None
    """When the gap ends."""
    text: str
    is_hole: bool = False


class Excerpt(ABC):
    """The keys of one prefix, from `revision` on. Its methods are those of `Client`."""

    revision: int

    @abstractmethod
    def range(
        self, key: bytes, range_end: bytes, *, limit: int, revision: int, **options: bool
    ) -> RangeResult:
        """Reads keys with values and without stamps, whatever the `options`. Threads may share it.

        `count` tells only whether there are more keys than `limit`.
        """

    @abstractmethod
    def past_events(
        self, key: bytes, range_end: bytes, *, start_revision: int, **options: bool
    ) -> Iterator[list[Event]]:
        """Yields the changes up to this `Excerpt`'s last revision, in lists of whole revisions.

        They have their stamps, whatever the `options`.
        """


class RecordedPast(ABC):
    """A cluster's history, as recorded in a backup archive.

    `kvnode.backup.pipeline_source.ArchiveSource` opens one.

    A time or revision that it does not have raises CallerError. Corrupt data raises
    CorruptionError.
    """

    @abstractmethod
    def cluster_id(self, at: RevisionOrTime) -> int:
        """Returns the ID of the cluster that `excerpt` would read for this revision or time."""

    @abstractmethod
    def excerpt(self, prefix: bytes, first: RevisionOrTime, last: int = 0) -> Excerpt:
        """Loads a prefix as it was at `first`, and at each later revision up to `last`.

        If `first` is 0, it means the newest revision.
        """

    @abstractmethod
    def replay(
        self, key: bytes, range_end: bytes, since: RevisionOrTime, until: RevisionOrTime
    ) -> Iterator[list[Event]]:
        """Yields the changes of a key or a prefix with their stamps, in lists of whole revisions.

        The newest list comes first, so the caller can stop early. Inside a list, revisions ascend.
        A bound of 0 is open. It continues after a gap, so the caller must report `gaps`.
        """

    @abstractmethod
    def gaps(self, since: RevisionOrTime, until: RevisionOrTime) -> list[Gap]:
        """Returns the gaps in the backup archive within these bounds, oldest first."""
