"""The conditions and operations of a transaction, written as Python expressions.

    client.txn(version("a") == 0, then=[put("a", "1")], otherwise=[get("a")])

Applications import them from `kvnode`. Each one produces an encoded message for `Operations.txn`.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.client import messages
from kvnode.client.messages import Data, key_range


class Subject:
    """A property of a key. Comparing it with ==, !=, < or > produces a condition.

    With `range_end` or `prefix`, the comparison must hold for every existing key in the range.
    """

    __hash__ = None     # type: ignore[assignment]

    def __init__(self, target: str, key: Data, range_end: Data, prefix: bool) -> None:
        self._target = target
        self._key, self._end = key_range(key, range_end, prefix)

    def _compare(self, comparison: str, value: Data | int) -> bytes:
        return messages.compare(self._key, self._target, comparison, value, range_end=self._end)

    def __eq__(self, value: Data | int) -> bytes:   # type: ignore[override]
        return self._compare("=", value)

    def __ne__(self, value: Data | int) -> bytes:   # type: ignore[override]
        return self._compare("!=", value)

    def __lt__(self, value: Data | int) -> bytes:
        return self._compare("<", value)

    def __gt__(self, value: Data | int) -> bytes:
        return self._compare(">", value)


def version(key: Data, range_end: Data = b"", *, prefix: bool = False) -> Subject:
    """The number of writes to the key since its creation, or 0 if it doesn't exist."""
    return Subject("version", key, range_end, prefix)


def value(key: Data, range_end: Data = b"", *, prefix: bool = False) -> Subject:
    """The key's value. Every comparison is false if the key doesn't exist."""
    return Subject("value", key, range_end, prefix)


def create_revision(key: Data, range_end: Data = b"", *, prefix: bool = False) -> Subject:
    """The revision that created the key, or 0 if it doesn't exist."""
    return Subject("create", key, range_end, prefix)


def mod_revision(key: Data, range_end: Data = b"", *, prefix: bool = False) -> Subject:
    """The revision of the key's last change, or 0 if it doesn't exist."""
    return Subject("mod", key, range_end, prefix)


def lease(key: Data, range_end: Data = b"", *, prefix: bool = False) -> Subject:
    """The ID of the lease that the key is attached to, or 0 if there is none."""
    return Subject("lease", key, range_end, prefix)


def put(
    key: Data, value: Data = b"", *, lease: int = 0, prev_kv: bool = False,
    ignore_value: bool = False, ignore_lease: bool = False,
) -> bytes:
    """Writes a key; its result is a PutResult."""
    return messages.op_put(messages.put_request(
        key, value, lease=int(lease), prev_kv=prev_kv, ignore_value=ignore_value,
        ignore_lease=ignore_lease))


def get(key: Data, range_end: Data = b"", *, prefix: bool = False, limit: int = 0) -> bytes:
    """Reads a key or a range; its result is a RangeResult."""
    key, range_end = key_range(key, range_end, prefix)
    return messages.op_range(messages.range_request(key, range_end, limit=limit))


def delete(
    key: Data, range_end: Data = b"", *, prefix: bool = False, prev_kv: bool = False
) -> bytes:
    """Deletes a key or a range; its result is a DeleteResult."""
    key, range_end = key_range(key, range_end, prefix)
    return messages.op_delete_range(messages.delete_range_request(key, range_end, prev_kv=prev_kv))


def txn(
    *conditions: bytes, then: Sequence[bytes] = (), otherwise: Sequence[bytes] = ()
) -> bytes:
    """A nested transaction; its result is a TxnResult."""
    return messages.op_txn(messages.txn_request(conditions, then, otherwise))
