"""Writes and deletes keys. Each public method answers one request of the page.

The page is the web console. A user may explain a change with a *message*, as in Git. *Publish* is
kvnode's request for an atomic set of changes, which fails if their keys were written meanwhile.

Invariants:
  1. A write names the revision that the user saw, and changes nothing if that is out of date.
  2. Only kvnode's Publish can carry a message. On etcd the write is made without it, and the
     response says `message_lost`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

from kvnode.base.codes import Code
from kvnode.base.errors import AppliedError, CallerError, RequestError
from kvnode.base.limits import PUBLISH_CHANGES_MAX
from kvnode.base.text.key_names import Key, name_of
from kvnode.client.client import Client
from kvnode.client.conditions import delete, mod_revision, put
from kvnode.client.messages import Condition, Operation, RangeGuard
from kvnode.console import text_checks
from kvnode.console.access import Json
from kvnode.console.keys import with_value

_TOO_LARGE = "this change is too large to carry a message; make it without one"


class EditRoutes:
    """`done` in a response tells whether the change was made."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def check(self, path: Key, value: bytes, format: Literal["json", "yaml"] | None) -> Json:
        """Returns how a typed key is spelled, and the faults of a value that has a format."""
        return {
            "path": name_of(path),
            "problems": text_checks.problems(value, format) if format else [],
        }

    def save(
        self,
        path: Key,
        value: bytes | None,
        seen: int,
        message: str = "",
        metadata: bytes | None = None,
    ) -> Json:
        """Writes a key, or deletes it if `value` is None. The key keeps its lease.

        seen: the key's mod revision, or 0 for a new key. If the key has another one, `done` is
            False, and `key` is what the store has now.
        metadata: that of an earlier version, to restore it. By default the key keeps its own, as
            with any put.
        """

        def publish() -> bool:
            response = self._client.range(path)
            modified = response.kvs[0].mod_revision if response.kvs else 0
            if modified != seen:
                return False
            puts = {} if value is None else {path: value}
            deletes = [path] if value is None else []
            self._client.publish(
                puts,
                deletes,
                compared_at=response.revision,
                message=message,
                metadata=None if metadata is None else dict.fromkeys(puts, metadata),
                guards=[RangeGuard(path, b"", response.count)],
                leases={
                    stored.key: stored.lease for stored in response.kvs if stored.lease and puts
                },
            )
            return True

        change = delete(path) if value is None else put(path, value, ignore_lease=seen != 0)
        needs_publish = message or metadata is not None
        result = self._write(
            [mod_revision(path) == seen], change, publish if needs_publish else None
        )
        if result["done"]:
            return result
        return {"done": False, "key": with_value(self._client.range(path, stamps=True))}

    def delete_folder(self, path: Key, counted_at: int, message: str = "") -> Json:
        """Deletes a folder, unless it is empty or was written after the revision `counted_at`."""

        def publish() -> bool:
            response = self._client.range(
                path, prefix=True, keys_only=True, limit=PUBLISH_CHANGES_MAX
            )
            if response.more:
                raise CallerError(_TOO_LARGE)
            if not 0 < max((kv.mod_revision for kv in response.kvs), default=0) <= counted_at:
                return False
            self._client.publish(
                {},
                [stored.key for stored in response.kvs],
                compared_at=response.revision,
                message=message,
            )
            return True

        if not path.endswith(b"/"):
            raise CallerError("only a folder can be deleted, and its name ends with a slash")
        return self._write(
            [mod_revision(path, prefix=True) > 0, mod_revision(path, prefix=True) < counted_at + 1],
            delete(path, prefix=True),
            publish if message else None,
        )

    def _write(
        self, conditions: list[Condition], change: Operation, publish: Callable[[], bool] | None
    ) -> Json:
        """Makes a change in a Txn. `publish` makes it with a message, if the store can do that."""
        if publish:
            try:
                return {"done": _succeeds(publish)}
            except RequestError as error:
                if error.code == Code.CONFLICT:
                    return {"done": False}
                if error.code != Code.UNKNOWN_KIND:
                    raise
        done = _succeeds(lambda: self._client.txn(*conditions, then=[change]).succeeded)
        return {"done": done, "message_lost": done and publish is not None}


def _succeeds(write: Callable[[], bool]) -> bool:
    try:
        return write()
    except AppliedError as applied:
        return applied.succeeded is not False
