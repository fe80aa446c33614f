"""Fuzzes the hot-path request decoders in `_core` against google.protobuf.

The first byte selects the message. `_core` may be stricter than protobuf (it has Go's limits on
varints and nesting), but never more lenient. If both accept the input, the fields must match.
fuzz_watch covers watch requests.
"""

from typing import Any
from unittest.mock import ANY

from google.protobuf.message import DecodeError, Message

from kvnode.base.codes import Code, Kind
from kvnode.proto import kv_pb2, kvnodepb_pb2
from kvnode.proto import rpc_pb2 as pb
from tests.ext import codec_probe

MESSAGES: dict[Kind, type[Message]] = {
    Kind.PUT: pb.PutRequest,
    Kind.RANGE: pb.RangeRequest,
    Kind.DELETE_RANGE: pb.DeleteRangeRequest,
    Kind.TXN: pb.TxnRequest,
    Kind.COMPACT: pb.CompactionRequest,
    Kind.PUT_BATCH: kvnodepb_pb2.PutBatch,
    Kind.PUBLISH: kvnodepb_pb2.PutBatch,
    Kind.TXN_BATCH: kvnodepb_pb2.TxnBatch,
    Kind.ALARM: pb.AlarmRequest,
    Kind.LEASE_GRANT: pb.LeaseGrantRequest,
    Kind.LEASE_REVOKE: pb.LeaseRevokeRequest,
    Kind.LEASE_CHECKPOINT: pb.LeaseCheckpointRequest,
}
KINDS = list(MESSAGES)
STAMP_TAG = b"\xc2\x3e"


def fields_of(message: Message) -> dict[str, Any]:
    """Converts a message to the form that codec_probe.decode returns."""
    out: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.containing_oneof and not message.HasField(field.name):
            continue
        if field.is_repeated:
            out[field.name] = [fields_of(v) if field.message_type else v for v in value]
        else:
            out[field.name] = fields_of(value) if field.message_type else value
    return out


def comparable(kind: Kind, message: Message, fields: Any) -> tuple[Any, Any]:
    """Returns our fields and protobuf's in the same form."""
    theirs = fields_of(message)
    if kind in (Kind.PUT_BATCH, Kind.PUBLISH, Kind.TXN_BATCH):
        return fields, theirs.get("puts", theirs.get("txns"))
    theirs.pop("granted_before", None)  # the state machine reads it separately
    if kind == Kind.LEASE_REVOKE:
        # All messages that start with a lease ID share one decoder.
        fields = {"ID": fields["ID"]}
    return fields, theirs


def compare(kind: Kind, body: bytes) -> Code:
    """Checks that both decoders agree on `body`, and returns our decoder's code."""
    code, fields = codec_probe.decode(kind, body)
    try:
        message = MESSAGES[kind].FromString(body)
    except DecodeError:
        assert code != Code.OK, (kind, body)
        return Code(code)
    if code == Code.OK:
        ours, theirs = comparable(kind, message, fields)
        assert ours == theirs, (kind, body)
    return Code(code)


def compare_keyvalue(raw: bytes) -> Code:
    """Like compare, but for a stored KeyValue, whose decoder skips kvnode's own fields."""
    code, fields = codec_probe.decode_keyvalue(raw)
    try:
        message = kv_pb2.KeyValue.FromString(raw)
    except DecodeError:
        assert code != Code.OK or STAMP_TAG in raw, raw
        return Code(code)
    if code == Code.OK:
        assert fields | {"stamp": ANY, "metadata": ANY} == fields_of(message), raw
    return Code(code)


def fuzz(data: bytes) -> None:
    if data:
        compare(KINDS[data[0] % len(KINDS)], data[1:])
        compare_keyvalue(data[1:])
