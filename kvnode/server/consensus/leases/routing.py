"""Pending lease requests (keep-alive, time to live, list) and their route to the leader.

Only the leader knows when leases expire. A follower forwards its gateways' requests, and the leader
answers them like its own (see `expiry`). Each response names an index, and the gateway waits until
its own database has applied it.

Invariants:
  1. A follower forwards a request each time that its gateway sends it, until its deadline. It never
     repeats one by itself, because only the gateway knows whether a caller still waits.
     A late keep-alive would extend the lease of a client that may be dead by then.
  2. All requests are dropped when the leader changes. None waits for the next leader.
  3. A member that has no leader sends its requests to the last one that it had. For example, a
     wrong MTU drops only large packets. Raft then treats the link as cut (net/peers/link_health),
     but keep-alives are small and still pass, so this member's clients keep their leases.
     This is safe, because only a leader responds, and only after a quorum has confirmed it.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from kvnode.base.errors import DecodeError
from kvnode.base.limits import LEASE_REQUESTS_BYTES_MAX
from kvnode.net.frames import Frame, LeaseAnswer, LeaseQuery, split_deadline
from kvnode.net.link import Endpoint, Peer
from kvnode.net.peers.peer_frames import Forwarded, PeerFrame
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.raft.node import RaftNode
from kvnode.raft.types import Role
from kvnode.server.consensus.member_links import MemberLinks

ANSWER_FRAMES: dict[int, Frame] = {
    Frame.KEEP_ALIVE: Frame.KEPT,
    Frame.LEASE_TIMES: Frame.LEASE_TIMES_OK,
    Frame.LEASE_IDS: Frame.LEASE_IDS_OK,
}
VALUES_PER_ID: dict[int, int] = {Frame.KEEP_ALIVE: 1, Frame.LEASE_TIMES: 2}
REQUEST_BYTES = 256  # the memory of a request without its ids
URGENT_BYTES_MAX = 60_000  # a larger frame could delay heartbeats


@dataclass(eq=False, repr=False)
class LeaseRequest:
    origin: Peer | int  # a gateway, or the id of the member that forwarded it
    kind: int
    query: LeaseQuery
    number: int = 0  # assigned by the member that forwards it
    deadline: float = inf  # for forwarding it
    round: int | None = None  # its heartbeat round, once that has started
    read_index: int | None = None  # the round's result, which the lease table must reach
    waits_for_checkpoint: bool = False
    is_forwarded: bool = False  # since its gateway last sent it

    @property
    def size(self) -> int:
        return REQUEST_BYTES + len(self.query.ids)

    @property
    def is_from_member(self) -> bool:
        return isinstance(self.origin, int)

    def check_answer(self, answer: LeaseAnswer) -> None:
        """Raise DecodeError unless the gateway can use `answer` for this request."""
        per_id = VALUES_PER_ID.get(self.kind)
        complete = not per_id or len(answer.values) == per_id * len(self.query.ids)
        if answer.token != self.query.token or not complete:
            raise DecodeError("LeaseAnswer does not match its request")


class LeaseRequests:
    """A bounded queue in order of arrival. Read `open` freely, but change it through methods."""

    def __init__(self, node: RaftNode, server: Endpoint, members: MemberLinks) -> None:
        self.node = node
        self.server = server
        self.members = members
        self.open: list[LeaseRequest] = []
        self.size = 0  # of the open requests, in bytes
        self.by_token: dict[tuple[Peer | int, int], LeaseRequest] = {}  # by (origin, token)
        # The numbers start at random, because the leader may still answer this member's last run.
        self.last_number = node.config.random.getrandbits(62)
        self.last_leader = 0  # 0 if that was this member
        members.handlers[PeerFrame.LEASE_REQUEST] = self.on_forwarded
        members.handlers[PeerFrame.LEASE_RESPONSE] = self.on_response

    def on_gateway_request(self, gateway: Peer, kind: int, payload: bytes, now: float) -> None:
        """Queue a gateway's request. If it is a repeated one, a follower forwards it again."""
        deadline, encoded = split_deadline(payload)
        query = LeaseQuery.decode(encoded)
        if repeated := self.by_token.get((gateway, query.token)):
            repeated.is_forwarded = False
        elif (self.node.leader or self.last_leader) and now <= deadline:
            self.last_number += 1
            self.add(LeaseRequest(gateway, kind, query, self.last_number, deadline))

    def on_leader(self) -> None:
        """Drop all requests. The gateways send those that are still wanted to the next leader."""
        self.keep(lambda _: False)
        if leader := self.node.leader:
            self.last_leader = 0 if leader == self.node.id else leader

    def add(self, request: LeaseRequest) -> None:
        """Queue a request. If the queue is full, it is dropped and its sender retries."""
        if self.size + request.size <= LEASE_REQUESTS_BYTES_MAX:
            self.open.append(request)
            self.by_token[request.origin, request.query.token] = request
            self.size += request.size

    def keep(self, wanted: Callable[[LeaseRequest], bool]) -> None:
        """Drop the requests that are not `wanted`."""
        kept = []
        for request in self.open:
            if wanted(request):
                kept.append(request)
            else:
                self.by_token.pop((request.origin, request.query.token), None)
                self.size -= request.size
        self.open = kept

    def forward(self, now: float) -> None:
        """On a follower, send the new and repeated requests to the leader."""
        leader = self.node.leader or self.last_leader
        if not leader or self.node.role == Role.LEADER:
            return
        self.keep(lambda request: now <= request.deadline and not request.is_from_member)
        for request in self.open:
            if not request.is_forwarded:
                request.is_forwarded = True
                forwarded = Forwarded(request.number, request.kind, request.query.encode())
                self.send(leader, PeerFrame.LEASE_REQUEST, forwarded)

    def send(self, member: int, kind: PeerFrame, forwarded: Forwarded) -> None:
        """Send a frame. A small one overtakes entries, so no lease expires during a large write."""
        urgent = len(forwarded.payload) <= URGENT_BYTES_MAX
        self.members.send(member, kind, forwarded.encode(), urgent)

    def on_forwarded(self, frame: ReceivedFrame) -> None:
        """Queue another member's request if this member is the leader."""
        forwarded = Forwarded.decode(frame.payload)
        if forwarded.kind == Frame.LEASE_IDS and self.is_open(frame.sender, forwarded.number):
            return  # a retry; a listing can take seconds
        if forwarded.kind in ANSWER_FRAMES and self.node.role == Role.LEADER:
            query = LeaseQuery.decode(forwarded.payload)
            self.add(LeaseRequest(frame.sender, forwarded.kind, query, forwarded.number))

    def is_open(self, member: int, number: int) -> bool:
        """Return whether the queue has this request of another member."""
        return any(request.origin == member and request.number == number for request in self.open)

    def respond(self, request: LeaseRequest, answer: bytes) -> None:
        """Send an encoded LeaseAnswer to the gateway or member that the request came from."""
        kind = ANSWER_FRAMES[request.kind]
        if isinstance(request.origin, int):
            forwarded = Forwarded(request.number, kind, answer)
            self.send(request.origin, PeerFrame.LEASE_RESPONSE, forwarded)
        else:
            self.server.send(request.origin, kind, answer)

    def on_response(self, frame: ReceivedFrame) -> None:
        """Pass the leader's response on to the gateway."""
        forwarded = Forwarded.decode(frame.payload)
        answer = LeaseAnswer.decode(forwarded.payload)
        sent = (request for request in self.open if not request.is_from_member)
        answered = next((request for request in sent if request.number == forwarded.number), None)
        if answered is not None:
            answered.check_answer(answer)
            self.respond(answered, forwarded.payload)
            self.keep(lambda request: request is not answered)

    def check(self) -> None:
        """Assert that `size` matches the queue, and is within its limit. For tests."""
        assert self.size == sum(request.size for request in self.open) <= LEASE_REQUESTS_BYTES_MAX
