"""Decides which timeline and lineage a cluster continues. Callers: backup/archiver, capture.

The store ID is no proof, because a copied machine has it too. Each lineage with that ID is tried:

    the cluster has its last revision, with the same events     the timeline goes on
    that can't be compared, as after a compaction               a gap: a new timeline
    the events differ, or the revision has fallen               a contradiction: a new lineage

The lineage that reaches furthest is tried first, because a copy also has its original's past.

Invariant: the archive is listed before the cluster is asked. Otherwise another archiver's progress
would look like a fallen revision.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple

from kvnode.backup.files.archive import TIMELINE, Archive
from kvnode.backup.files.changes import ChangeFile, last_file, number_of
from kvnode.backup.files.records import Origin, Tie, write_record
from kvnode.backup.fingerprints import Fingerprints, NoEvidenceError
from kvnode.backup.restore.lineages import Lineages, store_id_of
from kvnode.client.concurrency.threads import in_thread
from kvnode.client.results import StoreIdentity


class Choice(NamedTuple):
    """A timeline, and the file to continue. For a new timeline, `tail` has no name."""

    origin: Origin
    tail: ChangeFile
    ends: Sequence[Tie] = ()
    """More revisions of the lineage to compare. A plain backup may be ahead of `tail`."""


class _Position(NamedTuple):
    """The last revision that this archiver has seen both in the cluster and in a timeline."""

    origin: Origin
    revision: int
    fingerprints: Fingerprints


class TimelineChooser:
    """Chooses the timeline for each watch of one archiver. A restart may safely lose its state."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._ended: set[str] = set()  # timelines and lineages that the cluster does not continue
        self._own: _Position | None = None
        self._recorded: Origin | None = None

    async def choose(self, identify: Callable[[], Awaitable[StoreIdentity]]) -> Choice:
        """Returns what to try next. Errors: those of `identify` and of the storage."""
        store = store_id_of(await identify())
        own = self._own
        if own and own.origin.store == store and own.origin.name not in self._ended:
            storage = self._archive.storage
            tail = await in_thread(partial(last_file, storage, own.origin.name, own.revision))
            if tail and tail.last <= (await identify()).revision:
                return Choice(own.origin, tail)
        lineages = await in_thread(partial(Lineages, self._archive))
        await in_thread(lineages.record_inferred)
        return self._choose_among(lineages, await identify())

    def _choose_among(self, lineages: Lineages, identity: StoreIdentity) -> Choice:
        store = store_id_of(identity)
        same_id = lineages.with_id_of(identity)
        if own := self._own:
            same_id.sort(key=lambda one: one.name != own.origin.lineage)
        self._ended |= {one.name for one in same_id if identity.revision < one.last}
        possible = [one for one in same_id if one.name not in self._ended]
        for one in sorted(possible, key=lambda one: -one.last):
            timeline = one.newest_timeline
            if timeline and timeline.tail and timeline.name not in self._ended:
                origin = Origin(one.name, timeline.name, store)
                return Choice(origin, timeline.tail, lineages.ends_of(one))
        # An empty lineage has just been begun, by another archiver or by an earlier try.
        across_gap = [one.name for one in possible if one is same_id[0] or one.is_empty]
        lineage = across_gap[0] if across_gap else lineages.new_name(store)
        origin = self._new_timeline(lineages, lineage, store)
        revision = identity.revision
        tail = ChangeFile(origin.name, revision, revision, start_ms=0, end_ms=0, fingerprint=0)
        return Choice(origin, tail)

    def _new_timeline(self, lineages: Lineages, lineage: str, store: str) -> Origin:
        """Two archivers that start together get the same name. No other name is used again."""
        used = {one.name for one in lineages.timelines} | self._ended
        if self._own:
            used.add(self._own.origin.name)
        names = used | {one.name for one in lineages.records.origins}
        number = max(map(number_of, filter(TIMELINE.fullmatch, names)), default=0)
        begun = Origin(lineage, f"{number:04}-{store}", store)
        if begun in lineages.records.origins and begun.name not in used:
            return begun
        return Origin(lineage, f"{number + 1:04}-{store}", store)

    def compare(self, tail: ChangeFile, found: Fingerprints, has_stamps: bool) -> None:
        """Checks the revision `tail.last`. Errors: StoreReplacedError, NoEvidenceError."""
        archived = tail.end
        own = self._own
        found.check(archived)
        if own and (own.origin.name, own.revision) == (tail.timeline, tail.last):
            archived = archived._replace(fingerprint=own.fingerprints.with_contents)
            found.check(archived)
        if not found.confirms(archived, has_stamps):
            raise NoEvidenceError(
                f"revision {tail.last} can't be compared: it is compacted, or it is etcd's and the "
                "archive is encrypted"
            )

    async def record(self, origin: Origin) -> None:
        """Call this before each write to a timeline. Errors: the storage's."""
        if origin != self._recorded:
            await in_thread(partial(write_record, self._archive.storage, origin))
            self._recorded = origin

    def remember(self, origin: Origin, revision: int, fingerprints: Fingerprints) -> None:
        """Notes that the cluster and a timeline both have this revision."""
        self._own = _Position(origin, revision, fingerprints)

    def end(self, origin: Origin, is_contradicted: bool) -> None:
        """Notes that the cluster does not continue a timeline, and perhaps not its lineage."""
        self._ended.add(origin.name)
        if is_contradicted:
            self._ended.add(origin.lineage)
