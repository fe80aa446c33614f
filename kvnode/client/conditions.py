"""The conditions and operations of a transaction, written as Python expressions.

    client.txn(version("a") == 0, then=[put("a", "1")], otherwise=[get("a")])

Applications import them from `kvnode`. Each one produces an encoded message for the client's `txn`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, SupportsInt

from kvnode.client import messages
from kvnode.client.arguments import Check, integer, lease_id, public
from kvnode.client.messages import Condition, Data, Operation, as_bytes, key_range
from kvnode.client.misuse import WithoutTruth

_OPERANDS: dict[str, Check] = {"value": as_bytes, "lease": lease_id}


class KeyProperty(WithoutTruth):
    """A property of a key. Comparing it with ==, !=, < or > produces a condition.

    With `range_end` or `prefix`, the comparison must hold for every existing key in the range.
    """

    _instead_of_truth = "compare it with a value, and pass that condition to a client's txn()"
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, target: str, key: Data, range_end: Data, prefix: bool) -> None:
        self._target = target
        self._key, self._end = key_range(key, range_end, prefix)

    def _compare(self, comparison: str, value: Any) -> Condition:
        try:
            value = _OPERANDS.get(self._target, integer)(value)
        except messages.WrongTypeError as error:
            raise TypeError(f"the other side of this comparison {error}") from None
        return messages.compare(self._key, self._target, comparison, value, range_end=self._end)

    def __eq__(self, value: Data | SupportsInt) -> Condition:  # type: ignore[override]
        return self._compare("=", value)

    def __ne__(self, value: Data | SupportsInt) -> Condition:  # type: ignore[override]
        return self._compare("!=", value)

    def __lt__(self, value: Data | SupportsInt) -> Condition:
        return self._compare("<", value)

    def __gt__(self, value: Data | SupportsInt) -> Condition:
        return self._compare(">", value)


@public
def version(key: Data, range_end: Data = b"", *, prefix: bool = False) -> KeyProperty:
    """The number of writes to the key since its creation, or 0 if it doesn't exist.

    Errors: TypeError or ValueError for a bad argument.
    """
    return KeyProperty("version", key, range_end, prefix)


@public
def value(key: Data, range_end: Data = b"", *, prefix: bool = False) -> KeyProperty:
    """The key's value. Every comparison is false if the key doesn't exist.

    Errors: TypeError or ValueError for a bad argument.
    """
    return KeyProperty("value", key, range_end, prefix)


@public
def create_revision(key: Data, range_end: Data = b"", *, prefix: bool = False) -> KeyProperty:
    """The revision that created the key, or 0 if it doesn't exist.

    Errors: TypeError or ValueError for a bad argument.
    """
    return KeyProperty("create", key, range_end, prefix)


@public
def mod_revision(key: Data, range_end: Data = b"", *, prefix: bool = False) -> KeyProperty:
    """The revision of the key's last change, or 0 if it doesn't exist.

    Errors: TypeError or ValueError for a bad argument.
    """
    return KeyProperty("mod", key, range_end, prefix)


@public
def lease(key: Data, range_end: Data = b"", *, prefix: bool = False) -> KeyProperty:
    """The ID of the lease that the key is attached to, or 0 if there is none.

    Errors: TypeError or ValueError for a bad argument.
    """
    return KeyProperty("lease", key, range_end, prefix)


@public
def put(
    key: Data,
    value: Data = b"",
    *,
    lease: SupportsInt = 0,
    prev_kv: bool = False,
    ignore_value: bool = False,
    ignore_lease: bool = False,
) -> Operation:
    """Writes a key; its result is a PutResult.

    Errors: TypeError or ValueError for a bad argument.
    """
    return messages.op_put(
        messages.put_request(
            key,
            value,
            lease=int(lease),
            prev_kv=prev_kv,
            ignore_value=ignore_value,
            ignore_lease=ignore_lease,
        )
    )


@public
def get(key: Data, range_end: Data = b"", *, prefix: bool = False, limit: int = 0) -> Operation:
    """Reads a key or a range; its result is a RangeResult.

    Errors: TypeError or ValueError for a bad argument.
    """
    key, range_end = key_range(key, range_end, prefix)
    return messages.op_range(messages.range_request(key, range_end, limit=limit))


@public
def delete(
    key: Data, range_end: Data = b"", *, prefix: bool = False, prev_kv: bool = False
) -> Operation:
    """Deletes a key or a range; its result is a DeleteResult.

    Errors: TypeError or ValueError for a bad argument.
    """
    key, range_end = key_range(key, range_end, prefix)
    return messages.op_delete_range(messages.delete_range_request(key, range_end, prev_kv=prev_kv))


@public
def txn(
    *conditions: Condition, then: Sequence[Operation] = (), otherwise: Sequence[Operation] = ()
) -> Operation:
    """A nested transaction; its result is a TxnResult.

    Errors: TypeError or ValueError for a bad argument.
    """
    return messages.op_txn(messages.txn_request(conditions, then, otherwise))
