"""Compares a source with its target prefix at one revision.

The *compared keys* are the keys of the source, and the other keys that the import would delete.
Besides the changes, a comparison produces guards: they let the store check that no compared key
has changed, without a list of all of them. docs/reference/protocol.md defines guards.

For example, a comparison at revision 40 finds 500 keys in a range. Its guard says: this range has
500 keys, and none was put after revision 40. A later put fails the second test, and a later delete
fails the first.

Both sides are sorted by key, so they are compared page by page, and neither must fit into memory.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import chain, groupby
from typing import Any

from kvnode.base.limits import PIPELINE_GUARD_BYTES, PIPELINE_REQUESTS_MAX
from kvnode.base.progress import Progress
from kvnode.client.client import Client
from kvnode.client.messages import RangeGuard, prefix_range
from kvnode.client.recipes.key_codec import needed_metadata
from kvnode.client.recipes.key_types import key_type
from kvnode.client.results import KeyValue
from kvnode.pipeline.changes import Change, Summary, count_changes
from kvnode.pipeline.keys import Exclusions, printable
from kvnode.pipeline.planning.stale_keys import NO_LEFTOVERS, Leftovers, LeftoverSearch
from kvnode.pipeline.prefix_counts import maybe_count
from kvnode.pipeline.recorded_past import Excerpt
from kvnode.pipeline.source.contents import Record
from kvnode.pipeline.source.outline import Outline
from kvnode.pipeline.spool import Spool
from kvnode.pipeline.store_reader import AnyReader, StoreReader
from kvnode.pipeline.warning_lines import WarningLines

_GUARD_OVERHEAD_BYTES = 32
_STAYS_LEASED = "not written, and has a lease in the store, so it is deleted when that expires"
_LOSES_LEASE = "leased in the store; writing it removes the lease"
_IN_THE_WAY = "leased or excluded, so it stays, but readers may fail: {}"
_LOSES_TYPES = (
    "{:,} of the values would not come back from an export as they were written, because this "
    "store keeps no types: it is etcd, or awaits `kvnode upgrade finish`; use --exact there"
)

_Section = tuple[list[Record], Iterator[list[KeyValue]]]
"""A page of the source, and the stored pages to compare it with. Iterating reads them."""


@dataclass(frozen=True)
class Target:
    """A prefix, and what may happen to its keys."""

    prefix: bytes
    exclusions: Exclusions
    prune: bool
    skip_existing: bool
    outline: Outline = field(default_factory=Outline)
    has_skipped: bool = False
    """Whether invalid records were skipped. Each may have been a key that now looks stale."""
    spared: frozenset[bytes] = frozenset()
    """Keys that the source lacks only because they have a lease there."""
    has_ended: Callable[[int], bool] = lambda lease: False
    """For a revert: whether a lease has ended. Each comparison must get the same answer, or a
    retry could delete a key that the plan restores."""

    @property
    def deletes_stale_keys(self) -> bool:
        """Whether an import without a prune may delete what its outline has no place for."""
        return not (self.skip_existing or self.has_skipped)

    def in_force(self) -> dict[str, Any]:
        """Returns the options that are set, named as in .kvnode.yml or as flags."""
        options = {
            "prefix": self.prefix.decode(errors="backslashreplace"),
            "prune": self.prune,
            "skip-existing": self.skip_existing,
            "exclude": [each.decode(errors="backslashreplace") for each in self.exclusions.bare],
        }
        return {name: value for name, value in options.items() if value}


def existence_guards(changes: list[Change]) -> list[RangeGuard]:
    """Returns a guard for each key whose value changes, which says that the key still exists.

    A Publish notices someone else's put by the key's revision. But a deleted key looks like one
    that never existed, so without a guard the Publish would bring it back.
    """
    replaced = [change for change in changes if change.previous is not None]
    return [RangeGuard(one.key, b"", key_count=1) for one in replaced if one.value is not None]


def replacement(
    stored: KeyValue, value: bytes | None, lease: int = 0, metadata: bytes = b""
) -> Change:
    """Returns the change of an existing key. A `value` of None deletes it."""
    return Change(
        stored.key, value, stored.value, stored.mod_revision, lease, metadata, stored.metadata
    )


def _additions(records: list[Record]) -> list[Change]:
    return [Change(new.key, new.value, None, 0, 0, new.metadata) for new in records]


def _sections(
    records: Spool[Record], target: Target, stale: Sequence[bytes], reader: AnyReader
) -> Iterator[_Section]:
    """Yields at least one section. With prune, their ranges cover the whole prefix."""
    start, end = prefix_range(target.prefix)
    for page in records.pages():
        page_end = page[-1].key + b"\0"
        if target.prune:
            yield page, reader.pages(start, page_end)
        else:
            keys = [record.key for record in page]
            if between := stale[bisect_left(stale, start) : bisect_left(stale, page_end)]:
                keys = sorted([*keys, *between])
            yield page, reader.pages_around(keys)
        start = page_end
    if target.prune:
        yield [], reader.pages(start, end)
    elif rest := stale[bisect_left(stale, start) :]:
        yield [], reader.pages_around([*rest])
    elif not records.item_count:
        yield [], reader.pages_around([start])  # an empty source still gets a revision


def _read_ahead(sections: Iterator[_Section]) -> Iterator[_Section]:
    """Starts the reads of the next sections early, so that the server works while we compare."""

    def start(records: list[Record], pages: Iterator[list[KeyValue]]) -> _Section:
        return records, chain([next(pages)], pages)

    yield start(*next(sections))  # alone, because the first read fixes the revision
    started: deque[Future[_Section]] = deque()
    with ThreadPoolExecutor(PIPELINE_REQUESTS_MAX) as pool:
        for section in sections:
            started.append(pool.submit(start, *section))
            if len(started) == PIPELINE_REQUESTS_MAX:
                yield started.popleft().result()
        yield from (future.result() for future in started)


def _keeps_metadata(store: Client | Excerpt) -> bool:
    """A backup archive can't tell whether its cluster did."""
    return isinstance(store, Client) and store.supports_metadata()


def compare(
    records: Spool[Record], target: Target, reader: AnyReader, progress: Progress
) -> Comparison:
    """Compares the source of an import, and its outline."""
    comparison = Comparison(records, target, reader, progress)
    if not target.outline:
        return comparison
    store = reader.client
    count = (
        maybe_count(store, target.prefix, reader.revision) if isinstance(store, Client) else None
    )
    if count == comparison.existing:  # as is usual, the prefix has no other keys
        return comparison
    search = LeftoverSearch(
        target.outline,
        target.prefix,
        target.exclusions,
        may_delete=target.deletes_stale_keys,
        keeps_metadata=comparison.keeps_metadata(),
    )
    leftovers = search.find(records, reader)
    if target.prune:  # it deletes all the others
        leftovers = Leftovers([], {}, leftovers.protected)
    if leftovers == NO_LEFTOVERS:
        return comparison
    return Comparison(records, target, reader, progress, leftovers)


class Comparison:
    """The difference between a source and its target. Creating it reads the store."""

    _keys_per_remark = 1

    def __init__(
        self,
        records: Spool[Record],
        target: Target,
        reader: AnyReader,
        progress: Progress,
        leftovers: Leftovers = NO_LEFTOVERS,
    ) -> None:
        self.changes = Spool(list[Change])  # sorted by key
        self.summary = Summary()
        self.guards: list[RangeGuard] = []
        self.prunable = 0  # with prune: stored keys that are neither leased nor excluded
        self.records = records
        self.store = reader.client
        self._target = target
        self.contradictions = leftovers.contradictions
        self._stale = leftovers.stale
        self._stale_keys = frozenset(leftovers.stale)
        self._guard_bytes = 0
        self._remarks = WarningLines(self._keys_per_remark)
        for key, reason in leftovers.protected.items():
            self._remark(key, _IN_THE_WAY.format(reason))
        self.keeps_metadata = cache(partial(_keeps_metadata, self.store))
        self._lost_types = 0
        done = 0
        for page, stored in _read_ahead(_sections(records, target, self._stale, reader)):
            self._drop_unsupported_metadata(page)
            self._compare(page, stored)
            done += len(page)
            progress("comparing", done, records.item_count)
        if target.prune:
            self.guards.append(RangeGuard(*prefix_range(target.prefix), self.prunable))
        self.revision = reader.revision
        self.cluster_id = reader.cluster_id
        self.unchanged = records.item_count - self.summary.added - self.summary.changed

    @property
    def existing(self) -> int:
        """The number of compared keys that the store has."""
        return self.unchanged + self.summary.changed + self.summary.deleted

    def stored_keys(self) -> Iterator[KeyValue]:
        """Reads the compared keys that exist once more, in order and with their stamps.

        The comparison itself keeps only the changes, because most imports need no more.
        """
        target = self._target
        reader = StoreReader(self.store, self.revision, stamps=True)
        for records, pages in _read_ahead(_sections(self.records, target, self._stale, reader)):
            in_source = {record.key for record in records}
            for stored in chain.from_iterable(pages):
                key = stored.key
                if key in in_source or (
                    self._owns(key) and not stored.lease and key not in target.exclusions
                ):
                    yield stored

    def remarks(self) -> list[str]:
        """Names the keys whose leases or exclusions matter to the outcome."""
        return self._remarks.lines()

    def warnings(self) -> list[str]:
        """Counts the types that the store can't keep."""
        is_lossy = self._lost_types and isinstance(self.store, Client)
        return [_LOSES_TYPES.format(self._lost_types)] if is_lossy else []

    def _owns(self, key: bytes) -> bool:
        """Returns whether a key is deleted if the source lacks it, unless it is protected."""
        if self._target.prune:
            return key not in self._target.spared
        return key in self._stale_keys

    def _drop_unsupported_metadata(self, records: list[Record]) -> None:
        typed = [record for record in records if record.metadata]
        if typed and not self.keeps_metadata():
            for record in typed:
                needed = needed_metadata(record.metadata, record.value)
                self._lost_types += key_type(needed).needs_metadata
                record.metadata = b""

    def _changes_metadata(self, record: Record, stored: KeyValue) -> bool:
        """Returns whether a key must be written because its metadata differs from the source's.

        A setting need not be if it reads the same: an import of 0.10 recorded no more than that,
        and an export drops needless quotes. A copy of stored keys is exact.
        """
        if not self.keeps_metadata():
            return False
        if not self._target.outline.has_value(record.key):
            return True
        value = record.value
        return needed_metadata(record.metadata, value) != needed_metadata(stored.metadata, value)

    def _remark(self, key: bytes, text: str) -> None:
        self._remarks.add(printable(key), text)

    def _on_kept(self, stored: KeyValue) -> None:
        """Is called for each key that was read and stays, although the source lacks it."""

    def _compare(self, records: list[Record], pages: Iterator[list[KeyValue]]) -> None:
        """Compares records with the stored keys of their range. Both are sorted."""
        target = self._target
        exclusions = target.exclusions if target.exclusions.patterns else ()
        remaining = iter(records)
        record = next(remaining, None)
        for page in pages:
            changes = []
            covered = []  # the keys that a guard of this page's range covers
            foreign = set()  # the keys that stay, although they are not in the source
            for stored in page:
                key = stored.key
                while record is not None and record.key < key:
                    changes += _additions([record])
                    record = next(remaining, None)
                protected = stored.lease or key in exclusions  # these are never deleted
                if not protected:
                    covered.append(key)
                if record is not None and record.key == key:
                    differs = (
                        record.value != stored.value
                        or stored.lease
                        or (
                            record.metadata != stored.metadata
                            and self._changes_metadata(record, stored)
                        )
                    )
                    if differs and not target.skip_existing:
                        changes.append(replacement(stored, record.value, 0, record.metadata))
                    if protected:
                        # The guard of a range skips leased and excluded keys.
                        self.guards.append(RangeGuard(key, b"", key_count=1))
                    if stored.lease:
                        self._remark(key, _STAYS_LEASED if target.skip_existing else _LOSES_LEASE)
                    record = next(remaining, None)
                elif not protected and self._owns(key):
                    changes.append(replacement(stored, None))
                else:
                    foreign.add(key)
                    self._on_kept(stored)
            self._add(changes)
            if target.prune:
                self.prunable += len(covered)
            elif covered:
                self._guard_runs(covered, foreign)
        if record is not None:
            self._add(_additions([record, *remaining]))

    def _add(self, changes: list[Change]) -> None:
        self.changes.extend(changes)
        count_changes(self.summary, changes)

    def _guard_runs(self, keys: list[bytes], foreign: set[bytes]) -> None:
        """Adds a guard for each range of neighbouring compared keys.

        Without prune, the store's other keys are unmanaged (`foreign`), and may change freely. If
        it has a, b, c and d, and c is unmanaged, one guard covers a to b, and another covers d.

        Once the request can't hold more guards, one guard also covers the unmanaged keys in
        between. That can cause a needless conflict, but never hides one.
        """
        runs = [keys]
        if foreign and self._guard_bytes < PIPELINE_GUARD_BYTES:
            runs = [list(run) for skip, run in groupby(keys, foreign.__contains__) if not skip]
        for run in runs:
            end = run[-1] + b"\0" if len(run) > 1 else b""
            self.guards.append(RangeGuard(run[0], end, len(run), allow_new=True))
            self._guard_bytes += len(run[0]) + len(end) + _GUARD_OVERHEAD_BYTES
