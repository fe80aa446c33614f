"""Handlers of etcdserverpb.Auth: users, roles, and whether authentication is enabled.

Changes go through the Raft log, with passwords already hashed, and `_core/auth/users` applies them.
Queries read this member's database after a read index. Admission (`admission/admission`) has
decided whether the caller may use the RPC at all. The handlers decide whose records the caller may
see.
"""

import base64
from typing import Any

from google.protobuf.message import Message

from kvnode.base.codes import USER_NODE, USER_OLD, USER_UNKNOWN, Code, Grpc, Kind
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.auth.authenticator import Authenticator
from kvnode.server.gateway.handlers.calls import Reply, linearizable
from kvnode.server.gateway.handlers.errors import Refused, refusal
from kvnode.server.gateway.member.local_member import LocalMember

ROOT = "root"
ROOT_PERMISSION = authpb.Permission(permType=authpb.Permission.READWRITE, range_end=b"\0")
CHANGES = [kind for kind in Kind if kind.request.changes_auth]
"""The kinds of requests that go through the Raft log."""


def propose(kind: int, node: LocalMember, request: Message, reply: Reply) -> None:
    node.propose(kind, request.SerializeToString(), reply, reply.settle, reply.user, reply.author)


def propose_hashed(kind: int, node: LocalMember, request: Any, reply: Reply) -> None:
    """Replace the request's password with its hash, then propose the request."""

    def on_hash(hashed: bytes) -> None:
        request.ClearField("password")
        request.hashedPassword = base64.b64encode(hashed).decode()
        reply.run(propose, kind, node, request, reply)

    try:
        node.users.hash_password(request.password, reply, on_hash)
    except ValueError as error:
        raise Refused(Grpc.UNKNOWN, str(error), Code.AUTH_FAILED) from None


def user_add(node: LocalMember, request: rpcpb.AuthUserAddRequest, reply: Reply) -> None:
    """Add a user. With `no_password`, it can authenticate only with a certificate.

    A hash without a password is stored as it is. etcd would store that of the empty password.
    """
    if request.options.no_password or (request.hashedPassword and not request.password):
        request.ClearField("password")
        propose(Kind.USER_ADD, node, request, reply)
    else:
        propose_hashed(Kind.USER_ADD, node, request, reply)


def user_change_password(
    node: LocalMember, request: rpcpb.AuthUserChangePasswordRequest, reply: Reply
) -> None:
    """Change a password, which logs out all clients of that user."""
    submit = propose_hashed if request.password else propose
    submit(Kind.USER_CHANGE_PASSWORD, node, request, reply)


@linearizable
def status(node: LocalMember, request: rpcpb.AuthStatusRequest, reply: Reply) -> Message:
    enabled, revision = node.users.refresh_state()
    return rpcpb.AuthStatusResponse(header=node.header(), enabled=enabled, authRevision=revision)


@linearizable
def authenticate(node: LocalMember, request: rpcpb.AuthenticateRequest, reply: Reply) -> None:
    """Exchange a name and a password for a token."""
    node.users.log_in(
        request.name,
        request.password,
        reply,
        reply.then(lambda token, _: rpcpb.AuthenticateResponse(header=node.header(), token=token)),
    )


def identify(users: Authenticator, number: int) -> tuple[str, list[str]]:
    """Return a caller's name and roles. The node itself counts as root, and so does everyone while
    authentication is disabled."""
    enabled, _ = users.refresh_state()
    if not enabled or number == USER_NODE:
        return "", [ROOT]
    name = users.name_of(number & ~USER_OLD)
    user = users.user(name) if name else None
    if user is None:
        raise refusal(Code.USER_NOT_FOUND if number == USER_UNKNOWN else Code.INVALID_AUTH_TOKEN)
    return name, list(user.record.roles)


@linearizable
def user_get(node: LocalMember, request: rpcpb.AuthUserGetRequest, reply: Reply) -> Message:
    """Return a user's roles. Only root may look up other users."""
    name, roles = identify(node.users, reply.user)
    if ROOT not in roles and name != request.name:
        raise refusal(Code.PERMISSION_DENIED)
    user = node.users.user(request.name)
    if user is None:
        raise refusal(Code.USER_NOT_FOUND)
    return rpcpb.AuthUserGetResponse(header=node.header(), roles=user.record.roles)


@linearizable
def role_get(node: LocalMember, request: rpcpb.AuthRoleGetRequest, reply: Reply) -> Message:
    """Return a role's permissions. Users other than root may look up only their own roles."""
    _, roles = identify(node.users, reply.user)
    if ROOT not in roles and request.role not in roles:
        raise refusal(Code.PERMISSION_DENIED)
    role = node.users.role(request.role)
    if role is None:
        raise refusal(Code.ROLE_NOT_FOUND)
    permissions = [ROOT_PERMISSION] if request.role == ROOT else role.keyPermission
    return rpcpb.AuthRoleGetResponse(header=node.header(), perm=permissions)


@linearizable
def user_list(node: LocalMember, request: rpcpb.AuthUserListRequest, reply: Reply) -> Message:
    return rpcpb.AuthUserListResponse(header=node.header(), users=node.users.user_names())


@linearizable
def role_list(node: LocalMember, request: rpcpb.AuthRoleListRequest, reply: Reply) -> Message:
    return rpcpb.AuthRoleListResponse(header=node.header(), roles=node.users.role_names())
