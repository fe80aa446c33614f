"""Handlers of etcdserverpb.Maintenance.

Responses have a header only where etcd 3.7 sends one, with the same fields filled in.
"""

import re

from google.protobuf.message import Message

from kvnode import __version__
from kvnode.base.codes import STATUS, Code, Grpc, Kind
from kvnode.base.text.phrases import IN_QUARANTINE
from kvnode.base.versions import ETCD_CLUSTER_VERSION, ETCD_STORAGE_VERSION, ETCD_VERSION
from kvnode.net.members import MemberOp
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.handlers.calls import Reply, linearizable
from kvnode.server.gateway.handlers.errors import Refused, refusal
from kvnode.server.gateway.maintenance.hash_queue import HashOfKeys
from kvnode.server.gateway.member.local_member import LocalMember

_VERSION = re.compile(r"(\d{1,18})\.(\d{1,18})(\.\d+(-[\w.-]+)?(\+[\w.-]+)?)?", re.ASCII)


def alarm_text(alarm: int, member: int) -> str:
    """Format an alarm as etcd's Status does, in Go's text form of AlarmMember."""
    known = rpcpb.AlarmType.DESCRIPTOR.values_by_number.get(alarm)
    return f"memberID:{member}  alarm:{known.name if known else alarm}"


def status(
    node: LocalMember, request: rpcpb.StatusRequest, reply: Reply, native: bool = False
) -> Message:
    """Describe this member, without a read index. Native clients see kvnode's own version."""
    # The header comes first because it waits until acknowledged writes are in the database.
    header = node.header()
    own = node.status()
    errors = [] if own.leader else [STATUS[Code.NO_LEADER][1]]
    errors += [alarm_text(*alarm) for alarm in own.alarms]
    if own.quarantine:
        errors.append(f"{IN_QUARANTINE}: {own.quarantine}")
    errors += own.warnings
    oldest_revision, oldest_time_ms = node.history_start() if request.history else (0, 0)
    return rpcpb.StatusResponse(
        header=header,
        version=__version__ if native else ETCD_VERSION,
        dbSize=own.db_bytes,
        leader=own.leader,
        raftIndex=own.committed_index,
        raftTerm=own.term,
        raftAppliedIndex=own.applied_index,
        errors=errors,
        dbSizeInUse=own.db_used_bytes,
        isLearner=own.learner,
        storageVersion=own.downgrade or ETCD_STORAGE_VERSION,
        dbSizeQuota=own.quota_bytes,
        downgradeInfo={"enabled": bool(own.downgrade), "targetVersion": own.downgrade},
        oldest_revision=oldest_revision,
        oldest_time_ms=oldest_time_ms,
    )


def alarm(node: LocalMember, request: rpcpb.AlarmRequest, reply: Reply) -> None:
    """Raise or clear an alarm through the Raft log, or list the active alarms."""
    if request.action == request.GET:
        list_alarms(node, request, reply)
    elif request.action in request.AlarmAction.values():
        node.propose(Kind.ALARM, request.SerializeToString(), reply, reply.settle, reply.user)
    else:
        # etcd 3.7 exits here, but the mistake is the client's.
        raise Refused(Grpc.INVALID_ARGUMENT, "kvnode: unknown alarm action")


@linearizable
def list_alarms(node: LocalMember, request: rpcpb.AlarmRequest, reply: Reply) -> Message:
    response = rpcpb.AlarmResponse(header=node.header())
    for alarm, member in node.status().alarms:
        if request.alarm in (rpcpb.NONE, alarm):
            response.alarms.add(memberID=member, alarm=alarm)
    return response


def defragment(node: LocalMember, request: Message, reply: Reply, native: bool = False) -> None:
    """Respond once the new database is in use. Only native clients get a header."""

    def done(code: int, detail: bytes) -> None:
        response = rpcpb.DefragmentResponse(header=node.header() if native else None)
        reply.settle(code, detail if code else response.SerializeToString())

    node.log_call("a client asked for a defragmentation", reply, {})
    node.defragment(reply, done)


def _header_of(node: LocalMember, result: HashOfKeys) -> rpcpb.ResponseHeader:
    header = node.header()
    header.revision = result.current_revision
    return header


def hash_all(node: LocalMember, request: Message, reply: Reply) -> None:
    """Compute a CRC of all stored data. It is comparable between members, but not with etcd."""

    def respond(result: HashOfKeys) -> Message:
        return rpcpb.HashResponse(header=_header_of(node, result), hash=result.crc)

    node.hash_keys(revision=0, whole=True, caller=reply, done=reply.then(respond))


def hash_kv(node: LocalMember, request: rpcpb.HashKVRequest, reply: Reply) -> None:
    """Compute the CRC of the history up to a revision. It equals etcd's for the same history."""

    def respond(result: HashOfKeys) -> Message:
        return rpcpb.HashKVResponse(
            header=_header_of(node, result),
            hash=result.crc,
            compact_revision=result.compact_revision,
            hash_revision=result.revision,
        )

    node.hash_keys(request.revision, whole=False, caller=reply, done=reply.then(respond))


def snapshot(node: LocalMember, request: Message, reply: Reply) -> None:
    """Stream this member's state as an etcd database file, then the file's SHA-256. As in etcd,
    there is no read index, so this works without a leader."""
    node.log_call("a client asked for a snapshot", reply, {})
    stop_waiting = node.wait_to_export(lambda: reply.run(_send_snapshot, node, reply))
    reply.when_disconnected(stop_waiting)


def _send_snapshot(node: LocalMember, reply: Reply) -> None:
    def send_chunks() -> None:
        assert export is not None
        while reply.open and reply.call.send_window() > 0:
            chunk = export.take()
            if chunk is None:
                return
            if chunk.code != Code.OK:
                detail = f"the snapshot was interrupted ({chunk.why}): take it again"
                reply.refuse(refusal(chunk.code, detail))
            elif not chunk.data:
                reply.finish()
            else:
                reply.send(
                    rpcpb.SnapshotResponse(
                        remaining_bytes=chunk.remaining,
                        blob=chunk.data,
                        version=ETCD_STORAGE_VERSION,
                    )
                )

    export = node.export(send_chunks)
    if export is None:
        raise refusal(Code.UNAVAILABLE, "no snapshot can be taken now: try again later")
    reply.call.when_writable(send_chunks)
    reply.when_disconnected(export.cancel)


def move_leader(node: LocalMember, request: rpcpb.MoveLeaderRequest, reply: Reply) -> None:
    """Transfer leadership and respond once the target leads. Only the leader accepts this."""
    node.log_call("a client asked to transfer leadership", reply, {"to": f"{request.targetID:x}"})
    done = reply.then(lambda _: rpcpb.MoveLeaderResponse())
    if request.targetID == node.member_id == node.status().leader:
        done(Code.OK, request.targetID)
    else:
        node.change_member(MemberOp.MOVE_LEADER, request.targetID, row=None, done=done)


@linearizable
def downgrade(node: LocalMember, request: rpcpb.DowngradeRequest, reply: Reply) -> None:
    """Validate or change the etcd version that the cluster reports. No storage format changes."""
    current = node.status().downgrade
    if request.action in (request.VALIDATE, request.ENABLE):
        target = _downgrade_target(request.version, current)
    elif request.action == request.CANCEL:
        target = ""
    else:
        raise Refused(Grpc.UNKNOWN, "etcdserver: unknown method")
    version = (current or ETCD_CLUSTER_VERSION).rpartition(".")[0]
    done = reply.then(lambda _: rpcpb.DowngradeResponse(header=node.header(), version=version))
    if request.action == request.VALIDATE or target == current:
        done(Code.OK, b"")
    else:
        checked = rpcpb.DowngradeRequest(action=request.action, version=target)
        node.propose(
            Kind.DOWNGRADE, checked.SerializeToString(), reply, done, reply.user, reply.author
        )


def _downgrade_target(requested: str, current: str) -> str:
    """Return a requested version such as "3.6" as "3.6.0", or raise Refused with etcd's error.

    `current` is the target of the downgrade in progress, or "".
    """
    major, minor, _ = map(int, (current or ETCD_CLUSTER_VERSION).split("."))
    wanted = _VERSION.fullmatch(requested)
    if wanted is None:
        raise Refused(Grpc.INVALID_ARGUMENT, "etcdserver: wrong downgrade target version format")
    if (int(wanted[1]), int(wanted[2])) != (major, minor - 1):
        raise Refused(Grpc.INVALID_ARGUMENT, "etcdserver: invalid downgrade target version")
    if current:
        raise Refused(
            Grpc.FAILED_PRECONDITION, "etcdserver: cluster has a downgrade job in progress"
        )
    return f"{major}.{minor - 1}.0"
