"""Maps RPCs to their Python handlers, for gRPC and for the native protocol.

KV, Watch and Lease are compiled and are registered elsewhere. The body of a native request is the
message of the matching RPC and goes to the same handler, so both protocols behave alike.
"""

from collections.abc import Callable
from functools import partial

from kvnode.base.codes import REQUESTS, Code, Kind
from kvnode.base.connections.authors import ClientIdentity
from kvnode.base.connections.source_address import SocketAddress
from kvnode.server.gateway.context.callers import Done
from kvnode.server.gateway.grpc.python_calls import InProcessStreams
from kvnode.server.gateway.handlers import (
    auth,
    cluster,
    load,
    locks,
    maintenance,
    owned_leases,
    reflection,
    revision_at,
    upgrade,
)
from kvnode.server.gateway.handlers.calls import Handler, Reply, serve
from kvnode.server.gateway.handlers.errors import Refused
from kvnode.server.gateway.handlers.grpc_health import HealthService
from kvnode.server.gateway.handlers.local_calls import LocalServices
from kvnode.server.gateway.handlers.rpc_table import RPCS
from kvnode.server.gateway.member.local_member import LocalMember

HANDLERS: dict[int, Handler] = {
    Kind.STATUS: maintenance.status,
    Kind.ALARM: maintenance.alarm,
    Kind.DEFRAG: maintenance.defragment,
    Kind.HASH: maintenance.hash_all,
    Kind.HASH_KV: maintenance.hash_kv,
    Kind.SNAPSHOT: maintenance.snapshot,
    Kind.MOVE_LEADER: maintenance.move_leader,
    Kind.DOWNGRADE: maintenance.downgrade,
    Kind.RECORD_BACKUP: partial(auth.propose, Kind.RECORD_BACKUP),
    Kind.REVISION_AT: revision_at.revision_at,
    Kind.OWNED_LEASES: owned_leases.list_page,
    Kind.UPGRADE_STATUS: upgrade.status,
    Kind.UPGRADE_FINISH: upgrade.finish,
    Kind.LOAD_REPORT: load.report,
    Kind.LOAD_LIMIT: load.limit,
    Kind.MEMBER_LIST: cluster.member_list,
    Kind.MEMBER_ADD: cluster.member_add,
    Kind.MEMBER_REMOVE: cluster.member_remove,
    Kind.MEMBER_UPDATE: cluster.member_update,
    Kind.MEMBER_PROMOTE: cluster.member_promote,
    **{kind: partial(auth.propose, kind) for kind in auth.CHANGES},
    Kind.END_SESSIONS: partial(auth.propose, Kind.END_SESSIONS),
    Kind.USER_ADD: auth.user_add,
    Kind.USER_CHANGE_PASSWORD: auth.user_change_password,
    Kind.AUTH_STATUS: auth.status,
    Kind.AUTHENTICATE: auth.authenticate,
    Kind.USER_GET: auth.user_get,
    Kind.USER_LIST: auth.user_list,
    Kind.ROLE_GET: auth.role_get,
    Kind.ROLE_LIST: auth.role_list,
}
"""Each is called as handler(node, request, reply)."""

NATIVE_HANDLERS: dict[int, Handler] = {
    **{kind: handler for kind, handler in HANDLERS.items() if not REQUESTS[kind].streams},
    Kind.STATUS: partial(maintenance.status, native=True),
    Kind.DEFRAG: partial(maintenance.defragment, native=True),
    Kind.MEMBER_LIST: partial(cluster.member_list, native=True),
}

ALWAYS_SERVED: tuple[str, ...] = (
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Maintenance/Status",
    *(path for path in RPCS if path.startswith(("/grpc.reflection", "/kvnodepb.Load"))),
)
"""The RPCs that a member serves while it refuses clients. Range is one because a learner serves
serializable reads. The health service is not, as in etcd, so load balancers avoid the member."""


def attach(router: InProcessStreams, node: LocalMember, services: LocalServices) -> HealthService:
    """Register all gRPC handlers. Return the health service, which is drained at shutdown."""
    for kind, handler in HANDLERS.items():
        serve(router, REQUESTS[kind].rpc, partial(handler, node))
    health = HealthService()
    for path, rpc in RPCS.items():
        if rpc.service in ("v3lockpb.Lock", "v3electionpb.Election"):
            serve(router, path, partial(locks.handle, services, rpc.name.lower()))
        elif rpc.service == "grpc.health.v1.Health":
            serve(router, path, getattr(health, rpc.name.lower()))
        elif rpc.name == "ServerReflectionInfo":
            serve(router, path, partial(reflection.handle, rpc.response))
    return health


class NativeReply(Reply):
    """The response side of a native request, which is always unary."""

    def __init__(
        self, done: Done, client: ClientIdentity, peer: Callable[[], SocketAddress]
    ) -> None:
        self.done = done
        self.client = client
        self._peer = peer

    @property
    def user_agent(self) -> str:
        return ""

    def peer(self) -> SocketAddress:
        return self._peer()

    def end(self, response: bytes, code: int = Code.OK) -> None:
        if self.open:
            self.open = False
            self.done(code, response)

    def settle(self, code: int, body: bytes) -> None:
        self.end(body, code)

    def refuse(self, refused: Refused) -> None:
        self.end(refused.detail.encode(), refused.code)


def serve_native(
    node: LocalMember,
    kind: int,
    body: bytes,
    done: Done,
    client: ClientIdentity,
    peer: Callable[[], SocketAddress],
) -> NativeReply:
    """Handle a request of a kind in NATIVE_HANDLERS. `done` is called once, whatever the body."""
    handler = partial(NATIVE_HANDLERS[kind], node)
    reply = NativeReply(done, client, peer)
    reply.handle(REQUESTS[kind].rpc, handler, body)
    return reply
