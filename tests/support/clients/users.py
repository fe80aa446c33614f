"""Calls the etcd API as a given user, on either kvnode or etcd."""

from typing import Any

import grpc
from google.protobuf.message import Message

from kvnode.client.credentials import Credentials
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.handlers.rpc_table import RPCS
from tests.support.clients.watch_stream import OWN_CONNECTION, open_channel

SECONDS = 20
E = "/etcdserverpb."
FLAGS = ("--bcrypt-cost=4",)  # the minimum cost, because tests log in often


class Server:
    """A connection to kvnode or etcd that can make calls as any user."""

    def __init__(
        self, port: int, tokens: dict[str, str] | None = None, tls: Credentials | None = None
    ) -> None:
        """Pass `tokens` to share logins with the connections to other members."""
        self.channel = open_channel(f"127.0.0.1:{port}", tls, [OWN_CONNECTION])
        self.tokens = {} if tokens is None else tokens
        self.tokens |= {"": "", "?": "abcdefghijklmnop.12"}

    def call(self, name: str, request: Message, user: str = "") -> Any:
        """Returns the first response, or (status, text) on error."""
        path = name if name.startswith("/") else E + name
        rpc = RPCS[path]
        data: Any = request.SerializeToString()
        if rpc.client_streams:
            make = self.channel.stream_stream
            data = iter([data])
        else:
            make = self.channel.unary_stream if rpc.server_streams else self.channel.unary_unary
        token = self.tokens.get(user)
        metadata = [("token", token)] if token else []
        method = make(path, response_deserializer=rpc.response.FromString)
        try:
            answer = method(data, timeout=SECONDS, metadata=metadata, wait_for_ready=True)
            if not rpc.server_streams:
                return answer
            first = next(answer)
            answer.cancel()
            return first
        except StopIteration:
            return None
        except grpc.RpcError as error:
            return error.code().value[0], error.details().replace("\xa0", " ")

    def log_in(self, user: str, password: str = "pw") -> Any:
        """Authenticates and keeps the token for this user's later calls."""
        request = pb.AuthenticateRequest(name=user, password=password)
        answer = self.call("Auth/Authenticate", request)
        if isinstance(answer, Message):
            self.tokens[user] = answer.token
            answer.token = "set"
        return answer

    def make_user(self, name: str, *rights: authpb.Permission, role: str = "") -> None:
        """Creates a user with the existing `role`, or with a new role named after the user."""
        self.done("Auth/UserAdd", pb.AuthUserAddRequest(name=name, password="pw"))
        if not role:
            role = name
            self.done("Auth/RoleAdd", pb.AuthRoleAddRequest(name=role))
        for right in rights:
            self.done(
                "Auth/RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name=role, perm=right)
            )
        self.done("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user=name, role=role))

    def done(self, name: str, request: Message, user: str = "root") -> Any:
        """Returns the response. Raises AssertionError if the call fails."""
        answer = self.call(name, request, user)
        assert isinstance(answer, Message), (name, request, answer)
        return answer

    def start_auth(self) -> None:
        """Creates the root user, enables authentication and logs in."""
        self.make_user("root")
        self.done("Auth/AuthEnable", pb.AuthEnableRequest())
        assert isinstance(self.log_in("root"), Message)


def both(key: bytes, end: bytes = b"") -> authpb.Permission:
    """Returns a read-write permission for a key or range."""
    return authpb.Permission(permType=authpb.Permission.READWRITE, key=key, range_end=end)
