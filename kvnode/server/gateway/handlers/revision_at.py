"""The handler of kvnodepb.History. `_core/mvcc/revision_times` finds the revision of a time."""

from google.protobuf.message import Message

from kvnode._core.state.backup_names import backup_names
from kvnode.base.codes import Code
from kvnode.base.system.clock import wall_us
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.handlers.calls import Reply
from kvnode.server.gateway.handlers.errors import refusal
from kvnode.server.gateway.member.local_member import LocalMember


def revision_at(node: LocalMember, request: kvnodepb.RevisionAtRequest, reply: Reply) -> None:
    """Report the revision at a point in time. It is found by a Range that returns no keys."""
    now_ms = wall_us() // 1000

    def report(body: bytes) -> Message:
        response = rpcpb.RangeResponse.FromString(body)
        if request.now:
            identity = _report_now(node, response.header, now_ms)
            if request.backups:
                identity.backups.extend(_backup_names(node))
            return identity
        return kvnodepb.RevisionAtResponse(header=response.header, revision=response.revision)

    read = rpcpb.RangeRequest(key=b"\0", count_only=True)
    if not request.now:
        read.time_ms = request.time_ms or -1  # In a Range, time 0 would mean now.
    node.read(read.SerializeToString(), reply.then(report))


def _backup_names(node: LocalMember) -> list[bytes]:
    reader = node.snapshot()
    if isinstance(reader, Code):
        raise refusal(reader)
    return backup_names(reader)


def _report_now(
    node: LocalMember, header: rpcpb.ResponseHeader, now_ms: int
) -> kvnodepb.RevisionAtResponse:
    """Describe the store after a linearizable read, so that a recovery has been applied."""
    table = node.member_table()
    # An ID of 0 means a store of format 2, which has none. A backup would then file this store
    # under its cluster ID. The real ID comes soon, and clients repeat the call after UNAVAILABLE.
    if table.awaits_store_id:
        raise refusal(Code.UNAVAILABLE, "the store is waiting for its ID")
    response = kvnodepb.RevisionAtResponse(header=header, revision=header.revision, now_ms=now_ms)
    if table.store_id is not None:
        response.store_id, response.store_id_from_upgrade = table.store_id
    return response
