"""Routes etcd's methods to their implementations, on a gateway's gRPC server.

The frequent methods go to `handlers/grpc_kv`, and the rest to those in `handlers/routes`. The
watch and lease services add their own routes. The sockets belong to `listener`.
"""

import math

from kvnode.base.codes import STATUS, Code, Kind
from kvnode.base.limits import PUBLISH_MESSAGE_BYTES_MAX
from kvnode.base.system.clock import random_u64
from kvnode.config.node_config import Config
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.context.turns import QUIET_SECONDS, TurnScheduler
from kvnode.server.gateway.dispatch.dispatcher import Dispatcher
from kvnode.server.gateway.grpc.connection import Http2
from kvnode.server.gateway.handlers.grpc_kv import METHODS, KvMethods
from kvnode.server.gateway.handlers.routes import ALWAYS_SERVED, attach
from kvnode.server.gateway.member.local_member import LocalMember
from kvnode.server.gateway.responses.responses import GrpcResponseWriter

END_STREAMS_SECONDS = 0.2


def lease_ttl_min(config: Config) -> int:
    """Return 1.5 election timeouts in seconds, so that no lease expires during an election."""
    ticks = 3 * (config.election_timeout // config.heartbeat_interval) // 2
    return math.ceil(ticks * config.heartbeat_interval / 1000)


class GrpcServices:
    """The gRPC services of one gateway. It also implements `local_calls.LocalServices`."""

    def __init__(
        self,
        config: Config,
        http2: Http2,
        writer: GrpcResponseWriter,
        dispatcher: Dispatcher,
        turns: TurnScheduler,
        cluster: ClusterView,
        node: LocalMember,
    ) -> None:
        self.http2 = http2
        self.turns = turns
        self.cluster = cluster
        self.leaderless_seconds_max = 3 * config.stall_seconds
        self.leaderless_since: float | None = None
        self.open_local = http2.open_local
        self.request_turn = turns.soon
        self.kv = KvMethods(writer, dispatcher, self.wake)
        dispatcher.proposer.complete_grants(random_u64(), lease_ttl_min(config))
        for path, number, streams in METHODS:
            http2.routes.add(path, self.kv, number, server_streams=streams)
        publish_bytes_max = min(PUBLISH_MESSAGE_BYTES_MAX, config.gateway_budget.client)
        http2.routes.allow_large(Kind.PUBLISH.request.rpc, publish_bytes_max)
        self.health = attach(http2, node, self)
        http2.routes.keep_open(ALWAYS_SERVED)
        turns.when_draining(self.health.drain, self.drain)
        turns.drain_while(lambda: not http2.idle)

    def start(self) -> None:
        self.turns.every(QUIET_SECONDS, self.update_leader)

    def wake(self) -> None:
        """Schedule a turn for new requests. A socket read does so itself when it finishes."""
        if not self.http2.reading:
            self.turns.soon()

    def drain(self) -> None:
        """Refuse new calls. As in etcd, streams that would never end are ended shortly."""
        self.http2.drain()
        self.turns.loop.call_later(END_STREAMS_SECONDS, self._finish_drain)

    def _finish_drain(self) -> None:
        self.http2.end_streams(*STATUS[Code.STOPPED])
        self.http2.finish_drain()  # an idle client may never answer, and must not delay the stop

    def update_leader(self) -> None:
        """Without a leader, refuse new calls that require one. As in etcd, open streams that
        require one end after three election timeouts."""
        now = self.turns.loop.time()
        if self.cluster.leader():
            self.leaderless_since = None
            self.http2.set_leader(True)
        elif self.leaderless_since is None:
            self.leaderless_since = now
            self.http2.set_leader(False, end_streams=False)
        elif now - self.leaderless_since > self.leaderless_seconds_max:
            self.http2.set_leader(False)
