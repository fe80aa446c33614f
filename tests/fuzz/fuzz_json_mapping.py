"""Fuzzes the conversions between JSON and protobuf's bytes, and compares them with the oracle.

The first byte chooses the message. The rest is tried both as JSON and as an encoded message.
"""

import json
from contextlib import suppress

import pytest
from google.protobuf import message as protobuf

from kvnode.base.errors import DecodeError
from kvnode.proto import rpc_pb2
from kvnode.server.gateway.http import json_decoder, json_encoder
from kvnode.server.gateway.http.json_scanner import JsonError
from kvnode.server.gateway.http.json_schema import table_of
from tests.oracle import json_mapping as oracle

KINDS = (
    rpc_pb2.PutRequest,
    rpc_pb2.RangeRequest,
    rpc_pb2.TxnRequest,
    rpc_pb2.WatchRequest,
    rpc_pb2.LeaseGrantRequest,
    rpc_pb2.AlarmRequest,
    rpc_pb2.MemberAddRequest,
)
BODIES = [
    b'{"key":"Zm9v","value":"_-8","lease":"-5","prev_kv":true,"ignoreLease":false}',
    b'{"key":"Zg","range_end":"AA==","limit":1e2,"sort_order":"DESCEND","sortTarget":3}',
    b'{"compare":[{"result":"EQUAL","target":"VERSION","key":"Zg==","version":"3"}],'
    b'"success":[{"request_put":{"key":"YQ=="}},{"requestRange":{"key":"YQ=="}}],'
    b'"failure":[{"request_txn":{"success":[{"request_delete_range":{"key":"YQ=="}}]}}]}',
    b'{"create_request":{"key":"Zg==","start_revision":"5","filters":["NOPUT",1]}}',
    b'{"peerURLs":["http:\\/\\/a","\\u00e9\\ud83d\\ude00"],"is_learner":true}',
]


def seeds() -> list[bytes]:
    return [bytes([kind]) + body for kind in range(len(KINDS)) for body in BODIES]


def fuzz(data: bytes) -> None:
    if data:
        kind, body = KINDS[data[0] % len(KINDS)], data[1:]
        check_decoder(kind, body)
        check_encoder(kind, body)


def check_decoder(kind: type[protobuf.Message], body: bytes) -> None:
    table = table_of(kind.DESCRIPTOR)
    try:
        encoded = json_decoder.decode(table, body)
    except JsonError as error:
        if "exceeded max" not in str(error).encode().decode():
            with pytest.raises(JsonError):
                oracle.decode(kind, body)
        return
    message = kind.FromString(encoded)
    assert message == oracle.decode(kind, body), body
    text = json_encoder.encode(table, encoded)
    assert text == oracle.encode(message), body
    assert kind.FromString(json_decoder.decode(table, text)) == message, body


def check_encoder(kind: type[protobuf.Message], encoded: bytes) -> None:
    """Any bytes give valid JSON, or DecodeError."""
    with suppress(DecodeError):
        assert isinstance(json.loads(json_encoder.encode(table_of(kind.DESCRIPTOR), encoded)), dict)
