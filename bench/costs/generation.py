"""Generates requests for every RPC in base/codes.NEEDS, from the schema of its message.

The plain request names all keys of the shape, and its lease. Each variant changes one field, or
fills one list. So a new kind, option or list is searched without a line here.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from bench.costs.shapes import END, LEASE, NAME, START
from kvnode.base.codes import Kind
from kvnode.base.limits import (
    MIB,
    PUBLISH_MESSAGE_BYTES_MAX,
    REQUEST_BYTES_DEFAULT,
    TXN_OPS_DEFAULT,
)
from kvnode.base.wire.protobuf_wire import encode_fields
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.handlers.rpc_table import RPCS

KINDS = {kind.request.rpc: kind for kind in Kind if kind.request.rpc}
BYTES_MAX = {
    Kind.PUBLISH: PUBLISH_MESSAGE_BYTES_MAX,
    Kind.PUT_BATCH: 16 * MIB,
    Kind.TXN_BATCH: 16 * MIB,
}
PLAIN = {"key": START, "range_end": END, "ID": LEASE, "lease": LEASE, "TTL": 100_000}
# These lists are refused if they repeat an item as often as a Txn may.
LENGTHS = {"guards": 1, "puts": 1, "txns": 8}
# These would only repeat the work of another variant.
SKIPPED = (
    "failure",
    "request_txn",
    "result",
    "serializable",
    "min_create_revision",
    "max_create_revision",
    "min_mod_revision",
)

Fields = dict[str, Any]


class Request(NamedTuple):
    rpc: str
    label: str
    body: bytes


def name_of(rpc: str) -> str:
    """Returns the name of the RPC's kind, or a name like LOCK/UNLOCK if it has none."""
    return KINDS[rpc].name if rpc in KINDS else rpc.rpartition(".")[2].upper()


def message_of(rpc: str) -> type[Message]:
    return RPCS[rpc].request if rpc in RPCS else getattr(kvnodepb, rpc.rpartition("/")[2])


def plain_fields(schema: Descriptor, revisions: range) -> Fields:
    if schema.name == "Compare":  # it must hold for all keys, or it stops at the first
        return {"key": START, "range_end": END, "result": "NOT_EQUAL", "version": -1}
    if schema.name == "PublishRequest":
        return {"revision": revisions[-1]}
    known = PLAIN | {"start_revision": revisions[0]}
    return {
        field.name: known.get(field.name, NAME)
        for field in schema.fields
        if field.name in known or (field.name, field.type) == ("name", field.TYPE_BYTES)
    }


def values_of(field: FieldDescriptor, revisions: range) -> Iterator[tuple[str, Any]]:
    if field.message_type is not None:
        yield from variants(field.message_type, revisions)
    elif field.enum_type is not None:
        values = field.enum_type.values
        yield from (
            (choice.name, choice.number) for choice in values if choice.number or field.is_repeated
        )
    elif field.type == field.TYPE_BOOL:
        yield "", True
    elif field.type == field.TYPE_STRING:
        yield "", "reader"
    elif field.containing_oneof is None:
        yield "", START if field.type == field.TYPE_BYTES else revisions[0]


def variants(schema: Descriptor, revisions: range) -> Iterator[tuple[str, Fields]]:
    plain = plain_fields(schema, revisions)
    yield "", plain
    for field in schema.fields:
        if field.name not in plain and field.name not in SKIPPED:
            for label, value in values_of(field, revisions):
                length = LENGTHS.get(field.name, TXN_OPS_DEFAULT)
                changed = {field.name: [value] * length if field.is_repeated else value}
                yield f"{field.name} {label}".strip(), plain | changed


def requests(rpc: str, revisions: range) -> list[Request]:
    """`revisions` are those that can be read."""
    message = message_of(rpc)
    return [
        Request(rpc, label, message(**fields).SerializeToString())
        for label, fields in variants(message.DESCRIPTOR, revisions)
    ]


def with_write(request: Request) -> Request:
    """Adds a put to the other branch of each Txn, so that the applier has to execute it."""
    message: Any = message_of(request.rpc).FromString(request.body)
    for txn in getattr(message, "txns", [message]):
        if hasattr(txn, "failure"):
            txn.failure.add().request_put.key = START
    return request._replace(body=message.SerializeToString())


def free_passes() -> Request:
    """Returns a Txn that compares, reads and deletes all values. The budget must allow that."""
    keys = {"key": START, "range_end": END}
    operations = [
        {"request_range": keys | {"sort_target": "MOD", "sort_order": "DESCEND"}},
        {"request_delete_range": keys | {"prev_kv": True}},
    ]
    compare = keys | {"target": "VALUE", "result": "NOT_EQUAL"}
    rpc = Kind.TXN.request.rpc
    txn = message_of(rpc)(compare=[compare], success=operations, failure=operations)
    return Request(rpc, "free passes", txn.SerializeToString())


def largest_requests(rpc: str, scale: float) -> Iterator[Request]:
    """Yields requests of the largest size that are made of the smallest fields, or of puts."""
    size = int(BYTES_MAX.get(KINDS.get(rpc, Kind.PUT), REQUEST_BYTES_DEFAULT) * min(scale, 1)) - 99
    unknown = b"\x78\0" * (size // 2)
    yield Request(rpc, "unknown fields", unknown)
    for field in message_of(rpc).DESCRIPTOR.fields:
        if field.is_repeated:
            item = encode_fields([(field.number, b"")])
            yield Request(rpc, f"empty {field.name}", item * (size // len(item)))
            item = encode_fields([(field.number, encode_fields([(1, START)]) + unknown)])
            yield Request(rpc, f"unknown fields in {field.name}", item)
        if field.name == "puts":
            puts = (
                encode_fields([(1, START + b"%d" % n), (2, bytes(MIB))]) for n in range(size // MIB)
            )
            yield Request(rpc, "large puts", encode_fields([(field.number, put) for put in puts]))
