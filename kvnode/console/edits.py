"""Writes and deletes keys. Each public method answers one request of the page.

A user may explain a change with a commit message, as in Git. Such a change is sent as a Publish,
which fails if its keys were written meanwhile.

Invariants:
  1. A write names the revision that the user saw, and changes nothing if that is out of date.
  2. Only kvnode's Publish can carry a commit message. On etcd the write is made without it, and the
     response says `message_lost`.
"""

from collections.abc import Callable
from functools import partial
from typing import Literal

from kvnode.base.codes import Code
from kvnode.base.errors import AppliedError, CallerError, RequestError, is_too_large
from kvnode.base.limits import PUBLISH_CHANGES_MAX, REQUEST_BYTES_DEFAULT
from kvnode.base.text.key_names import Key, name_of
from kvnode.base.text.sizes import format_size
from kvnode.client.client import Client
from kvnode.client.conditions import delete, mod_revision, put
from kvnode.client.messages import Condition, Operation, RangeGuard
from kvnode.console import text_checks
from kvnode.console.access import Json
from kvnode.console.keys import with_value
from kvnode.console.leases import unless_denied
from kvnode.console.value_types import maybe_type_name

_TOO_LARGE = "this change is too large to carry a message; make it without one"
_VALUE_TOO_LARGE = (  # a store does not report its limit
    "The value has {:,} bytes, which is too large, so nothing was written. The store limits a key "
    f"with its value to --max-request-bytes, which is {REQUEST_BYTES_DEFAULT:,} bytes "
    f"({format_size(REQUEST_BYTES_DEFAULT)}) by default."
)


class EditRoutes:
    """`done` in a response tells whether the change was made."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def check(
        self,
        path: Key,
        value: bytes,
        format: Literal["json", "yaml"] | None,
        metadata: bytes = b"",
        is_new: bool = False,
    ) -> Json:
        """Returns how a typed key is spelled, the value's type, and its faults in a format.

        is_new: the key does not exist. `clash` is then a name that it would make both a key and a
            folder. Errors: CallerError if it is the name of a folder.
        """
        if is_new and path.endswith(b"/"):
            raise CallerError(
                f"{name_of(path)} is the name of a folder. Add the key's name after the slash. A "
                "folder appears with its first key."
            )
        clash = self._maybe_clash(path) if is_new else None
        return {
            "path": name_of(path),
            "clash": clash and name_of(clash),
            "type": maybe_type_name(value, metadata),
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
            False, `key` is what the store has now, and `type` what the value would have there.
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
        try:
            result = self._write(
                [mod_revision(path) == seen], change, publish if needs_publish else None
            )
        except RequestError as error:
            if value is not None and is_too_large(error):
                raise CallerError(_VALUE_TOO_LARGE.format(len(value))) from error
            raise
        return result if result["done"] else self._conflict(path, value, metadata)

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

    def _maybe_clash(self, path: bytes) -> bytes | None:
        """Looks for keys below a new key, and for a key with the name of one of its folders."""

        def exists(key: bytes, prefix: bool = False) -> bool:
            count = partial(self._client.range, count_only=True, serializable=True)
            response = unless_denied(lambda: count(key, prefix=prefix))
            return response is not None and response.count > 0

        if exists(path + b"/", prefix=True):
            return path
        folders = (path[:at] for at in range(1, len(path)) if path.startswith(b"/", at))
        return next(filter(exists, folders), None)

    def _conflict(self, path: Key, value: bytes | None, metadata: bytes | None) -> Json:
        response = self._client.range(path, stamps=True, metadata=True)
        if metadata is None:
            metadata = response.kvs[0].metadata if response.kvs else b""
        return {
            "done": False,
            "key": with_value(response),
            "type": None if value is None else maybe_type_name(value, metadata),
        }

    def _write(
        self, conditions: list[Condition], change: Operation, publish: Callable[[], bool] | None
    ) -> Json:
        """Makes a change in a Txn. `publish` makes it with a commit message, if the store can."""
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
