"""Fuzzes JSON request bodies: the input must round-trip or raise JsonError.

The first byte chooses the message.
"""

from __future__ import annotations

from google.protobuf import json_format

from kvnode.api.http import json_mapping
from kvnode.api.http.json_mapping import JsonError
from kvnode.proto import rpc_pb2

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
    if not data:
        return
    kind, body = KINDS[data[0] % len(KINDS)], data[1:]
    try:
        message = json_mapping.decode(kind, body)
    except JsonError as error:
        str(error).encode()
        return
    text = json_mapping.encode(message)
    assert json_mapping.decode(kind, text.encode()) == message, (body, text)
    assert json_format.Parse(text, kind()) == message, (body, text)
    assert "".join(json_mapping.encode_chunks(message)) == text
