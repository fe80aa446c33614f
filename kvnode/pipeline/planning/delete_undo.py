"""Finds the arguments of the `kvnode revert` that undoes a plain delete.

The deleted keys and their values decide its prefix, whether it can be atomic, and on etcd its
digest (see undo_digest).

The delete could return the old values itself, with `prev_kv`. But that needs read permission and a
larger response, so a hint could make the delete fail. Instead they are read afterwards, at the
revision before the delete.
"""

from typing import NamedTuple

from kvnode.base import limits
from kvnode.client.browsing.readable_keys import require_read_permission
from kvnode.client.client import Client
from kvnode.client.messages import prefix_end, prefix_range
from kvnode.client.results import DeleteResult
from kvnode.pipeline.changes import Change
from kvnode.pipeline.keys import common_folder
from kvnode.pipeline.planning.undo_digest import UndoDigest
from kvnode.pipeline.store_reader import StoreReader


class DeleteUndo(NamedTuple):
    prefix: bytes
    digest: str
    """It is empty if the delete was too large to read back."""
    atomic: bool


def undo_of_delete(client: Client, key: bytes, range_end: bytes, done: DeleteResult) -> DeleteUndo:
    """`done` is the response to a delete of that range, which has deleted at least one key.

    Errors: CompactedReadError, and the client's, also if this user could not run the revert.
    """
    changes = None
    if done.deleted <= limits.PUBLISH_CHANGES_MAX:
        changes = _maybe_read_back(StoreReader(client, done.revision - 1), key, range_end)
    if not changes:
        last = key if range_end == prefix_end(key) else range_end
        return DeleteUndo(common_folder(key, last), digest="", atomic=False)

    folder = common_folder(changes[0].key, changes[-1].key)
    require_read_permission(client, *prefix_range(folder))  # the revert will read the whole folder
    store = client.store_identity()
    digest = UndoDigest(with_values=store.is_etcd)
    digest.add(done.revision, changes)
    if not store.is_etcd:
        digest.read_time(client, changes[0].key, done.revision)
    return DeleteUndo(folder, digest.text(store), atomic=not store.is_etcd or _fits_a_txn(changes))


def _maybe_read_back(reader: StoreReader[Client], key: bytes, end: bytes) -> list[Change] | None:
    """Returns the deletion of each key in the range, or None if no atomic write could hold them."""
    changes = []
    size = 0
    for page in reader.pages(key, end):
        deletions = [Change(stored.key, None, stored.value) for stored in page]
        size += _size(deletions)
        if size > limits.PUBLISH_BYTES_MAX:
            return None
        changes += deletions
    return changes


def _fits_a_txn(changes: list[Change]) -> bool:
    """etcd needs a Txn, which has each key twice. This assumes its default limits."""
    is_short = len(changes) <= limits.TXN_OPS_DEFAULT
    return is_short and 2 * _size(changes) <= limits.REQUEST_BYTES_DEFAULT


def _size(deletions: list[Change]) -> int:
    return sum(len(change.key) + len(change.previous or b"") for change in deletions)
