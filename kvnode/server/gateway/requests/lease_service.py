"""Forwards keep-alives and lease queries to consensus. Caller: server/gateway/gateway.

`_core/gateway/lease_calls` batches the requests of a turn, and this module sends one frame per
kind.

Invariants:
  1. Pending requests are sent again when consensus restarts or the leader changes.
  2. From its first keep-alive on, the gateway writes a heartbeat every QUIET_SECONDS. The
     lessor pauses its clock while the heartbeat is missing (state/lessor.py).
  3. Without lease requests, a turn only checks a flag.
"""

from __future__ import annotations

from kvnode._core.admission.admission import Admission
from kvnode._core.gateway.lease_calls import METHODS, LeaseCalls
from kvnode._core.http2.connection import Http2
from kvnode._core.shared.counters import GATEWAY_LIVENESS, TERM, SharedCounters
from kvnode.base.codes import Code, Kind
from kvnode.base.system.clock import monotonic_us
from kvnode.net.frames import Frame
from kvnode.server.gateway.cluster_view import ClusterView
from kvnode.server.gateway.database_view import DatabaseView
from kvnode.server.gateway.links import ReconnectingLink
from kvnode.server.gateway.turns import QUIET_SECONDS, TurnScheduler

FRAME_OF = {
    Kind.LEASE_KEEP_ALIVE: Frame.KEEP_ALIVE,
    Kind.LEASE_TIME_TO_LIVE: Frame.LEASE_TIMES,
    Kind.LEASE_LEASES: Frame.LEASE_IDS,
}
LEASE_RESPONSES = frozenset({Frame.KEPT, Frame.LEASE_TIMES_OK, Frame.LEASE_IDS_OK})


class LeaseService:
    """The lease RPCs that the lessor serves."""

    def __init__(
        self,
        http2: Http2,
        turns: TurnScheduler,
        view: DatabaseView,
        counters: SharedCounters,
        consensus: ReconnectingLink,
        cluster: ClusterView,
        admission: Admission,
    ) -> None:
        self.turns = turns
        self.view = view
        self.counters = counters
        self.consensus = consensus
        self.cluster = cluster
        self.calls = LeaseCalls(
            http2, turns.soon, admission, cluster=cluster.id, member=cluster.member
        )
        self.sends_heartbeats = False
        self.ticks: list[tuple[float, int]] = []
        """The time of each recent tick, and the token that the next request got."""
        for path, number, streams in METHODS:
            http2.route(path, self.calls, number, client_streams=streams, server_streams=streams)

    def turn(self) -> None:
        """Send the queued requests, and finish those that waited for the database."""
        calls = self.calls
        view = self.view
        if calls.keep_alives and not self.sends_heartbeats:
            self.sends_heartbeats = True
            slot = GATEWAY_LIVENESS + view.number
            self.turns.every(QUIET_SECONDS, lambda: self.counters.set(slot, monotonic_us()))
        reader = view.snapshot()
        for kind, payload in calls.take_requests(reader, self.counters.get(TERM)):
            self.consensus.send(FRAME_OF[Kind(kind)], payload)
        if calls.wants_turn:
            calls.serve_replies(view.snapshot(newest=True))

    def send_again(self) -> None:
        for kind, payload in self.calls.requests_to_resend():
            self.consensus.send(FRAME_OF[Kind(kind)], payload)

    def tick(self) -> None:
        """Fail the requests that are older than etcd's request timeout. Called once a second."""
        if not self.cluster.has_peers:
            return
        if not self.calls.open_count:
            self.ticks.clear()
            return
        now = self.turns.loop.time()
        self.ticks.append((now, self.calls.next_token))
        overdue = [
            token for ticked_at, token in self.ticks if now - ticked_at > self.cluster.timeout
        ]
        if overdue:
            del self.ticks[: len(overdue)]
            self.calls.give_up(overdue[-1], Code.TIMEOUT)  # all requests with a lower token
            self.turns.soon()

    def check(self) -> None:
        """Assert the invariants. For tests."""
        self.calls.check()
        tokens = [token for _, token in self.ticks] + [self.calls.next_token]
        assert tokens == sorted(tokens), "lease requests would time out in the wrong order"
