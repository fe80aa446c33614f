"""Finds keys that a plan would add, but that someone has deleted.

A saved plan is reviewed first, and published later. If a key was created and deleted in between, it
is absent, just as the plan expects. Only the history shows that it has existed since, for example
because the plan was published and reverted.
"""

from collections.abc import Iterable, Iterator
from itertools import islice

from kvnode.base.codes import Code
from kvnode.base.errors import CompactedError, RequestError
from kvnode.client.client import Client
from kvnode.client.results import KeyValue
from kvnode.pipeline.changes import Change

_KEYS_PER_REPLAY = 100_000  # they are held in memory


def deletions_after(client: Client, revision: int, changes: Iterable[Change]) -> Iterator[KeyValue]:
    """Yields the first deletion after `revision` of each key that the sorted `changes` add.

    It misses those that are compacted. Only these keys must be readable. Errors: the client's.
    """
    added = (change.key for change in changes if change.action == "added")
    while keys := [*islice(added, _KEYS_PER_REPLAY)]:
        yield from _deletions(client, keys, revision + 1)


def _deletions(client: Client, keys: list[bytes], start: int) -> Iterator[KeyValue]:
    """Replays the range around the sorted `keys`, or its halves if the user may not read it."""
    wanted = set(keys)
    end = keys[-1] + b"\0" if len(keys) > 1 else b""
    while True:
        try:
            for events in client.past_events(keys[0], end, start_revision=start, stamps=True):
                for event in events:
                    if event.type == "DELETE" and event.kv.key in wanted:
                        wanted.remove(event.kv.key)
                        yield event.kv
            return
        except CompactedError as error:
            start = error.revision
        except RequestError as error:
            if error.code != Code.PERMISSION_DENIED or len(keys) == 1:
                raise
            middle = len(keys) // 2
            yield from _deletions(client, keys[:middle], start)
            yield from _deletions(client, keys[middle:], start)
            return
