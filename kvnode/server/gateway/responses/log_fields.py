"""Describes a request and its client in the fields of a log line.

Invariants:
  1. No field has a value, a password or a token. Keys and names are escaped and cut.
  2. A request is not decoded again, because that can take 20 times its size. It may be malformed.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from kvnode.base.codes import USER_OLD, Kind
from kvnode.base.connections.authors import CERTIFICATE, ClientIdentity, author_name
from kvnode.base.text.log_text import log_text
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.responses.slow_requests import outline

LogFields = dict[str, object]

_MESSAGES: dict[int, Any] = {
    Kind.PUT: rpcpb.PutRequest,
    Kind.RANGE: rpcpb.RangeRequest,
    Kind.TXN: rpcpb.TxnRequest,
    Kind.DELETE_RANGE: rpcpb.DeleteRangeRequest,
    Kind.WATCH: rpcpb.WatchRequest,
    Kind.PUT_BATCH: kvnodepb.PutBatch,
    Kind.TXN_BATCH: kvnodepb.TxnBatch,
    Kind.PUBLISH: kvnodepb.PublishRequest,
}
_PARTS = ("success", "failure", "compare", "puts", "deletes", "txns", "create_request")
_OPERATIONS = ("request_range", "request_put", "request_delete_range", "request_txn")
_LEVELS_MAX = 140  # of messages; the deepest valid transaction has fewer


def client_fields(client: ClientIdentity, name_of: Callable[[int], str]) -> LogFields:
    """Names a client. `name_of` returns the name of a user's number."""
    user, author, address, client_name = client
    name = name_of(user & ~USER_OLD).encode() if user else b""
    is_certificate = author.startswith(CERTIFICATE)
    texts = {
        "user": name,
        "certificate": author_name(author) if is_certificate else b"",
        "remote": address or (b"" if is_certificate else author_name(author)),
        "client-name": client_name,
    }
    return {field: log_text(text) for field, text in texts.items() if text}


class _FieldOccurrences(NamedTuple):
    """How often a field occurs in a message, and its first and last value."""

    times: int
    first: memoryview
    last: memoryview


def key_fields(kind: int, body: bytes) -> LogFields:
    """Returns the key range of a request. For a request with parts, it is the first part's."""
    fields: LogFields = {}
    if kind not in _MESSAGES:
        return fields
    schema = _MESSAGES[kind].DESCRIPTOR
    data = memoryview(body)
    # Descend into the first part until a message has a key: from a Txn to its first operation, and
    # from there to the Put.
    for _ in range(_LEVELS_MAX):
        if schema is None:  # a key that a publication deletes
            return {"key": log_text(bytes(data))} | fields
        occurrences = {
            schema.fields_by_number[number].name: _FieldOccurrences(*field)
            for number, field in outline(data).items()
            if number in schema.fields_by_number
        }
        if "key" in schema.fields_by_name:
            return {
                name.replace("_", "-"): log_text(bytes(occurrences[name].last))
                for name in ("key", "range_end")
                if name in occurrences
            } | fields
        parts = [name for name in _PARTS + _OPERATIONS if name in occurrences]
        fields.setdefault("parts", sum(occurrences[name].times for name in parts))
        if not parts:
            return fields
        schema = schema.fields_by_name[parts[0]].message_type
        data = occurrences[parts[0]].first
    return fields


def seconds(us: int) -> str:
    return f"{us / 1e6:.6f}s"
