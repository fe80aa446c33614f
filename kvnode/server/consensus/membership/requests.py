"""Queues requests to change the members or the leader, and forwards changes to the leader.

On the leader, `proposer` checks a change and proposes it. A request takes this path:

    gateway: CHANGE_MEMBER -> consensus: MEMBER_REQUEST -> the leader's consensus -> a configuration
    change in the log -> committed, and applied on the leader -> the response

The response names the index that the gateway's member must apply before it replies to the client.
A request is never resent. If the leader changes meanwhile, the response is LEADER_CHANGED, and the
member table shows whether the change was made.

Invariants:
  1. A request is checked against a table that contains all earlier changes. It waits until they
     have been applied here. Otherwise two removals that are each safe could lose the quorum.
  2. Each request gets at most one response. The gateway has its own timeout.
  3. A request is passed on only until its deadline, and only by its gateway's member. A former
     leader can't tell how long another node's request has been waiting in its sockets.
"""

import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from operator import attrgetter

from kvnode._core.shared import metrics
from kvnode.base.codes import Code
from kvnode.base.errors import PeerError
from kvnode.net.frames import ChangeMember, Frame, MemberChanged, split_deadline
from kvnode.net.link import Endpoint, Peer
from kvnode.net.members import MemberOp, decode_author
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.raft.events import Cause
from kvnode.raft.node import RaftNode
from kvnode.raft.types import LEADER
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.consensus.membership.proposer import MemberChangeProposer, MemberRequest
from kvnode.server.consensus.membership.requested_transfer import RequestedTransfer
from kvnode.server.consensus.membership.table import AppliedTable
from kvnode.server.consensus.safeguards.leadership_transfer import LeadershipTransfer
from kvnode.server.consensus.safeguards.stale_copy_detector import StaleCopyDetector
from kvnode.server.consensus.upgrade import UpgradeRounds
from kvnode.server.loop import Loop
from kvnode.server.process import ProcessContext

log = logging.getLogger("consensus")

LATE_SECONDS = 1.0  # time for a former leader to respond to changes that it committed


class MemberRequests:
    """A request moves from `queue` to `proposer`, `forwarded` or `requested_transfer`."""

    # True while requests are queued. Each turn reads it, and attrgetter needs no Python call.
    wants_turn = property(attrgetter("queue"))

    def __init__(
        self,
        context: ProcessContext,
        loop: Loop,
        node: RaftNode,
        server: Endpoint,
        members: MemberLinks,
        leadership_transfer: LeadershipTransfer,
        applied: AppliedTable,
        stale_copy_detector: StaleCopyDetector,
        upgrade: UpgradeRounds,
    ) -> None:
        self.context = context
        self.loop = loop
        self.node = node
        self.server = server
        self.members = members
        self.leadership_transfer = leadership_transfer
        self.applied = applied
        self.queue: deque[MemberRequest] = deque()
        self.forwarded: dict[int, MemberRequest] = {}  # to the leader, by token
        # The tokens start at random, because the leader may still answer this member's last run.
        self.last_token = node.config.random.getrandbits(62)
        self.timeout = 2 * context.config.election_timeout / 1000
        self.requested_transfer = RequestedTransfer(
            context.config, loop, node, leadership_transfer, applied, self.timeout
        )
        health = leadership_transfer.health
        self.proposer = MemberChangeProposer(
            context.config, loop, node, members, health, stale_copy_detector, upgrade, self.timeout
        )
        members.handlers[PeerFrame.MEMBER_REQUEST] = self.on_forwarded
        members.handlers[PeerFrame.MEMBER_RESPONSE] = self.on_response

    def leads(self) -> bool:
        return self.node.role == LEADER

    # --- receiving --------------------------------------------------------------------------------

    def on_change(self, peer: Peer, payload: bytes) -> None:
        """Handle a gateway's CHANGE_MEMBER frame."""
        send = partial(self.server.send, peer, Frame.MEMBER_CHANGED)
        deadline, change = split_deadline(payload)
        self.enqueue(ChangeMember.decode(change), send, deadline)

    def on_forwarded(self, frame: ReceivedFrame) -> None:
        """Handle another member's request. Only the leader accepts it."""
        change = ChangeMember.decode(frame.payload)
        if change.op == MemberOp.PUBLISH and change.member != frame.sender:
            raise PeerError("a member may publish only its own attributes")
        send = partial(self.members.send, frame.sender, PeerFrame.MEMBER_RESPONSE, urgent=True)
        if self.leads():
            self.enqueue(change, send)
        else:
            send(MemberChanged(change.token, Code.LEADER_CHANGED).encode())

    def on_transfer_request(self) -> None:
        """Handle Raft's TRANSFER_LEADER, with which a follower announces this leader's removal."""
        request = MemberRequest(
            MemberOp.REMOVE, self.node.id, self.loop.now, is_from_peer=True, is_transfer_only=True
        )
        self.queue.append(request)

    def enqueue(
        self, change: ChangeMember, send: Callable[[bytes], object], deadline: float | None = None
    ) -> None:
        """Queue a request. Another node's has no `deadline`, because it has another clock."""
        request = MemberRequest(
            change.op,
            change.member,
            since=self.loop.now,
            row=change.row,
            send=send,
            token=change.token,
            author=decode_author(change.table),  # the row and the author are encoded as a table
            deadline=inf if deadline is None else deadline,
            is_from_peer=deadline is None,
        )
        if request.is_from_peer and request.removes(self.node.id):
            request.since -= self.proposer.wait_seconds  # its sender has waited for a transfer
        self.queue.append(request)

    # --- processing -------------------------------------------------------------------------------

    def end_turn(self) -> None:
        """Process the queued requests in order, until one has to wait."""
        while self.queue and self.process(self.queue[0]):
            self.queue.popleft()

    def process(self, request: MemberRequest) -> bool:
        """Drop, forward, propose or refuse a request. Return False if it has to wait."""
        node = self.node
        deadline = min(request.deadline, request.since + self.context.config.request_seconds)
        if self.loop.now > deadline:
            return True
        if request.is_from_peer and not self.leads():
            request.reply(Code.LEADER_CHANGED)
            return True
        if request.op == MemberOp.MOVE_LEADER:
            self.requested_transfer.accept(request)
            return True
        if self.leads():
            uncommitted = node.pending_configuration_index > node.log.committed
            if uncommitted or self.applied.lags() or self.proposer.in_log:
                return False  # invariant 1
        if self.waits_for_transfer(request):
            return False
        if request.is_transfer_only:
            return True
        if not self.leads():
            return bool(node.leader) and self.forward(request, node.leader)
        code = self.proposer.try_change(self.applied.table, self.applied.index, request)
        if code is None:
            return False
        if code != Code.OK:
            if request.op == MemberOp.PROMOTE and code in metrics.PROMOTE_REFUSALS:
                metrics.PROMOTIONS_REFUSED.add(series=metrics.PROMOTE_REFUSALS.index(code))
            if request.detail:
                log.warning(f"a membership change was refused: {request.detail.decode()}")
            request.reply(code)
        return True

    def waits_for_transfer(self, request: MemberRequest) -> bool:
        """Make a leader hand over before it is removed. Return True while that is under way.

        It is then removed like any follower, with a membership-change notice. The request waits on
        the member of its gateway, because only that may pass it on afterwards (invariant 3).
        """
        node = self.node
        if not (node.leader and request.removes(node.leader) and self.proposer.may_wait(request)):
            return False
        if request.transfer_term == node.term:
            return True
        if self.leads():
            table = self.applied.table
            is_member = node.id in table.members  # unless an earlier request has removed it
            code = self.proposer.check_removal(table, request) if is_member else Code.REMOVED
            if code != Code.OK:
                return code is None
            if not self.leadership_transfer.try_start(Cause.LEAVING):
                return not node.sole
        else:
            node.request_transfer()
        request.transfer_term = node.term
        return True

    def forward(self, request: MemberRequest, leader: int) -> bool:
        """Send a request to the leader, and return whether it was sent."""
        self.last_token += 1
        change = ChangeMember.of(
            self.last_token, request.op, request.member, request.row, request.author
        )
        if not self.members.send(leader, PeerFrame.MEMBER_REQUEST, change.encode(), urgent=True):
            return False
        request.sent_to = leader
        self.forwarded[self.last_token] = request
        return True

    # --- responding -------------------------------------------------------------------------------

    def on_response(self, frame: ReceivedFrame) -> None:
        """Pass on the leader's response to a forwarded request."""
        changed = MemberChanged.decode(frame.payload)
        if request := self.forwarded.pop(changed.token, None):
            request.detail = changed.detail
            request.reply(changed.code, changed.index, changed.member)

    def on_table(self) -> None:
        """Answer the requests whose changes the new table contains."""
        self.proposer.on_applied(self.applied.index)
        self.confirm_removals()

    def confirm_removals(self) -> None:
        """Answer the forwarded removals that have taken effect, if the response may never arrive.

        The removal of this member or of its leader closes the connection between the two. And a
        former leader may have lost its role because its applier hangs.
        """
        for token, request in list(self.forwarded.items()):
            disconnects = request.removes(self.context.member) or request.removes(request.sent_to)
            may_be_lost = disconnects or request.leader_lost_at is not None
            is_done = request.op == MemberOp.REMOVE and request.member in self.applied.table.removed
            if may_be_lost and is_done:
                del self.forwarded[token]
                request.reply(Code.OK, self.applied.index, request.member)

    def on_role(self) -> None:
        """Resolve the requests that a change of leader or term has completed or put in doubt."""
        node = self.node
        self.requested_transfer.on_role()
        self.proposer.on_role()
        if self.queue:  # it may have waited for a change that has just failed
            self.loop.turn_within(0)  # this turn is already past `end_turn`
        for request in self.forwarded.values():
            if request.sent_to != node.leader and request.leader_lost_at is None:
                request.leader_lost_at = self.loop.now
        self.confirm_removals()

    def on_tick(self) -> None:
        """Advance a requested transfer, and time out what a former leader has not answered."""
        self.requested_transfer.on_tick()
        now = self.loop.now
        for token, request in list(self.forwarded.items()):
            # If one of two voters removes itself as the leader, only the next leader commits that
            # (raft/membership). The change of leader is then no sign of failure.
            may_need_election = request.removes(request.sent_to)
            seconds = self.context.config.request_seconds if may_need_election else LATE_SECONDS
            if request.leader_lost_at is not None and now - request.leader_lost_at > seconds:
                del self.forwarded[token]
                request.reply(Code.LEADER_CHANGED)
