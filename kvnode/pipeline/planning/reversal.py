"""Finds the changes that undo some revisions, as `git revert` does.

For each key that those revisions changed, the history gives its state before and after them. The
key is restored only if it still has the second state. As in git, states are compared and not
revisions. So reverts can be stacked, and a repeated revert does nothing.

For example, revision 5 changes a key from A to B, and revision 6 from B to C. Reverting only 5 is a
conflict, because it would discard C. Reverting 6 writes B at revision 7. Now 5 can be reverted too,
because the key is B again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, groupby
from typing import Any

import msgspec

from kvnode.base.errors import CompactedError
from kvnode.base.progress import Progress
from kvnode.client.client import Client
from kvnode.client.messages import key_range
from kvnode.client.results import Event, KeyValue
from kvnode.pipeline.changes import Change, changes_between
from kvnode.pipeline.errors import CompactedReadError, OptionError, PipelineError, check_revision
from kvnode.pipeline.keys import printable
from kvnode.pipeline.planning.comparison import Comparison, Target, existence_guards, replacement
from kvnode.pipeline.planning.conflicts import NAMED_KEYS_MAX, Conflicts
from kvnode.pipeline.planning.undo_digest import UndoDigest
from kvnode.pipeline.recorded_past import Excerpt, RecordedPast
from kvnode.pipeline.sorter import Sorter
from kvnode.pipeline.source.contents import Record, SourceContents
from kvnode.pipeline.spool import Spool
from kvnode.pipeline.store_reader import AnyReader, StoreReader
from kvnode.pipeline.warning_lines import WarningLines

Revisions = int | Iterable[int | range]
"""One revision, or several revisions and ranges of revisions."""

_State = tuple[bytes, int, bytes] | None
"""A key's value, lease and metadata, or None if the key does not exist."""
_Span = tuple[bytes, bytes]
"""A key and a range end."""
_LEASE_ENDED = "had a lease that has ended since, so its old value is not restored"


class _Step(msgspec.Struct, array_like=True, gc=False):
    """What the revisions did to a key. A record holds it as its value."""

    before: _State
    after: _State
    disturbed: bool = False
    """Whether another revision changed the key between two of them."""


_decode_step = msgspec.msgpack.Decoder(_Step).decode


def _join_steps(earlier: Record, later: Record) -> Record:
    """Joins the steps of one key: A to B and B to C become A to C."""
    first, last = _decode_step(earlier.value), _decode_step(later.value)
    disturbed = first.disturbed or last.disturbed or first.after != last.before
    later.value = msgspec.msgpack.encode(_Step(first.before, last.after, disturbed))
    return later


def read_steps(
    past: Client | RecordedPast,
    ranges: list[range],
    target: Target,
    only_key: bytes,
    progress: Progress,
) -> tuple[SourceContents, UndoDigest]:
    """Returns a record for each key of the target that the revisions changed, and their digest.

    only_key: unless it is empty, this key takes the place of the target's prefix.

    The digest includes excluded keys, so that --exclude can be added to a printed undo.
    """
    ends = [end for span in ranges for end in (span[0], span[-1])]
    first, last = min(ends), max(ends)
    if first < 1:
        raise OptionError(f"there is no revision {first}: revisions start at 1")
    before_first = max(1, first - 1)
    name = only_key or target.prefix
    keys_read = key_range(name, b"", prefix=not only_key)
    client: Client | Excerpt
    if isinstance(past, RecordedPast):
        client = past.excerpt(name, before_first, last)
    else:
        client = past
    _check_readable(client, keys_read, before_first, last)
    wanted = set(chain(*ranges))
    with_changes = set()
    digest = UndoDigest(with_values=True)
    sorter = Sorter(Record, progress, _join_steps)
    for revision, group in groupby(_events(client, keys_read, first, last), _revision_of):
        if revision not in wanted:
            continue
        with_changes.add(revision)
        events = {event.kv.key: event for event in group}
        keys = sorted(events)
        before = StoreReader(client, revision - 1).find(keys)
        after = {key: event.kv for key, event in events.items() if event.type == "PUT"}
        digest.add(revision, changes_between(keys, before, after))
        if stamp := events[keys[0]].kv.stamp:
            digest.set_time(revision, stamp.time_ms)
        for key in keys:
            if not target.exclusions.holds_back(key):
                step = _Step(_state(before.get(key)), _state(after.get(key)))
                value = msgspec.msgpack.encode(step)
                sorter.add([Record(key, value, file=0, line=0, column=0)])
        progress("reading", sorter.added, None)
    progress("reading", sorter.added, sorter.added)
    records = sorter.finish()
    where = f" {'named' if only_key else 'under'} {printable(name)}" if name else ""
    if not with_changes:
        raise PipelineError(
            f"there is nothing to revert: no key{where} was changed then; "
            "`kvnode history` lists the revisions"
        )
    if not records.item_count:
        raise PipelineError("there is nothing to revert: every key that was changed is excluded")
    warnings = WarningLines()
    for span in filter(with_changes.isdisjoint, ranges):
        warnings.add(f"revision {span[0]}", f"it changed no key{where}, so it is not reverted")
    return SourceContents(records, notes=warnings.lines()), digest


def as_ranges(revisions: Revisions) -> list[range]:
    """Returns one or more ranges, each with at least one revision."""
    ranges = []
    is_many = isinstance(revisions, Iterable) and not isinstance(revisions, range | str | bytes)
    given: Any = revisions if is_many else [revisions]
    for span in given:
        if not isinstance(span, range):
            check_revision("a revision", span)
            span = range(span, span + 1)
        if span:
            ranges.append(span)
    if not ranges:
        raise OptionError("a revert needs a revision; `kvnode history` lists them")
    return ranges


def _check_readable(client: Client | Excerpt, span: _Span, oldest: int, newest: int) -> None:
    """Raises PipelineError if one of the two revisions is compacted, or does not exist yet."""
    try:
        for revision in (newest, oldest):
            StoreReader(client, revision, keys_only=True).find([span[0]])
    except CompactedReadError:
        try:  # Unlike a read, a replay tells how far the compaction went.
            next(client.past_events(*span, start_revision=oldest), None)
        except CompactedError as error:
            raise CompactedReadError(
                "the values before that change have been compacted, so only revision "
                f"{error.revision + 1} and later ones can be reverted; for an older one, name a "
                "backup archive with --archive"
            ) from error
        raise


def _events(client: Client | Excerpt, span: _Span, first: int, last: int) -> Iterator[Event]:
    try:
        for events in client.past_events(*span, start_revision=first, stamps=True, metadata=True):
            for event in events:
                if _revision_of(event) > last:
                    return
                yield event
    except CompactedError as error:
        raise PipelineError(f"revision {first} has just been compacted") from error


def _revision_of(event: Event) -> int:
    return event.kv.mod_revision


def _state(stored: KeyValue | None) -> _State:
    return None if stored is None else (stored.value, stored.lease, stored.metadata)


def _lease_change(wanted: _State, lease: int) -> str:
    if lease:
        return "gets its old lease back, so it is deleted when that ends"
    if wanted:
        return "loses its lease, so it becomes permanent"
    return "has a lease, so a running program may need it, but it is deleted"


class Reversal(Comparison):
    """Compares the records of `read_steps` with the store. Errors: ConflictError."""

    _keys_per_remark = NAMED_KEYS_MAX

    def __init__(
        self, records: Spool[Record], target: Target, reader: AnyReader, progress: Progress
    ) -> None:
        self._conflicts = Conflicts()
        super().__init__(records, target, reader, progress)
        self.unchanged = records.item_count - self.summary.total
        if self._conflicts.count:
            raise self._conflicts.error(
                "these keys have changed since; name the later revisions too, or leave the keys "
                "out with --exclude"
            )

    def _compare(self, records: list[Record], pages: Iterator[list[KeyValue]]) -> None:
        keys = {record.key for record in records}
        stored_by_key = {
            stored.key: stored for page in pages for stored in page if stored.key in keys
        }
        changes = []
        for record in records:
            key = record.key
            step = _decode_step(record.value)
            stored = stored_by_key.get(key)
            wanted = step.before
            if wanted is not None:
                _, old_lease, _ = wanted
                if old_lease and self._target.has_ended(old_lease):
                    self._remark(key, _LEASE_ENDED)
                    wanted = None
            if _state(stored) == wanted:
                continue
            if _state(stored) == step.after and not step.disturbed:
                value, lease, metadata = wanted or (None, 0, b"")
                if lease != (stored.lease if stored else 0):
                    self._remark(key, _lease_change(wanted, lease))
                changes.append(
                    replacement(stored, value, lease, metadata)
                    if stored
                    else Change(key, value, lease=lease, metadata=metadata)
                )
            elif step.disturbed:
                self._conflicts.add(key, stored, "changed between the revisions")
            else:
                self._conflicts.add(key, stored)
        self._add(changes)
        self.guards += existence_guards(changes)
