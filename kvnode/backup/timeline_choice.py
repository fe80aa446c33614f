"""Decides which timeline and lineage a cluster continues.

A wrong choice would append one cluster's changes to another's, or let pruning take one cluster's
backups for the other's old ones.

The store ID is no proof, because a cloned VM has it too. So a lineage is left out if the cluster
does not remember one of its backups (backup/registration). The remaining lineages with that ID are
tried in turn:

    the cluster has its last revision, with the same events     the timeline goes on
    that can't be compared, as after a compaction               a gap: a new timeline
    the events differ, or the revision has fallen               a divergence: a new lineage

The lineage that reaches furthest is tried first, because a copy also has its original's past. If L1
ends at revision 100, and L2 is that of a copy which went on to 150, the copy may match both.

Invariant: the archive is listed before the cluster is asked. Otherwise another archiver's progress
would look like a fallen revision: the cluster answers 100, that archiver stores 101, and the
listing is ahead of the cluster.
"""

from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import NamedTuple

from kvnode.backup.files.archive import TIMELINE, Archive
from kvnode.backup.files.changes import ChangeFile, last_file, number_of
from kvnode.backup.files.records import Origin, SyncPoint, write_record
from kvnode.backup.fingerprints import (
    Fingerprints,
    HistoryMatch,
    NoEvidenceError,
    recent_sync_points,
)
from kvnode.backup.restore.lineages import Lineage, Lineages, store_id_of
from kvnode.client.concurrency.threads import in_thread
from kvnode.client.results import StoreIdentity

Compare = Callable[[Sequence[SyncPoint], bool], HistoryMatch]
"""`fingerprints.compare_history` with a client. It blocks."""
FindForeign = Callable[[Sequence[str]], list[str]]
"""`registration.foreign_backups` with a client. It blocks."""


class Choice(NamedTuple):
    """A timeline, and the file to continue. For a new timeline, `tail` has no name."""

    origin: Origin
    tail: ChangeFile


class _Position(NamedTuple):
    """The last revision that this archiver has seen both in the cluster and in a timeline."""

    origin: Origin
    revision: int
    fingerprints: Fingerprints


def choose_lineage(
    lineages: Lineages,
    identity: StoreIdentity,
    compare: Compare,
    find_foreign: FindForeign,
    own_lineage: str = "",
    ended: Collection[str] = (),
) -> str:
    """Returns the lineage of a new timeline, or of a backup that is taken without --follow.

    That is a lineage whose last revisions the cluster confirms. If they are compacted, nothing can
    be compared, and only the most likely lineage with the cluster's ID may go on. Otherwise the
    cluster gets a new one, so that a restore asks the operator instead of guessing.

    own_lineage: the lineage that the cluster had before a gap, if the caller knows it.
    ended: lineages from which the cluster has diverged.
    Errors: those of `compare` and of the storage.
    """
    if identity.from_upgrade and not lineages.stored and not lineages.records.origins:
        # Another archiver may have asked the cluster just before the upgrade, and be about to
        # record the archive's first lineage. It knows only the cluster ID, so both use that name.
        return lineages.new_name(f"{identity.cluster_id:x}")
    same_id = _possible_lineages(lineages, identity, find_foreign, own_lineage)
    across_gap = []
    for lineage in _candidates(same_id, identity, ended):
        ends = lineages.ends_of(lineage)
        result = _judge(lineages.archive, identity, compare, lineage.tail, ends)
        if result is HistoryMatch.CONFIRMED:
            return lineage.name
        # An empty lineage has just been begun, by another archiver or by an earlier try.
        if result is HistoryMatch.UNKNOWN and (lineage is same_id[0] or lineage.is_empty):
            across_gap.append(lineage.name)
    return across_gap[0] if across_gap else lineages.new_name(store_id_of(identity))


def _possible_lineages(
    lineages: Lineages, identity: StoreIdentity, find_foreign: FindForeign, preferred: str
) -> list[Lineage]:
    """Returns `Lineages.with_id_of` without those that have a backup of a copy of the cluster."""
    same_id = lineages.with_id_of(identity, preferred)
    return [lineage for lineage in same_id if not find_foreign(lineages.registered_in(lineage))]


def _candidates(
    same_id: list[Lineage], identity: StoreIdentity, ended: Collection[str]
) -> list[Lineage]:
    """Returns the lineages that are not ahead of the cluster or ended, the furthest first."""
    candidates = [
        lineage
        for lineage in same_id
        if lineage.last <= identity.revision and lineage.name not in ended
    ]
    return sorted(candidates, key=lambda lineage: -lineage.last)


def _judge(
    archive: Archive,
    identity: StoreIdentity,
    compare: Compare,
    tail: ChangeFile | None,
    sync_points: Sequence[SyncPoint] = (),
) -> HistoryMatch:
    """Compares archived revisions, the `sync_points`, with the cluster's history.

    kvnode's checksums cover the time of a change. etcd has no such times, so two copies that make
    the same last change would match. There, the revisions that lead to `tail` are compared too.
    """
    has_stamps = identity.now_ms != 0
    if tail and not has_stamps:
        sync_points = [*sync_points, *recent_sync_points(archive, tail)]
    return compare(sync_points, has_stamps) if sync_points else HistoryMatch.UNKNOWN


class TimelineChooser:
    """Chooses the timeline for each watch of one archiver. A restart may safely lose its state."""

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._ended: set[str] = set()  # timelines and lineages that the cluster does not continue
        self._position: _Position | None = None
        self._recorded: Origin | None = None

    async def choose(
        self,
        identify: Callable[[], Awaitable[StoreIdentity]],
        compare: Compare,
        find_foreign: FindForeign,
    ) -> Choice:
        """Returns what to try next. Errors: those of the arguments and of the storage.

        After a reconnection, it first tries this archiver's own timeline. That needs only a listing
        of the newest files, instead of the whole archive.
        """
        archive = self._archive
        store = store_id_of(await identify())
        position = self._position
        if position and position.origin.store == store and position.origin.name not in self._ended:
            tail = await in_thread(
                partial(last_file, archive.storage, position.origin.name, position.revision)
            )
            identity = await identify()  # again, because it must be newer than the listing
            if tail and tail.last <= identity.revision:
                result = await in_thread(partial(_judge, archive, identity, compare, tail))
                if result is not HistoryMatch.CONTRADICTED:
                    return Choice(position.origin, tail)
                self.end(position.origin, is_contradicted=True)
        lineages = await in_thread(partial(Lineages, archive))
        await in_thread(lineages.record_inferred)
        return await in_thread(
            partial(self._choose_among, lineages, await identify(), compare, find_foreign)
        )

    def _choose_among(
        self,
        lineages: Lineages,
        identity: StoreIdentity,
        compare: Compare,
        find_foreign: FindForeign,
    ) -> Choice:
        """Continues the first timeline from which the cluster has not diverged, or begins one."""
        store = store_id_of(identity)
        own_lineage = self._position.origin.lineage if self._position else ""
        same_id = _possible_lineages(lineages, identity, find_foreign, own_lineage)
        self._ended |= {lineage.name for lineage in same_id if identity.revision < lineage.last}
        for candidate in _candidates(same_id, identity, self._ended):
            if (tail := candidate.tail) and tail.timeline not in self._ended:
                # The watch compares the tail itself.
                ends = [end for end in lineages.ends_of(candidate) if end != tail.end]
                if (
                    _judge(self._archive, identity, compare, tail, ends)
                    is not HistoryMatch.CONTRADICTED
                ):
                    return Choice(Origin(candidate.name, tail.timeline, store), tail)
                self._ended.add(candidate.name)
        lineage = choose_lineage(
            lineages, identity, compare, find_foreign, own_lineage, self._ended
        )
        origin = self._new_timeline(lineages, lineage, store)
        revision = identity.revision
        tail = ChangeFile(origin.name, revision, revision, start_ms=0, end_ms=0, fingerprint=0)
        return Choice(origin, tail)

    def _new_timeline(self, lineages: Lineages, lineage: str, store: str) -> Origin:
        """Names a new timeline, with the next free number.

        If the highest number is recorded for this lineage but has no files yet, another archiver is
        just beginning it. Both then share that timeline, instead of storing everything twice. No
        other name is used again.
        """
        used = {timeline.name for timeline in lineages.timelines} | self._ended
        if self._position:
            used.add(self._position.origin.name)
        names = used | {origin.name for origin in lineages.records.origins}
        number = max(map(number_of, filter(TIMELINE.fullmatch, names)), default=0)
        begun = Origin(lineage, f"{number:04}-{store}", store)
        if begun in lineages.records.origins and begun.name not in used:
            return begun
        return Origin(lineage, f"{number + 1:04}-{store}", store)

    def compare(self, tail: ChangeFile, in_cluster: Fingerprints, has_stamps: bool) -> None:
        """Checks that the cluster's revision `tail.last` is the archived one.

        In an encrypted archive, the checksum in a file's name leaves out keys and values, which
        proves nothing on etcd. If this archiver has seen that revision, it remembers the full
        checksum. So a mere reconnection causes no gap.

        Errors: StoreReplacedError if they differ, NoEvidenceError if they can't be compared.
        """
        archived = tail.end
        position = self._position
        in_cluster.check(archived)
        if position and (position.origin.name, position.revision) == (tail.timeline, tail.last):
            archived = archived._replace(fingerprint=position.fingerprints.with_contents)
            in_cluster.check(archived)
        if not in_cluster.confirms(archived, has_stamps):
            raise NoEvidenceError(
                f"revision {tail.last} can't be compared: it is compacted, or it is etcd's and the "
                "archive is encrypted"
            )

    async def record(self, origin: Origin) -> None:
        """Stores a timeline's lineage, once. Call it before each write. Errors: the storage's."""
        if origin != self._recorded:
            await in_thread(partial(write_record, self._archive.storage, origin))
            self._recorded = origin

    def remember(self, origin: Origin, revision: int, fingerprints: Fingerprints) -> None:
        """Notes that the cluster and a timeline both have this revision."""
        self._position = _Position(origin, revision, fingerprints)

    def end(self, origin: Origin, is_contradicted: bool) -> None:
        """Notes that the cluster does not continue a timeline, and perhaps not its lineage."""
        self._ended.add(origin.name)
        if is_contradicted:
            self._ended.add(origin.lineage)
