"""Forwards keep-alives and lease queries to consensus.

They don't go through the Raft log. The leader's lessor (state/lessor.py) keeps each lease's
remaining time in memory, and answers them.

`lease_calls` batches the requests of a turn, and this module sends one frame per kind.

Invariants:
  1. A request is sent again when consensus restarts, the leader changes, or the response is
     overdue. That ends at its deadline, or when its callers have left.
  2. From its first keep-alive on, the gateway writes a process heartbeat every QUIET_SECONDS. The
     lessor pauses its clock while the heartbeat is missing. Otherwise a frozen gateway would let
     leases expire whose keep-alives wait in its sockets. The heartbeat is in shared memory, so this
     covers only the gateways of the member that leads. If the gateway dies, the pause lasts until
     its successor serves clients.
  3. Without lease requests, a turn of the gateway only checks `calls.wants_turn`.
  4. A keep-alive waits at most GATHER_SECONDS for others to share its frame.
"""

from asyncio import TimerHandle
from math import inf

from kvnode._core.shared.counters import GATEWAY_LIVENESS, TERM, SharedCounters, gateway_slot
from kvnode.base.codes import Code, Kind
from kvnode.net.frames import DEADLINE, Frame
from kvnode.server.gateway.admission.admission import Admission
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.context.database_view import DatabaseView
from kvnode.server.gateway.context.links import ReconnectingLink
from kvnode.server.gateway.context.turns import QUIET_SECONDS, TurnScheduler
from kvnode.server.gateway.grpc.connection import Http2
from kvnode.server.gateway.leases.lease_calls import METHODS, LeaseCalls

FRAME_OF: dict[int, Frame] = {
    Kind.LEASE_KEEP_ALIVE: Frame.KEEP_ALIVE,
    Kind.LEASE_TIME_TO_LIVE: Frame.LEASE_TIMES,
    Kind.LEASE_LEASES: Frame.LEASE_IDS,
}
LEASE_RESPONSES = frozenset({Frame.KEPT, Frame.LEASE_TIMES_OK, Frame.LEASE_IDS_OK})
OVERDUE_SECONDS = 0.5
GATHER_SECONDS = 0.01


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
        self.gather_timer: TimerHandle | None = None
        for path, number, streams in METHODS:
            http2.routes.add(
                path, self.calls, number, client_streams=streams, server_streams=streams
            )

    def turn(self) -> None:
        """Send the queued requests, and finish those that waited for the database."""
        calls = self.calls
        view = self.view
        if calls.keep_alives and not self.sends_heartbeats:
            self.sends_heartbeats = True
            self.turns.every(QUIET_SECONDS, self._send_heartbeat)
        # The database has the permissions. Its revision and the term go into the response headers.
        reader = view.snapshot()
        deadline = self._deadline()
        for kind, payload in calls.take_requests(reader, self.counters.get(TERM), deadline):
            self.consensus.send(FRAME_OF[kind], DEADLINE.pack(deadline), payload)
        self._limit_gathering()
        if calls.wants_turn:
            # A reply waits until the database has reached the index that the lessor has named.
            calls.serve_replies(view.snapshot())

    def _limit_gathering(self) -> None:
        """Keep a timer running exactly while keep-alives wait for others (invariant 4)."""
        if not self.calls.is_gathering():
            if self.gather_timer is not None:
                self.gather_timer.cancel()
                self.gather_timer = None
        elif self.gather_timer is None:
            self.gather_timer = self.turns.loop.call_later(GATHER_SECONDS, self._stop_gathering)

    def _stop_gathering(self) -> None:
        self.gather_timer = None
        self.calls.stop_gathering()

    def _send_heartbeat(self) -> None:
        now_us = int(self.turns.loop.time() * 1e6)
        self.counters.set(gateway_slot(GATEWAY_LIVENESS, self.view.number), now_us)

    def _deadline(self) -> float:
        """Return the deadline of a new request.

        A pause of the gateway shortens only those of writes. A late keep-alive undoes no write,
        while a refused one can cost a client its lease.
        """
        return self.turns.loop.time() + self.cluster.request_timeout()

    def send_again(self, deadline_max: float = inf) -> None:
        """Fail the requests that have expired or have no caller, and resend the others.

        deadline_max: resend only those with a deadline up to this one. All requests have the same
            timeout, so these are the older ones.
        """
        if not self.calls.open_count:
            return
        self.calls.give_up(self.turns.loop.time(), Code.TIMEOUT)
        for kind, payload, deadline in self.calls.requests_to_resend():
            if deadline <= deadline_max:
                self.consensus.send(FRAME_OF[kind], DEADLINE.pack(deadline), payload)
        self.turns.soon()

    def tick(self) -> None:
        """Resend the requests that are older than OVERDUE_SECONDS. Called once a second.

        Only the network between members loses frames unnoticed. On a single node, a request waits
        until consensus answers it, or restarts, which leads to `send_again`.
        """
        if self.cluster.has_peers:
            self.send_again(deadline_max=self._deadline() - OVERDUE_SECONDS)

    def check(self) -> None:
        """Assert the invariants. For tests."""
        self.calls.check()
