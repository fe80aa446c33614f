"""The handler of kvnodepb.History. `_core/mvcc/revision_times` finds the revision of a time."""

from __future__ import annotations

from google.protobuf.message import Message

from kvnode.api.calls import Reply
from kvnode.api.node import NodeInterface
from kvnode.base.system.clock import wall_us
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as rpcpb


def revision_at(node: NodeInterface, request: kvnodepb.RevisionAtRequest, reply: Reply) -> None:
    """Report the revision at a time. A Range at that time finds it, and returns no keys."""
    now_ms = wall_us() // 1000 if request.now else 0

    def report(body: bytes) -> Message:
        found = rpcpb.RangeResponse.FromString(body)
        revision = found.header.revision if request.now else found.revision
        return kvnodepb.RevisionAtResponse(header=found.header, revision=revision, now_ms=now_ms)

    read = rpcpb.RangeRequest(key=b"\0", count_only=True)
    if not request.now:
        read.time_ms = request.time_ms or -1  # In a Range, time 0 would mean now.
    node.read(read.SerializeToString(), reply.then(report))
