"""Stores with awkward shapes. Each function fills one, with `size` a million at full scale.

All keys lie in [START, END), and the lease LEASE exists. The generated requests name these.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from kvnode.base.codes import Kind
from kvnode.base.limits import KIB, MESSAGE_BYTES_MAX, MIB
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as pb

NAME, START, END = b"a", b"a/", b"a0"
LEASE = 7

Writes = Iterator[tuple[Kind, bytes]]
COMPACT_ALL = Kind.COMPACT, b""  # the sender fills in the revision


def key(n: int) -> bytes:
    return b"a/service-%07d/timeout" % n


def grant(lease: int) -> tuple[Kind, bytes]:
    return Kind.LEASE_GRANT, encode_fields([(1, 100_000 + lease * 7919 % 10_007), (2, lease)])


def delete(start: bytes, end: bytes) -> tuple[Kind, bytes]:
    return Kind.DELETE_RANGE, pb.DeleteRangeRequest(key=start, range_end=end).SerializeToString()


def publish(
    keys: Iterable[bytes],
    together: int = 20_000,
    value_bytes: int = 24,
    lease: int = 0,
    message: str = "",
) -> Writes:
    """The values are in no order, and differ only at their ends, so sorting them is costly."""
    numbered = enumerate(keys)
    while some := list(islice(numbered, together)):
        request = kvnodepb.PublishRequest(message=message)
        for n, new_key in some:
            value = (b"%d" % (n * 2654435761 % 1_000_003)).rjust(value_bytes)
            request.puts.add(key=new_key, value=value, lease=lease)
        yield Kind.PUBLISH, request.SerializeToString()


def few_keys(size: int) -> Writes:
    return publish(map(key, range(10)))


def many_keys(size: int) -> Writes:
    return publish(map(key, range(size)))


def large_lease(size: int) -> Writes:
    return publish((key(n * 7919 % size) for n in range(size // 2)), lease=LEASE)


def many_leases(size: int) -> Writes:
    return map(grant, range(LEASE + 1, LEASE + size // 2))


def deleted_keys(size: int) -> Writes:
    """They are deleted at one revision."""
    yield from publish(map(key, range(size // 5)), lease=LEASE)
    yield delete(START, END)


def unfreed_keys(size: int) -> Writes:
    """In the second half, a live key is left after every 15 that are compacted."""
    yield from deleted_keys(size)
    yield from publish(map(key, range(size // 10, size // 5, 16)))
    yield COMPACT_ALL


def long_keys(size: int) -> Writes:
    yield from publish((START + b"x" * KIB + key(n) for n in range(size // 50)), 2000, lease=LEASE)
    yield from publish((key(n) + bytes(MIB) for n in range(size // 10_000)), 4, lease=LEASE)


def large_values(size: int) -> Writes:
    return publish(map(key, range(size // 10_000)), 4, MIB)


def long_messages(size: int) -> Writes:
    message = "m" * MESSAGE_BYTES_MAX
    yield from publish(map(key, range(size // 10)), 100_000, message=message)
    yield from publish(map(key, range(size // 100)), 1, message=message)


def long_history(size: int) -> Writes:
    """256 MiB at full scale: 100 versions of each key."""
    for _ in range(100):
        yield from publish(map(key, range(size // 200)), value_bytes=450)


SHAPES: dict[str, Callable[[int], Writes]] = {
    shape.__name__: shape
    for shape in (
        few_keys,
        many_keys,
        large_lease,
        many_leases,
        deleted_keys,
        unfreed_keys,
        long_keys,
        large_values,
        long_messages,
        long_history,
    )
}
