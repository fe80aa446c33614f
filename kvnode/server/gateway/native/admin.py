"""The parts of the native protocol that Python handles: the handshake and infrequent requests.

The compiled parser serves key-value requests itself. For the rest, such as those about users and
members, it queues events, which this module takes once per turn of the event loop.

These requests use the same handlers as gRPC. One message can hold many of them, and Python is slow.
So they are queued, and each turn starts only a few for each connection. A connection is named by
its number, `conn`, and a `reuse_count`. So a late response can't reach the next client with that
number.

A callback's errors are contained: if it raises, only its connection is closed, and the gateway
keeps serving the others. `maybe_measure` checks the memory of the process, which the handlers may
have increased.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Any

from kvnode._core.shared import connection_errors
from kvnode._core.shared.metrics import native_path
from kvnode._core.shared.work import QUEUE_SHARE, count_python_call, work_done
from kvnode.base.codes import NEEDS, REQUESTS, Code, Kind, Need
from kvnode.base.connections.authors import ClientIdentity
from kvnode.base.connections.source_address import SocketAddress
from kvnode.base.system.clock import monotonic_us
from kvnode.server.gateway.admission.admission import Admission
from kvnode.server.gateway.handlers.routes import NATIVE_HANDLERS, serve_native
from kvnode.server.gateway.leases.lease_calls import LeaseCalls
from kvnode.server.gateway.leases.lease_service import FRAME_OF
from kvnode.server.gateway.member.local_member import LocalMember
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from kvnode.server.gateway.native.hello import (
    HelloExchange,
    close_after_bug,
    contain_connection_errors,
)
from kvnode.server.gateway.native.native_connections import NativeConnections
from kvnode.server.gateway.native.waiting_requests import (
    WAITING_KINDS,
    ConnectionKey,
    WaitingRequests,
)
from kvnode.server.gateway.responses.slow_log import SlowLog

TURN_REQUESTS = 64  # per connection
# Looking these up for each request would be slow.
_NEED_OF = {kind: NEEDS[request.rpc] for kind, request in REQUESTS.items() if request.rpc}
_NOTHING = Need.NOTHING
_OK = Code.OK
_STATUS = Kind.STATUS


class NativeAdmin:
    """Handles the events that the compiled parser leaves to Python."""

    def __init__(
        self,
        conns: NativeConnections,
        member: LocalMember,
        leases: LeaseCalls,
        admission: Admission,
        accounts: MemoryAccounts,
        batch_bytes_max: int,
        slow_log: SlowLog,
    ) -> None:
        self.conns = conns
        self.member = member
        self.leases = leases
        self.admission = admission
        self.accounts = accounts
        self.batch_bytes_max = batch_bytes_max
        self.slow_log = slow_log
        self.waiting: dict[ConnectionKey, deque[NativeCall]] = {}
        """The requests that have not been started, by connection number and reuse count."""
        self.wants_turn = False
        # A started request of WAITING_KINDS may wait for minutes, such as a login for bcrypt. Its
        # memory is charged to its connection meanwhile.
        self.charges = WaitingRequests(self.conns)

    def turn(self) -> None:
        """Take the new events from `conns`, and start some of the waiting requests."""
        while events := self.conns.take_events():
            self._on_events(events)
        self._start_requests()
        self.wants_turn = bool(self.waiting)

    def check(self) -> None:
        """Assert the invariants. For tests."""
        assert self.wants_turn == bool(self.waiting), "wants_turn disagrees with the requests"
        assert all(self.waiting.values()), "an empty queue was kept"

    def _on_events(self, events: list[tuple[Any, ...]]) -> None:
        for name, conn, reuse_count, *arguments in events:
            if name == "hello":
                hello = HelloExchange(
                    self.conns, conn, reuse_count, self.member, self.charges, self.batch_bytes_max
                )
                hello.contain_errors(hello.start)(*arguments)
                self.accounts.maybe_measure()
            elif name == "request":
                call = NativeCall(self, conn, reuse_count, *arguments)
                self.waiting.setdefault((conn, reuse_count), deque()).append(call)
            elif name == "closed":
                self.charges.on_closed((conn, reuse_count))

    def _start_requests(self) -> None:
        """Start a few requests of each connection in turn."""
        until = work_done() + QUEUE_SHARE
        for client in list(self.waiting):
            if work_done() >= until:
                break
            # It returns to the end of the dict, so the next turn begins with the others.
            requests = self.waiting.pop(client)
            for _ in range(min(len(requests), TURN_REQUESTS)):
                if work_done() < until:
                    call = requests.popleft()
                    call.start()
                    self.accounts.maybe_measure()
            if requests and self.conns.is_open(*client):
                self.waiting[client] = requests


@dataclass(eq=False, repr=False)
class NativeCall:
    """A request other than a key-value request, from its event until its response."""

    admin: NativeAdmin
    conn: int
    reuse_count: int
    request_id: int
    size: int
    """With its header. It counts against the connection's open bytes until the response."""
    kind: int
    body: bytes
    client: ClientIdentity
    arrived_us: int

    def start(self) -> None:
        """Execute the request, if its user is allowed to. An exception closes the connection."""
        count_python_call(len(self.body))
        try:
            if self._admit() == _OK:
                self._execute()
            else:
                self._wait_to_admit_again()
        except Exception as error:
            connection_errors.report(error)
            close_after_bug(self.admin.conns, self.conn, self.reuse_count)

    def _wait_to_admit_again(self) -> None:
        """This member's database may be lagging, so check again after a read index."""
        again = contain_connection_errors(
            self.admin.conns, self.conn, self.reuse_count, self.admit_again
        )
        self.admin.member.wait_read_index(again)

    def _admit(self) -> int:
        return self.admin.admission.admit(self.client[0], _NEED_OF.get(self.kind, _NOTHING))

    def admit_again(self, code: int) -> None:
        if refusal := code or self._admit():
            self.respond(refusal, b"")
        else:
            self._execute()

    def _execute(self) -> None:
        admin, kind, body, user = self.admin, self.kind, self.body, self.client[0]
        member = admin.member
        if kind != _STATUS and member.availability.closed:
            self.respond(member.availability.closed_code, b"")
        elif kind in FRAME_OF:  # lease requests that the leader answers from memory
            admin.leases.submit(kind, body, self.respond, user, self.is_wanted)
        elif kind in NATIVE_HANDLERS:
            reply = serve_native(member, kind, body, self.respond, self.client, self.peer)
            if kind in WAITING_KINDS and reply.open:
                connection = self.conn, self.reuse_count
                admin.charges.add(connection, self, len(body), reply.on_disconnected)
        elif kind == Kind.SESSION_CLOSE:
            # A session remembers the outcomes of a client's writes. It is stored on all
            # members, so closing it goes through the Raft log.
            member.requests.propose(kind, body, self.respond, user)
        else:
            self.respond(Code.UNKNOWN_KIND, b"")

    def is_wanted(self) -> bool:
        return self.admin.conns.is_open(self.conn, self.reuse_count)

    def peer(self) -> SocketAddress:
        return self.admin.conns.peer(self.conn, self.reuse_count)

    def respond(self, code: int, response: bytes) -> None:
        admin, kind, client = self.admin, self.kind, self.client
        if kind in WAITING_KINDS:
            admin.charges.remove((self.conn, self.reuse_count), self)
        admin.slow_log.on_native_call(
            kind, len(self.body), client, self.arrived_us, code, len(response)
        )
        request_log = admin.member.request_log
        if code or request_log.wants_all:
            took_us = monotonic_us() - self.arrived_us
            request_log.on_call(native_path(kind), Code(code).name, client, took_us)
        admin.conns.respond_to_request(
            self.conn, self.reuse_count, self.request_id, self.size, kind, code, response
        )
