"""Reads a store's history: who changed a prefix and when, and how two revisions differ.

The history comes from a replay of past events, from a cluster or from a backup archive
(`RecordedPast`). A cluster has it only back to its last compaction.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from itertools import groupby

from kvnode.base.codes import Code
from kvnode.base.errors import CompactedError, RequestError
from kvnode.base.progress import Progress, no_progress
from kvnode.base.text.short_repr import fields_repr
from kvnode.base.text.times import When, just_before
from kvnode.client.client import Client
from kvnode.client.messages import Data, as_bytes, as_folder, key_range
from kvnode.client.results import Event, KeyValue, Stamp
from kvnode.pipeline.changes import (
    FIRST_KEYS_MAX,
    Action,
    Change,
    Summary,
    changes_between,
    shorten_keys,
)
from kvnode.pipeline.errors import CompactedReadError, OptionError, PipelineError, check_when
from kvnode.pipeline.keys import Exclusions, common_length
from kvnode.pipeline.planning.comparison import Comparison, Target
from kvnode.pipeline.prefix_counts import require_matches, warn_if_no_keys
from kvnode.pipeline.recorded_past import Excerpt, Gap, RecordedPast, RevisionOrTime
from kvnode.pipeline.source.kinds import Store, read_keys
from kvnode.pipeline.stamp_text import UNKNOWN, author_text
from kvnode.pipeline.store_reader import StoreReader, find_revision

_WINDOW_GROWTH = 8
_UNIX_TIME_MIN = 1_000_000_000  # September 2001

_Span = tuple[bytes, bytes]
"""A key and a range end."""


@dataclass(kw_only=True)
class Revision(Summary):
    """What one revision did to a prefix."""

    revision: int
    """The revision's number."""
    stamp: Stamp | None = field(default=None, repr=False)
    """Its time, author and message. They are unknown on etcd, and for migrated data."""


@dataclass(frozen=True)
class History:
    """`revisions` are sorted newest first. If `compacted` is set, earlier ones are compacted."""

    revisions: list[Revision]
    compacted: int
    unknown: int = 0
    """How many revisions a filter has left out because their time or author is unknown."""
    gaps: list[Gap] = field(default_factory=list)
    """The parts of the period that a backup archive lacks, including any beyond its ends."""

    def __bool__(self) -> bool:
        """Whether a revision was found."""
        return bool(self.revisions)

    def __repr__(self) -> str:
        return fields_repr(self, vars(self))


@dataclass
class _Selection:
    """Collects the revisions that pass the filters of `history`, the newest first."""

    exclusions: Exclusions
    limit: int | None
    author: str | None
    needs_time: bool
    revisions: list[Revision] = field(default_factory=list)
    unknown: int = 0

    @property
    def is_full(self) -> bool:
        return len(self.revisions) == self.limit

    def add_older(self, replay: Iterable[list[Event]]) -> None:
        """Adds a replay that ends before the previous one began. If it fails, nothing is added."""
        room = None if self.limit is None else self.limit - len(self.revisions)
        newest: deque[Revision] = deque(maxlen=room)
        unknown = 0
        for revision in _revisions(replay, self.exclusions):
            stamp = revision.stamp
            shown = author_text(stamp)
            if stamp is None and self.needs_time:
                unknown += 1
            elif self.author is None or self.author in (shown, stamp and stamp.author):
                newest.appendleft(revision)
            elif shown == UNKNOWN:
                unknown += 1
        self.revisions += newest
        self.unknown += unknown


def history(
    client: Client | RecordedPast,
    *,
    prefix: Data = "",
    exclude: Data | Iterable[Data] = (),
    limit: int | None = None,
    key: Data = "",
    since: When = 0,
    until: When = 0,
    author: str | None = None,
    warn: bool = True,
    progress: Progress = no_progress,
) -> History:
    """Returns the revisions that changed a prefix. It needs read permission on the prefix.

    limit: return only this many of the newest revisions. It stops reading when it has them.
        0 and None set no limit.
    key: list the revisions of this one key, instead of a prefix.
    since, until: the first and the last revision or time to list. 0 sets no bound. If `compacted`
        is set in the result, the period begins before the oldest retained revision.
    author: list only the revisions of this user, certificate or address, or of "lease expiry".
    warn: emit a UserWarning if nothing is found, and the cluster has no key under the prefix.
    exclude, progress: as for `plan`.

    Errors: PipelineError if the period ends before it begins or is entirely compacted, or if
    `since` is after the next revision (for example, a Unix time passed as a number). The client's
    errors.
    """
    span, exclusions = _select(prefix, key, exclude)
    since, until = _check_period(since, until)
    selection = _Selection(
        exclusions, limit or None, author, needs_time=isinstance(since, datetime)
    )
    if isinstance(client, RecordedPast):
        # A cluster's revision may be beyond the backup archive, so only a Unix time is refused.
        may_be_unix_time = isinstance(since, int) and since >= _UNIX_TIME_MIN
        if may_be_unix_time and any(gap.end is None for gap in client.gaps(since, since)):
            raise _future_revision(since)
        for events in client.replay(*span, since, until):
            selection.add_older([events])
            if selection.is_full:
                break
        require_matches(exclusions, client)
        gaps = client.gaps(since, until)
        return History(selection.revisions, compacted=0, unknown=selection.unknown, gaps=gaps)
    first, last = _find_period(client, since, until)
    compacted = _read_backward(client, span, first, last, selection, progress)
    require_matches(exclusions, client)
    if warn and not selection.revisions:
        warn_if_no_keys(client, as_folder(prefix))
    return History(selection.revisions, compacted, selection.unknown)


def history_values(client: Client | RecordedPast, found: History) -> Iterator[list[Change]]:
    """Yields a list for each revision of a history: its `first_keys` with old and new values.

    At the oldest revision after a compaction, the old values are gone, and `previous` is None.
    Errors: PipelineError after a further compaction, CallerError if the revisions span a gap in a
    backup archive, and the client's errors.
    """
    if not found.revisions:
        return
    store: Client | Excerpt
    if isinstance(client, RecordedPast):
        numbers = [revision.revision for revision in found.revisions]
        if any(gap.is_hole for gap in found.gaps):  # two timelines may share their numbers
            raise PipelineError(
                "values can't be read across a gap in the backup archive; choose a period "
                "with --timeline, --since or --until"
            )
        keys = [key for revision in found.revisions for _, key in revision.first_keys]
        first, last = min(keys), max(keys)
        common_prefix = first[: common_length(first, last)]
        store = client.excerpt(common_prefix, min(numbers) - 1, max(numbers))
    else:
        store = client
    for revision in found.revisions:
        keys = [key for _, key in revision.first_keys]
        try:
            before = StoreReader(store, revision.revision - 1).find(sorted(keys))
        except CompactedReadError:
            before = {}
        after = StoreReader(store, revision.revision).find(sorted(keys))
        yield changes_between(keys, before, after)


def blame(
    client: Client,
    *,
    prefix: Data = "",
    exclude: Data | Iterable[Data] = (),
    key: Data = "",
    revision: When = 0,
    warn: bool = True,
    progress: Progress = no_progress,
) -> Iterator[KeyValue]:
    """Yields the keys of a prefix in order, each with the `stamp` of its last change but no value.

    revision: the revision or the time to read, or 0 for the current one.
    key, exclude, warn, progress: as for `history`.

    Errors: PipelineError if the revision is compacted or does not exist, and the client's errors.
    """
    span, exclusions = _select(prefix, key, exclude)
    require_matches(exclusions, client, revision)
    done = 0
    for page in StoreReader(client, revision, keys_only=True, stamps=True).pages(*span):
        yield from (stored for stored in page if not exclusions.holds_back(stored.key))
        done += len(page)
        progress("reading", done, None)
    if warn and not done:
        warn_if_no_keys(client, as_folder(prefix))


def compare_revisions(
    client: Client,
    *,
    prefix: Data = "",
    old: When,
    new: When,
    warn: bool = True,
    progress: Progress = no_progress,
) -> Summary:
    """Returns how the keys of a prefix differ between two revisions or times, except leased keys.

    warn, progress: as for `history`.

    Errors: PipelineError if a revision is compacted or does not exist, and the client's errors.
    """
    prefix = as_folder(prefix)
    comparison = diff_revisions(client, prefix, old, new, progress)
    if warn and not (comparison.summary or comparison.records.item_count):
        warn_if_no_keys(client, prefix)
    return comparison.summary


def diff_revisions(
    client: Client, folder: bytes, old: When, new: When, progress: Progress
) -> Comparison:
    """Like `compare_revisions`, but the result also has each change."""
    exclusions = Exclusions(folder, ())
    newer = read_keys(Store(client, revision=new), exclusions, folder, progress)
    target = Target(folder, exclusions, prune=True, skip_existing=False, spared=newer.leased_keys)
    return Comparison(newer.records, target, StoreReader(client, old), progress)


def _select(prefix: Data, key: Data, exclude: Data | Iterable[Data]) -> tuple[_Span, Exclusions]:
    if key and prefix:
        raise OptionError("give either a prefix or a key, not both")
    prefix = as_folder(prefix)
    span = key_range(as_bytes(key) or prefix, b"", prefix=not key)
    return span, Exclusions(prefix, exclude)


def _check_period(since: When, until: When) -> tuple[RevisionOrTime, RevisionOrTime]:
    since, until = check_when("since", since), check_when("until", until)
    if any(isinstance(end, int) and end < 0 for end in (since, until)):
        raise OptionError("--since and --until can't be negative: revisions start at 1")
    if until and type(since) is type(until) and since > until:  # type: ignore[operator]
        raise OptionError("the period ends before it begins; swap --since and --until")
    return since, until


def _future_revision(since: RevisionOrTime) -> PipelineError:
    return PipelineError(
        f"--since {since} is a future revision. A number is never read as a Unix time; write "
        "a time as 2027-01-05T12:00Z or 2h (ago), or in Python as a datetime"
    )


def _find_period(client: Client, since: RevisionOrTime, until: RevisionOrTime) -> tuple[int, int]:
    """Returns the first revision of a period, and the last one or 0."""
    last = find_revision(client, "until", until)
    if isinstance(since, int):
        return since or 1, last
    try:
        return find_revision(client, "since", just_before(since)) + 1, last
    except RequestError as error:
        if error.code != Code.TIME_TOO_OLD:
            raise
        return 1, last  # the replay reports a compaction, if there was one


def _read_backward(
    client: Client, span: _Span, first: int, last: int, selection: _Selection, progress: Progress
) -> int:
    """Fills `selection` with the newest revisions from `first` to `last`.

    A store replays only forwards, and a replay of everything would be wasted on the last ten
    changes. So this replays ranges of revisions, each older and larger than the one before. With a
    limit of 10 at revision 1000, they are 991 to 1000, 911 to 990, 271 to 910, and so on, until the
    selection is full. Without a limit, there is one range.

    Returns the compact revision if it is after `first`, or 0.
    """
    key, _ = span
    end = client.range(key, count_only=True).revision
    if first > end + 1:  # a caller that polls asks for the next revision
        raise _future_revision(first)
    end = min(end, last or end)
    size = selection.limit or end
    compacted = 0
    while first <= end and not selection.is_full:
        start = max(first, end - size + 1)
        if start > first and _is_compacted(client, key, first):
            start = first  # that replay fails at once, and tells the compact revision
        try:
            selection.add_older(_replay(client, span, start, end, progress))
        except CompactedError as error:
            first = compacted = error.revision
            if 0 < last < compacted:
                raise PipelineError(
                    f"the history before revision {compacted} has been compacted, "
                    "so nothing is left of this period"
                ) from error
        else:
            end = start - 1
            size *= _WINDOW_GROWTH
    return compacted


def _is_compacted(client: Client, key: bytes, revision: int) -> bool:
    try:
        StoreReader(client, revision, keys_only=True).find([key])
    except CompactedReadError:
        return True
    return False


def _replay(
    client: Client, span: _Span, first: int, last: int, progress: Progress
) -> Iterator[list[Event]]:
    """Yields the changes of the keys, in lists of whole revisions. Errors: CompactedError."""
    done = 0
    for events in client.past_events(*span, start_revision=first, stamps=True):
        yield [event for event in events if event.kv.mod_revision <= last]
        done += len(events)
        progress("reading", done, None)
        if events[-1].kv.mod_revision >= last:
            return


def _revisions(replay: Iterable[list[Event]], exclusions: Exclusions) -> Iterator[Revision]:
    for events in replay:
        wanted = (event for event in events if not exclusions.holds_back(event.kv.key))
        for number, group in groupby(wanted, lambda event: event.kv.mod_revision):
            yield _summarize(number, list(group))


def _action_of(event: Event) -> Action:
    if event.type == "DELETE":
        return "deleted"
    return "added" if event.kv.version == 1 else "changed"


def _summarize(revision: int, events: list[Event]) -> Revision:
    actions = [_action_of(event) for event in events]
    keys = [event.kv.key for event in events]
    return Revision(
        revision=revision,
        stamp=events[0].kv.stamp,
        added=actions.count("added"),
        changed=actions.count("changed"),
        deleted=actions.count("deleted"),
        first_keys=shorten_keys([*zip(actions, keys, strict=True)], FIRST_KEYS_MAX),
    )
