"""Lists the revisions that changed a prefix, from the history that the store keeps."""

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
from kvnode.pipeline.keys import Exclusions, as_folder
from kvnode.pipeline.progress import Progress, no_progress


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
    limit: int | None = None, progress: Progress = no_progress,
) -> History:
    """Returns the revisions that changed a prefix. It needs read permission on the prefix.

    limit: return only so many of the newest revisions.
    exclude, progress: as for `plan`.

    Errors: the client's errors.
    """
    prefix = as_folder(prefix)
    exclusions = Exclusions(prefix, exclude)
    compacted = 0
    while True:
        revisions: deque[Revision] = deque(maxlen=limit)
        done = 0
        try:
            for events in client.past_events(prefix, prefix=True, start_revision=compacted or 1):
                wanted = (event for event in events if event.kv.key not in exclusions)
                for number, group in groupby(wanted, lambda event: event.kv.mod_revision):
                    revisions.appendleft(_summarize(number, list(group)))
                done += len(events)
                progress("reading", done, None)
        except CompactedError as error:
            compacted = error.revision
        else:
            return History(list(revisions), compacted)


def _summarize(revision: int, events: list[Event]) -> Revision:
    actions: list[Action] = [
        "deleted" if event.type == "DELETE" else "added" if event.kv.version == 1 else "changed"
        for event in events]
    keys = [event.kv.key for event in events[:FIRST_KEYS_MAX]]
    return Revision(
        revision=revision, added=actions.count("added"), changed=actions.count("changed"),
        deleted=actions.count("deleted"), first_keys=list(zip(actions, keys, strict=False)))
