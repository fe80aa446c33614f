"""Ties an undo command to the cluster and the change that it was printed for.

Revision 42 is another change in production than in staging. So the command carries a *digest*, a
short hash that the writer and a later revert compute alike. It is printed in CI logs, so it must
not help anyone to guess a value.

    on kvnode    the store ID, the revisions, and the time of the first one. A clone has the same
                 store ID, but writes at another time.
    on etcd      the cluster ID, the revisions, and their keys with the old and new values. Clusters
                 with the same flags share an ID, and there are no times, so only values differ.

A revert accepts either kind, because a store may have been migrated or upgraded in between.
"""

from contextlib import suppress
from hashlib import sha256

import msgspec

from kvnode.base.errors import KvnodeError
from kvnode.client.client import Client
from kvnode.client.results import StoreIdentity
from kvnode.pipeline.changes import Change

_CHARACTERS = 6
_UNKNOWN_TIME = 0


class UndoDigest:
    """Collects what some revisions did. `with_values` is needed on etcd, and for `matches`."""

    def __init__(self, with_values: bool) -> None:
        self._with_values = with_values
        self._hashes: dict[int, bytes] = {}  # by revision
        self._times_ms: dict[int, int] = {}

    def add(self, revision: int, changes: list[Change]) -> None:
        """Adds all changes of a revision, sorted by key. Revisions may come in any order."""
        hashed = changes if self._with_values else []
        data = msgspec.msgpack.encode([(one.key, one.previous, one.value) for one in hashed])
        self._hashes[revision] = sha256(data).digest()

    def set_time(self, revision: int, time_ms: int) -> None:
        """Notes a revision's Unix time. Only that of the first revision is needed."""
        self._times_ms[revision] = time_ms

    def read_time(self, client: Client, key: bytes, revision: int) -> None:
        """Asks kvnode when `revision` changed `key`, unless an earlier revision's time is known.

        The write has succeeded, so a failure is ignored. The digest then lacks the time.
        """
        if revision > min(self._times_ms, default=revision):
            return
        with suppress(KvnodeError):
            events = next(client.past_events(key, start_revision=revision, stamps=True), None)
            if events and (stamp := events[0].kv.stamp):
                self.set_time(revision, stamp.time_ms)

    def text(self, store: StoreIdentity) -> str:
        """Returns six hexadecimal digits."""
        if store.is_etcd:
            return self._by_values(store.cluster_id)
        return self._by_time(store.store_id or store.cluster_id, self._first_time_ms())

    def matches(self, text: str, store: StoreIdentity) -> bool:
        """Returns whether `text` was made on this store, also before its upgrade gave it an ID."""
        ids = {store.store_id or store.cluster_id}
        if store.from_upgrade:
            ids.add(store.cluster_id)
        times_ms = self._first_time_ms(), _UNKNOWN_TIME
        by_time = [self._by_time(id, time_ms) for id in ids for time_ms in times_ms]
        return text in by_time or text in map(self._by_values, ids)

    def _first_time_ms(self) -> int:
        return self._times_ms.get(min(self._hashes, default=0), _UNKNOWN_TIME)

    def _by_time(self, id: int, time_ms: int) -> str:
        return _short_hash(id, sorted(self._hashes), time_ms)

    def _by_values(self, id: int) -> str:
        return _short_hash(id, sorted(self._hashes.items()))


def _short_hash(*parts: object) -> str:
    return sha256(msgspec.msgpack.encode(parts)).hexdigest()[:_CHARACTERS]
