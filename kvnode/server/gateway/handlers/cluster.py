"""Handlers of etcdserverpb.Cluster: listing and changing the members.

Any member accepts a change, forwards it to the leader, and responds once it has applied the change
itself. The rules are in server/consensus/membership/proposer. As in etcd, the headers carry no
revision.
"""

from collections.abc import Sequence
from typing import Any

from kvnode.base.codes import Code
from kvnode.base.connections.authors import UNKNOWN, USER
from kvnode.base.connections.ports import SCHEMES, parse_url
from kvnode.base.errors import ConfigError
from kvnode.net.members import Member, MemberOp
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.handlers.calls import Handler, Reply
from kvnode.server.gateway.handlers.errors import refusal
from kvnode.server.gateway.member.local_member import LocalMember


def fields_of(member: Member, native: bool = False) -> dict[str, Any]:
    """Return the fields of a Member message. Native clients also get the native URLs."""
    fields = {
        "ID": member.id,
        "name": member.name,
        "isLearner": member.learner,
        "peerURLs": member.peer_urls,
        "clientURLs": member.client_urls,
    }
    if native:
        fields["zmqURLs"] = member.zmq_urls
    return fields


def shared_fields(node: LocalMember, native: bool = False) -> dict[str, Any]:
    """Return the fields that all responses of this service share."""
    header = node.header()
    header.ClearField("revision")
    return {"header": header, "members": [fields_of(row, native) for row in node.members()]}


def responder(node: LocalMember, response: Handler) -> Handler:
    """Return a function that builds a `response` with only the shared fields."""
    return lambda _: response(**shared_fields(node))


def check_urls(urls: Sequence[str]) -> tuple[str, ...]:
    """Return the peer URLs sorted. Raises Refused if there are none or one is invalid."""
    try:
        for url in urls:
            parse_url(url, SCHEMES)
    except ConfigError:
        raise refusal(Code.MEMBER_BAD_URLS) from None
    if not urls:
        raise refusal(Code.MEMBER_BAD_URLS)
    return tuple(sorted(urls))


def change_author(node: LocalMember, reply: Reply) -> bytes:
    """Return the author of a change: the user, or else the author of the connection."""
    if reply.user:
        auth_enabled, _ = node.users.refresh_state()
        if auth_enabled and (name := node.users.name_of(reply.user)):
            return USER + name.encode()
    return reply.author or UNKNOWN


def request_change(
    node: LocalMember, reply: Reply, op: MemberOp, member: int, row: Member | None, then: Handler
) -> None:
    """Request a change, and respond with `then(the member's id)` or with the leader's refusal.

    The refusal's detail names the unhealthy members. But etcd's clients recognize an error by its
    whole text, so they get only that. They are built on gRPC's libraries, such as `grpc-go`.
    """
    needs_etcd_text = "grpc-" in reply.user_agent

    def done(code: int, result: int | bytes) -> None:
        if code != Code.OK and isinstance(result, bytes) and not needs_etcd_text:
            reply.settle(code, result)
        else:
            reply.then(then)(code, result)

    node.change_member(op, member, row, done, change_author(node, reply))


def member_list(
    node: LocalMember, request: rpcpb.MemberListRequest, reply: Reply, native: bool = False
) -> None:
    """List the members. The native response extends etcd's and can be decoded as etcd's."""
    response = kvnodepb.MemberListResponse if native else rpcpb.MemberListResponse
    done = reply.then(lambda: response(**shared_fields(node, native)))
    if request.linearizable:
        node.wait_read_index(done)
    else:
        done(Code.OK)


def member_add(node: LocalMember, request: rpcpb.MemberAddRequest, reply: Reply) -> None:
    """Add a member with a new id. It joins when it is started with these URLs.

    As in etcd, the response shows a learner only if the request asked for one, because scripts
    depend on that. `member_list` shows the member as a learner until it can vote.
    """
    row = Member(id=0, name="", peer_urls=check_urls(request.peerURLs), learner=request.isLearner)

    def respond(member: int) -> rpcpb.MemberAddResponse:
        fields = shared_fields(node)
        added = fields_of(row._replace(id=member))
        others = [row for row in fields["members"] if row["ID"] != member]
        fields["members"] = sorted([*others, added], key=lambda entry: entry["ID"])
        return rpcpb.MemberAddResponse(member=added, **fields)

    request_change(node, reply, MemberOp.ADD, row.id, row, respond)


def member_remove(node: LocalMember, request: rpcpb.MemberRemoveRequest, reply: Reply) -> None:
    """Remove a member. It exits when it learns of its removal."""
    respond = responder(node, rpcpb.MemberRemoveResponse)
    request_change(node, reply, MemberOp.REMOVE, request.ID, None, respond)


def member_update(node: LocalMember, request: rpcpb.MemberUpdateRequest, reply: Reply) -> None:
    """Replace a member's peer URLs."""
    row = Member(id=request.ID, name="", peer_urls=check_urls(request.peerURLs))
    if not row.id:
        raise refusal(Code.MEMBER_NOT_FOUND)
    respond = responder(node, rpcpb.MemberUpdateResponse)
    request_change(node, reply, MemberOp.UPDATE, row.id, row, respond)


def member_promote(node: LocalMember, request: rpcpb.MemberPromoteRequest, reply: Reply) -> None:
    """Turn a learner that has caught up into a voter."""
    respond = responder(node, rpcpb.MemberPromoteResponse)
    request_change(node, reply, MemberOp.PROMOTE, request.ID, None, respond)
