"""Lists the revisions that changed a prefix, and compares two of them, from the store's history."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import groupby

from kvnode.base.errors import CompactedError
from kvnode.client.client import Client
from kvnode.client.messages import Data
from kvnode.client.results import Event
from kvnode.pipeline.changes import FIRST_KEYS_MAX, Action, Summary
from kvnode.pipeline.collector import Collector
from kvnode.pipeline.comparison import Comparison, Target
from kvnode.pipeline.errors import PipelineError
from kvnode.pipeline.keys import Exclusions, as_folder
from kvnode.pipeline.progress import Progress, no_progress
from kvnode.pipeline.sources import Store, read_store
from kvnode.pipeline.store_reader import StoreReader


@dataclass(kw_only=True)
class Revision(Summary):
    """What one revision did to a prefix."""

    revision: int


@dataclass(frozen=True)
class History:
    """`revisions` are sorted, the newest first. Those before `compacted` are gone, if it is set."""

    revisions: list[Revision]
    compacted: int


def history(
    client: Client, *, prefix: Data = "", exclude: Data | Iterable[Data] = (),
    limit: int | None = None, key: Data = "", start_revision: int = 1,
    progress: Progress = no_progress,
) -> History:
    """Returns the revisions that changed a prefix. It needs read permission on the prefix.

    limit: return only so many of the newest revisions.
    key: list the revisions of this one key, instead of a prefix.
    start_revision: leave out the revisions before this one, which saves reading them.
    exclude, progress: as for `plan`.

    Errors: the client's errors.
    """
    if key and prefix:
        raise PipelineError("give either a prefix or a key, not both")
    prefix = as_folder(prefix)
    exclusions = Exclusions(prefix, exclude)
    compacted = 0
    while True:
        revisions: deque[Revision] = deque(maxlen=limit)
        done = 0
        try:
            for events in client.past_events(
                    key or prefix, prefix=not key, start_revision=compacted or start_revision):
                wanted = (event for event in events if event.kv.key not in exclusions)
                for number, group in groupby(wanted, lambda event: event.kv.mod_revision):
                    revisions.appendleft(_summarize(number, list(group)))
                done += len(events)
                progress("reading", done, None)
        except CompactedError as error:
            compacted = error.revision
        else:
            return History(list(revisions), compacted)


def compare_revisions(
    client: Client, *, prefix: Data = "", old: int, new: int, progress: Progress = no_progress
) -> Summary:
    """Returns how the keys of a prefix differ between two revisions. Leased keys are left out.

    Errors: PipelineError if a revision is compacted or does not exist, and the client's errors.
    """
    prefix = as_folder(prefix)
    target = Target(prefix, Exclusions(prefix, ()), prune=True, skip_existing=False)
    collector = Collector(prefix, progress)
    read_store(Store(client, revision=new), target.exclusions, collector)
    records = collector.finish().records
    return Comparison(records, target, StoreReader(client, old), progress).summary


def _summarize(revision: int, events: list[Event]) -> Revision:
    actions: list[Action] = [
        "deleted" if event.type == "DELETE" else "added" if event.kv.version == 1 else "changed"
        for event in events]
    keys = [event.kv.key for event in events[:FIRST_KEYS_MAX]]
    return Revision(
        revision=revision, added=actions.count("added"), changed=actions.count("changed"),
        deleted=actions.count("deleted"), first_keys=list(zip(actions, keys, strict=False)))
