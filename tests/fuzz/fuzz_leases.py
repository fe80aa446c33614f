"""Fuzzes the lease request decoders against google.protobuf.

The first byte chooses the message.
"""

import re

from google.protobuf.message import DecodeError

from kvnode.base.codes import Kind
from kvnode.proto import rpc_pb2 as pb
from tests.ext import codec_probe

MESSAGES = {
    Kind.LEASE_GRANT: pb.LeaseGrantRequest,
    Kind.LEASE_REVOKE: pb.LeaseRevokeRequest,
    Kind.LEASE_KEEP_ALIVE: pb.LeaseKeepAliveRequest,
    Kind.LEASE_TIME_TO_LIVE: pb.LeaseTimeToLiveRequest,
    Kind.LEASE_CHECKPOINT: pb.LeaseCheckpointRequest,
}
KINDS = list(MESSAGES)
LONG_VARINT = re.compile(rb"[\x80-\xff]{9}")


def fuzz(data: bytes) -> None:
    if not data:
        return
    kind, body = KINDS[data[0] % len(KINDS)], data[1:]
    try:
        found = codec_probe.parse_lease(kind, body)
    except ValueError:
        found = None
    try:
        message = MESSAGES[kind].FromString(body)
    except DecodeError:
        message = None
    if found is None or message is None:
        # Go and this codec reject varints over 64 bits, but google.protobuf truncates them.
        assert found is None and (message is None or LONG_VARINT.search(body)), (kind, body)
        return
    if kind == Kind.LEASE_CHECKPOINT:
        assert found == [(point.ID, point.remaining_TTL) for point in message.checkpoints]
    elif kind == Kind.LEASE_GRANT:
        assert found == (message.ID, message.TTL, False)
        whole = pb.LeaseGrantRequest.FromString(codec_probe.complete_grant(body, 300, 2))
        assert (whole.ID or 300, max(message.TTL, 2)) == (message.ID or whole.ID, whole.TTL)
    else:
        assert found[0] == message.ID
        if kind == Kind.LEASE_TIME_TO_LIVE:
            assert found[2] == message.keys
