"""Finds out whether a write was executed, after its response was lost.

The current values can't tell, because someone may have edited the keys since. The history can: the
write is the revision that took all its keys from their compared state to their new one.

For example, a write of a=2 is executed at revision 11, and someone puts a=3 at 12. The current
value suggests that the write has failed, but revision 11 shows it. A write is atomic, so only the
revisions that changed its first key need a look.
"""

from kvnode.base.errors import CompactedError
from kvnode.client.client import Client
from kvnode.client.results import KeyValue
from kvnode.pipeline.changes import Change
from kvnode.pipeline.errors import PipelineError
from kvnode.pipeline.store_reader import StoreReader

_StoredKeys = dict[bytes, KeyValue]


def find_write(client: Client, changes: list[Change], compared_at: int) -> int:
    """Returns the revision that made these sorted changes, or 0 if there is none so far.

    Errors: PipelineError if a compaction has removed the evidence, and the client's errors.
    """

    def read(revision: int) -> _StoredKeys:
        return StoreReader(client, revision).find([change.key for change in changes])

    def is_the_write(revision: int) -> bool:
        if not _has_changes(read(revision), changes, revision):
            return False
        return _untouched(read(revision - 1), changes) == changes

    try:
        for events in client.past_events(changes[0].key, start_revision=compared_at + 1):
            for event in events:
                if is_the_write(event.kv.mod_revision):
                    return event.kv.mod_revision
        return 0
    except CompactedError, PipelineError:
        stored = read(revision=0)  # the current state
    # Without the history, only the keys that nobody has changed since can tell. A key that still
    # has its compared revision proves that the write was not executed. A key that is still absent
    # proves nothing, because it may have been created and deleted.
    if any(change.mod_revision for change in _untouched(stored, changes)):
        return 0
    revision = max((kv.mod_revision for kv in stored.values()), default=0)
    if revision and _has_changes(stored, changes, revision):
        return revision
    raise PipelineError(f"the history after revision {compared_at} has been compacted")


def _has_changes(stored: _StoredKeys, changes: list[Change], revision: int) -> bool:
    """Returns whether `revision` put all the new values, and the keys to delete are gone."""
    actual = {key: (kv.value, kv.mod_revision) for key, kv in stored.items()}
    expected = {
        change.key: (change.value, revision) for change in changes if change.value is not None
    }
    return actual == expected


def _untouched(stored: _StoredKeys, changes: list[Change]) -> list[Change]:
    """Returns the changes whose keys are as they were compared."""
    revisions = {key: kv.mod_revision for key, kv in stored.items()}
    return [change for change in changes if change.mod_revision == revisions.get(change.key, 0)]
