"""Pending lease requests (keep-alive, time to live, list) and their route to the leader.

Only the leader knows when leases expire. A follower forwards its gateways' requests, and the leader
answers them like its own (see `leasing`). Each response names an index, and the gateway waits until
its own map has applied it.

Invariants:
  1. A member keeps a request until it is answered. It resends the request when the leader changes,
     and after RETRY_SECONDS. A repeated keep-alive is harmless.
  2. A member that loses leadership drops the requests of other members.
"""

import struct
from collections.abc import Callable
from dataclasses import dataclass

from kvnode.base.limits import LEASE_REQUESTS_BYTES_MAX
from kvnode.net.frames import Frame
from kvnode.net.link import Endpoint, Peer
from kvnode.net.peers import Incoming, PeerFrame
from kvnode.raft.node import Node
from kvnode.raft.types import Role
from kvnode.server.consensus.memberlinks import MemberLinks

REQUEST_FRAMES = frozenset({Frame.KEEP_ALIVE, Frame.LEASE_TIMES, Frame.LEASE_IDS})
RETRY_SECONDS = 1.0
HEAD = struct.Struct("<QQ")   # the request's number, the kind of frame


@dataclass(slots=True, eq=False)
class LeaseRequest:
    origin: Peer | int          # a gateway, or the id of the member that forwarded it
    kind: int
    payload: bytes
    number: int = 0             # assigned by the member that forwards it
    round: int | None = None    # its quorum round: None before it starts, 0 when it is done
    need: int = 0               # the round's read index, which the lease table must reach
    renewed: bool = False       # its leases have been renewed since it arrived
    waits: bool = False         # it is waiting for a lease checkpoint
    sent_to: int = 0
    sent_at: float = 0.0


class LeaseRequests:
    """A bounded queue in order of arrival. Read `open` freely, but change it through methods."""

    def __init__(self, node: Node, server: Endpoint, members: MemberLinks) -> None:
        self.node = node
        self.server = server
        self.members = members
        self.open: list[LeaseRequest] = []
        self.bytes = 0
        self.last_number = 0
        members.handlers[PeerFrame.LEASE_REQUEST] = self.on_forwarded
        members.handlers[PeerFrame.LEASE_RESPONSE] = self.on_response

    def add(self, origin: Peer | int, kind: int, payload: bytes, number: int = 0) -> None:
        """Queue a request. If the queue is full, it is dropped and its sender retries."""
        if kind in REQUEST_FRAMES and self.bytes + len(payload) <= LEASE_REQUESTS_BYTES_MAX:
            self.open.append(LeaseRequest(origin, kind, payload, number))
            self.bytes += len(payload)

    def keep(self, wanted: Callable[[LeaseRequest], bool]) -> None:
        """Drop the requests that are not `wanted`."""
        self.open = [request for request in self.open if wanted(request)]
        self.bytes = sum([len(request.payload) for request in self.open])

    def forward(self, now: float) -> None:
        """On a follower, send the requests that this leader has not been sent recently."""
        leader = self.node.leader
        if self.members.net is None or self.node.role == Role.LEADER:
            return
        if any(isinstance(request.origin, int) for request in self.open):
            self.keep(lambda request: not isinstance(request.origin, int))
        for request in self.open:
            if leader and (request.sent_to != leader or now - request.sent_at >= RETRY_SECONDS):
                if not request.number:
                    request.number = self.last_number = self.last_number + 1
                request.sent_to, request.sent_at = leader, now
                head = HEAD.pack(request.number, request.kind)
                self.members.send(leader, PeerFrame.LEASE_REQUEST, head + request.payload)

    def on_forwarded(self, frame: Incoming) -> None:
        """Queue another member's request if this member is the leader."""
        if len(frame.payload) >= HEAD.size and self.node.role == Role.LEADER:
            number, kind = HEAD.unpack_from(frame.payload)
            self.add(frame.sender, kind, frame.payload[HEAD.size :], number)

    def respond(self, request: LeaseRequest, kind: int, *parts: bytes) -> None:
        """Send a response to the gateway or member that the request came from."""
        if isinstance(request.origin, int):
            head = HEAD.pack(request.number, kind)
            self.members.send(request.origin, PeerFrame.LEASE_RESPONSE, b"".join((head, *parts)))
        else:
            self.server.send(request.origin, kind, *parts)

    def on_response(self, frame: Incoming) -> None:
        """Pass the leader's response on to the gateway."""
        if len(frame.payload) < HEAD.size:
            return
        number, kind = HEAD.unpack_from(frame.payload)
        if answered := next((r for r in self.open if r.sent_to and r.number == number), None):
            self.respond(answered, kind, frame.payload[HEAD.size :])
            self.keep(lambda request: request is not answered)
