"""Encodes etcd's protobuf requests without creating message objects.

These functions accept names instead of enum numbers. The encoding itself is in
`_core/codec/messages`: a put takes 0.1 µs there and 3.5 µs in plain Python.
The rarer requests are in `base/wire/protos`.

Keys and values are bytes or str (sent as UTF-8).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from functools import lru_cache
from typing import NamedTuple, SupportsInt

from kvnode._core.codec import messages as codec
from kvnode.base.text.times import When, as_time, to_ms
from kvnode.base.wire import protos
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.client.misuse import WithoutTruth

Data = bytes | bytearray | memoryview | str
"""A key or a value. A str is encoded as UTF-8."""

ORDERS = {"NONE": 0, "ASCEND": 1, "DESCEND": 2}
SORT_TARGETS = {"KEY": 0, "VERSION": 1, "CREATE": 2, "MODIFY": 3, "VALUE": 4}
COMPARISONS = {"=": 0, ">": 1, "<": 2, "!=": 3}
COMPARE_TARGETS = {"version": 0, "create": 1, "mod": 2, "value": 3, "lease": 4}
_ASK_FOR_STAMPS = protos.RangeRequest.encode(stamps=True)
_ASK_FOR_METADATA = protos.RangeRequest.encode(metadata=True)
_PUT_METADATA = protos.PutRequest.numbers["metadata"]
_OP_RANGE = protos.RequestOp.numbers["request_range"]
_OP_PUT = protos.RequestOp.numbers["request_put"]
_OP_DELETE_RANGE = protos.RequestOp.numbers["request_delete_range"]
_OP_TXN = protos.RequestOp.numbers["request_txn"]


class Condition(WithoutTruth, bytes):
    """An encoded comparison, which the server evaluates in a transaction."""

    _instead_of_truth = (
        "only the server can evaluate a condition, so pass each one to txn() as an "
        "argument of its own, without `and`, `or`, `not` or `if`"
    )


class Operation(WithoutTruth, bytes):
    """An encoded request inside a transaction."""

    _instead_of_truth = "it has not been executed, so pass it to a client's txn()"


class RangeGuard(NamedTuple):
    """A condition of `publish`: the range still has exactly `key_count` keys, and none has changed.

    Leased and excluded keys don't count. With `allow_new`, neither do keys created since the
    comparison. Without a `range_end`, the guard is for one key, which always counts.
    """

    key: Data
    """The first key of the range."""
    range_end: Data
    key_count: int
    allow_new: bool = False


class WrongTypeError(TypeError):
    """An argument has the wrong type. `arguments.public` puts its name before the message."""


def wrong_type(expected: str, value: object) -> TypeError:
    """Returns the error for an argument. It leaves out the value, which may be a secret."""
    return WrongTypeError(f"must be {expected}, not {type(value).__name__}")


def choose(name: str, word: str, numbers: dict[str, int]) -> int:
    """Returns the number of the word that was passed as argument `name`. Errors: ValueError."""
    if word not in numbers:
        raise ValueError(f"{name} must be one of {', '.join(numbers)}, not {word!r}")
    return numbers[word]


def as_bytes(data: Data) -> bytes:
    """Converts to bytes. A str is encoded as UTF-8. Errors: TypeError."""
    if type(data) is bytes:
        return data
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, (bytes, bytearray, memoryview)):
        return bytes(data)
    raise wrong_type("bytes or a str", data)


def prefix_end(prefix: bytes) -> bytes:
    """Returns the range end for a prefix, by incrementing its last byte that is below 0xff.

    If there is no such byte, it returns b"\\0", which means that the range has no end.
    """
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else b"\0"


def as_folder(prefix: Data) -> bytes:
    """Adds the final slash that a prefix lacks, so that /app never includes /app2/x."""
    prefix = as_bytes(prefix)
    return prefix + b"/" if prefix and not prefix.endswith(b"/") else prefix


def prefix_range(prefix: Data) -> tuple[bytes, bytes]:
    """Returns (key, range_end) for all keys with a prefix. An empty prefix matches all keys."""
    key = as_bytes(prefix)
    return (key, prefix_end(key)) if key else (b"\0", b"\0")


def key_range(key: Data, range_end: Data, prefix: bool) -> tuple[bytes, bytes]:
    """Returns (key, range_end) for the range arguments of a client method."""
    if prefix and range_end:
        raise ValueError("range_end and prefix=True exclude each other: pass only one")
    return prefix_range(key) if prefix else (as_bytes(key), as_bytes(range_end))


def time_field(time: datetime | timedelta | str) -> int:
    """Returns a time in Unix milliseconds. It is at least 1, because 0 would mean no time."""
    return max(1, to_ms(as_time(time)))


def put_request(
    key: Data,
    value: Data = b"",
    *,
    lease: int = 0,
    prev_kv: bool = False,
    ignore_value: bool = False,
    ignore_lease: bool = False,
) -> bytes:
    """Encodes an etcdserverpb.PutRequest."""
    return codec.encode_put(
        as_bytes(key), as_bytes(value), lease, prev_kv, ignore_value, ignore_lease
    )


def range_request(
    key: Data,
    range_end: Data = b"",
    *,
    limit: int = 0,
    revision: When = 0,
    sort_order: str = "NONE",
    sort_target: str = "KEY",
    serializable: bool = False,
    keys_only: bool = False,
    count_only: bool = False,
    min_mod_revision: int = 0,
    max_mod_revision: int = 0,
    min_create_revision: int = 0,
    max_create_revision: int = 0,
    stamps: bool = False,
    metadata: bool = False,
) -> bytes:
    """Encodes an etcdserverpb.RangeRequest. ORDERS and SORT_TARGETS list the sort options."""
    if sort_order == "NONE" and sort_target != "KEY":
        sort_order = "ASCEND"  # without an order, a server applies the limit before it sorts
    extensions = _ASK_FOR_STAMPS if stamps else b""
    if not isinstance(revision, int):
        extensions += protos.RangeRequest.encode(time_ms=time_field(revision))
        revision = 0
    if metadata:
        extensions += _ASK_FOR_METADATA
    encoded = codec.encode_range(
        as_bytes(key),
        as_bytes(range_end),
        limit,
        revision,
        choose("sort_order", sort_order, ORDERS),
        choose("sort_target", sort_target, SORT_TARGETS),
        serializable,
        keys_only,
        count_only,
        min_mod_revision,
        max_mod_revision,
        min_create_revision,
        max_create_revision,
    )
    return encoded + extensions


def delete_range_request(key: Data, range_end: Data = b"", *, prev_kv: bool = False) -> bytes:
    """Encodes an etcdserverpb.DeleteRangeRequest."""
    return codec.encode_delete_range(as_bytes(key), as_bytes(range_end), prev_kv)


def compare(
    key: Data, target: str, comparison: str, value: Data | int, *, range_end: Data = b""
) -> Condition:
    """Encodes an etcdserverpb.Compare. COMPARE_TARGETS and COMPARISONS list the options."""
    return Condition(
        codec.encode_compare(
            as_bytes(key),
            COMPARISONS[comparison],
            COMPARE_TARGETS[target],
            value if isinstance(value, int) else as_bytes(value),
            as_bytes(range_end),
        )
    )


def op_range(body: bytes) -> Operation:
    """Wraps a RangeRequest in an etcdserverpb.RequestOp."""
    return Operation(codec.encode_op(_OP_RANGE, body))


def op_put(body: bytes) -> Operation:
    """Wraps a PutRequest in an etcdserverpb.RequestOp."""
    return Operation(codec.encode_op(_OP_PUT, body))


def op_delete_range(body: bytes) -> Operation:
    """Wraps a DeleteRangeRequest in an etcdserverpb.RequestOp."""
    return Operation(codec.encode_op(_OP_DELETE_RANGE, body))


def op_txn(body: bytes) -> Operation:
    """Wraps a TxnRequest in an etcdserverpb.RequestOp."""
    return Operation(codec.encode_op(_OP_TXN, body))


def txn_request(
    compare: Iterable[bytes] = (), success: Iterable[bytes] = (), failure: Iterable[bytes] = ()
) -> bytes:
    """Encodes an etcdserverpb.TxnRequest from results of `compare` and two lists of operations."""
    return codec.encode_txn(map(as_bytes, compare), map(as_bytes, success), map(as_bytes, failure))


def put_batch(pairs: Iterable[tuple[Data, Data]]) -> bytes:
    """Encodes a kvnodepb.PutBatch from (key, value) pairs."""
    keys: list[bytes] = []
    values: list[bytes] = []
    for key, value in pairs:
        keys.append(as_bytes(key))
        values.append(as_bytes(value))
    return codec.encode_put_batch(keys, values)


def publish_request(
    puts: Mapping[bytes, bytes],
    deletes: Iterable[Data],
    revision: int,
    guards: Iterable[RangeGuard],
    excluded: Iterable[Sequence[Data]],
    leases: Mapping[bytes, SupportsInt] | None = None,
    reason: str = "",
    metadata: Mapping[bytes, Data] | None = None,
) -> bytes:
    """Encodes a kvnodepb.PublishRequest. Its first field is that of a PutBatch.

    Errors: ValueError if `metadata` has a key that `puts` lacks.
    """
    if leases or metadata:
        leases = leases or {}
        bodies = {
            key: put_request(key, value, lease=int(leases.get(key, 0)))
            for key, value in puts.items()
        }
        for key, given in (metadata or {}).items():
            if key not in bodies:
                raise ValueError(f"metadata has the key {key!r}, but puts does not")
            bodies[key] += _metadata_field(as_bytes(given))
        first = batch(list(bodies.values()))
    else:
        first = codec.encode_put_batch(list(puts), list(puts.values()))
    encoded_guards = [
        codec.encode_guard(as_bytes(key), as_bytes(range_end), count, allow_new)
        for key, range_end, count, allow_new in guards
    ]
    patterns = [protos.KeyPattern.encode(parts=[*map(as_bytes, parts)]) for parts in excluded]
    return first + protos.PublishRequest.encode(
        deletes=[*map(as_bytes, deletes)],
        revision=revision,
        guards=encoded_guards,
        excluded=patterns,
        message=reason,
    )


@lru_cache  # an import gives most of its keys the same metadata
def _metadata_field(metadata: bytes) -> bytes:
    return encode_fields([(_PUT_METADATA, metadata)])


def batch(bodies: Iterable[bytes]) -> bytes:
    """Encodes a kvnodepb.PutBatch from PutRequests, or a kvnodepb.TxnBatch from TxnRequests."""
    return codec.encode_batch(bodies)
