"""The parts of the native protocol that Python handles: the handshake and infrequent requests.

The compiled parser serves key-value requests itself. For the rest, such as those about users and
members, it queues *events*, which this module takes once per turn of the event loop.

These requests use the same handlers as gRPC. One message can hold many of them, and Python is slow.
So they are queued, and each turn starts only a few for each connection. A connection is named by
its slot, `conn`, and a `generation`. So a late response can't reach the next client in that slot.

A *guarded* callback closes its connection if it raises, so that the gateway keeps serving the
others. `maybe_measure` checks the memory of the process, which the handlers may have increased.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from kvnode._core.admission.admission import Admission
from kvnode._core.admission.memory_accounts import MemoryAccounts
from kvnode._core.gateway.lease_calls import LeaseCalls
from kvnode._core.gateway.native_connections import NativeConnections
from kvnode._core.shared.metrics import native_path
from kvnode._core.shared.work import QUEUE_SHARE, count_python_call, work_done
from kvnode.api.routes import NATIVE_HANDLERS, serve_native
from kvnode.base.codes import NEEDS, REQUESTS, Code, Kind, Need
from kvnode.base.connections.authors import ClientIdentity
from kvnode.base.system.clock import monotonic_us
from kvnode.server.gateway.member import LocalMember
from kvnode.server.gateway.native.hello import HelloExchange, guard_connection
from kvnode.server.gateway.native.waiting_requests import (
    WAITING_KINDS,
    ConnectionKey,
    WaitingRequests,
)
from kvnode.server.gateway.requests.lease_service import FRAME_OF
from kvnode.server.gateway.requests.slow_log import SlowLog

TURN_REQUESTS = 64  # per connection


@dataclass
class NativeAdmin:
    """Handles the events that the compiled parser leaves to Python."""

    conns: NativeConnections
    member: LocalMember
    leases: LeaseCalls
    admission: Admission
    accounts: MemoryAccounts
    batch_bytes_max: int
    slow_log: SlowLog
    waiting: dict[ConnectionKey, deque[list[Any]]] = field(default_factory=dict)
    """The requests that have not been started, by connection and generation."""
    wants_turn: bool = False

    def __post_init__(self) -> None:
        # A started request of WAITING_KINDS may wait for minutes, such as a login for bcrypt. Its
        # memory is charged to its connection meanwhile.
        self.charges = WaitingRequests(self.conns)

    def turn(self) -> None:
        """Take the new events from `conns`, and start some of the waiting requests."""
        while events := self.conns.take_events():
            self._on_events(events)
        self._start_requests()
        self.wants_turn = bool(self.waiting)
        if self.wants_turn:
            self.member.turns.soon()

    def check(self) -> None:
        """Assert the invariants. For tests."""
        assert self.wants_turn == bool(self.waiting), "wants_turn disagrees with the requests"
        assert all(self.waiting.values()), "an empty queue was kept"

    def _on_events(self, events: list[tuple[Any, ...]]) -> None:
        for name, conn, generation, *arguments in events:
            if name == "hello":
                hello = HelloExchange(
                    self.conns, conn, generation, self.member, self.charges, self.batch_bytes_max
                )
                hello.guarded(hello.start)(*arguments)
                self.accounts.maybe_measure()
            elif name == "request":
                self.waiting.setdefault((conn, generation), deque()).append(arguments)
            elif name == "closed":
                self.charges.on_closed((conn, generation))

    def _start_requests(self) -> None:
        """Start a few requests of each connection in turn."""
        until = work_done() + QUEUE_SHARE
        for client in list(self.waiting):
            if work_done() >= until:
                break
            # It returns to the end of the dict, so the next turn begins with the others.
            requests = self.waiting.pop(client)
            on_request = guard_connection(self.conns, *client, self.on_request)
            for _ in range(min(len(requests), TURN_REQUESTS)):
                if work_done() < until:
                    on_request(*client, *requests.popleft())
                    self.accounts.maybe_measure()
            if requests and self.conns.is_open(*client):
                self.waiting[client] = requests

    def on_request(
        self,
        conn: int,
        generation: int,
        request_id: int,
        size: int,
        kind: int,
        body: bytes,
        client: ClientIdentity,
        arrived_us: int,
    ) -> None:
        """Execute a request other than a key-value request, if its user is allowed to.

        `size` includes the request's header. It counts against the connection's limit of open bytes
        until the response.
        """
        count_python_call(len(body))
        user, *_ = client
        known = REQUESTS.get(kind)
        need = NEEDS[known.rpc] if known is not None and known.rpc else Need.NOTHING
        request = object()  # a client may give several requests the same id

        def respond(code: int, response: bytes) -> None:
            self.charges.remove((conn, generation), request)
            self.slow_log.on_native_call(kind, len(body), client, arrived_us, code, len(response))
            request_log = self.member.request_log
            if code or request_log.wants_all:
                took_us = monotonic_us() - arrived_us
                request_log.on_call(native_path(kind), Code(code).name, client, took_us)
            self.conns.respond_to_request(conn, generation, request_id, size, kind, code, response)

        def execute(denied: int) -> None:
            if denied:
                respond(denied, b"")
            elif self.member.availability.closed and kind != Kind.STATUS:
                respond(self.member.availability.closed_code, b"")
            elif kind in FRAME_OF:  # lease requests that the leader answers from memory
                is_wanted = partial(self.conns.is_open, conn, generation)
                self.leases.submit(kind, body, respond, user, is_wanted)
            elif kind in NATIVE_HANDLERS:
                peer = partial(self.conns.peer, conn, generation)
                reply = serve_native(self.member, kind, body, respond, client, peer)
                if kind in WAITING_KINDS and reply.open:
                    self.charges.add((conn, generation), request, len(body), reply.on_disconnected)
            elif kind == Kind.SESSION_CLOSE:
                # A session remembers the outcomes of a client's writes. It is stored on all
                # members, so closing it goes through the Raft log.
                self.member.requests.propose(kind, body, respond, user)
            else:
                respond(Code.UNKNOWN_KIND, b"")

        def admit_again(code: int) -> None:
            execute(code or self.admission.admit(user, need))

        refusal = self.admission.admit(user, need)
        if refusal:
            # This member's database may be lagging, so check again after a read index.
            self.member.wait_read_index(guard_connection(self.conns, conn, generation, admit_again))
        else:
            execute(Code.OK)
