"""The handler of kvnodepb.History. `_core/mvcc/eras` finds the revision of a time."""

from __future__ import annotations

import time

from google.protobuf.message import Message

from kvnode.api.calls import Reply
from kvnode.api.node import Node
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as rpcpb


def revision_at(node: Node, request: kvnodepb.RevisionAtRequest, reply: Reply) -> None:
    """Read nothing at that time, and report the revision that was read."""
    now_ms = time.time_ns() // 1_000_000 if request.now else 0

    def report(body: bytes) -> Message:
        found = rpcpb.RangeResponse.FromString(body)
        revision = found.header.revision if request.now else found.revision
        return kvnodepb.RevisionAtResponse(header=found.header, revision=revision, now_ms=now_ms)

    read = rpcpb.RangeRequest(key=b"\0", count_only=True)
    if not request.now:
        read.time_ms = request.time_ms or -1        # In a Range, time 0 would mean now.
    node.read(read.SerializeToString(), reply.then(report))
