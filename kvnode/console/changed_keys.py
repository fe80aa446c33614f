"""Lists the keys that have changed, as many as the page asks for.

A summary of kvnode.pipeline has only the first 100 keys. These lists have the same order, so a
longer one starts with the keys that the page already shows.
"""

from collections.abc import Iterable
from heapq import nsmallest

from kvnode.base.text.key_names import name_of
from kvnode.client.client import Client
from kvnode.client.results import Event
from kvnode.console.access import Json
from kvnode.pipeline.changes import Action, Change, Summary


def describe_summary(summary: Summary) -> Json:
    """Returns the numbers of added, changed and deleted keys, and the first `keys`."""
    return {
        "added": summary.added,
        "changed": summary.changed,
        "deleted": summary.deleted,
        "keys": _describe_keys(summary.first_keys),
    }


def describe_changes(summary: Summary, changes: Iterable[Change], limit: int) -> Json:
    """Like `describe_summary`, with `limit` keys."""
    keys = ((change.action, change.key) for change in changes)
    return describe_summary(summary) | {"keys": _deleted_first(keys, limit)}


def keys_of_revision(client: Client, folder: bytes, revision: int, limit: int) -> list[Json]:
    """Returns `limit` of the keys that one revision has changed. Errors: the client's."""
    replay = client.past_events(folder, prefix=True, start_revision=revision)
    events = (event for event in next(replay, []) if event.kv.mod_revision == revision)
    return _deleted_first(((_action_of(event), event.kv.key) for event in events), limit)


def _action_of(event: Event) -> Action:
    if event.type == "DELETE":
        return "deleted"
    return "added" if event.kv.version == 1 else "changed"


def _deleted_first(keys: Iterable[tuple[Action, bytes]], limit: int) -> list[Json]:
    return _describe_keys(nsmallest(limit, keys, key=lambda item: item[0] != "deleted"))


def _describe_keys(keys: list[tuple[Action, bytes]]) -> list[Json]:
    return [{"action": action, "path": name_of(key)} for action, key in keys]
