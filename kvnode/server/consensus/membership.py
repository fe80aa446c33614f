"""Membership changes: forwards requests to the leader, which checks and proposes them in turn.

This module also keeps the peer sockets in line with the member table, promotes learners that have
caught up, publishes this member's attributes, and stops the process if this member is removed.

    gateway: CHANGE_MEMBER -> consensus: MEMBER_REQUEST -> the leader's consensus -> a configuration
    change in the log -> committed, and applied on the leader -> the response

The response names the index that the gateway's member must apply before it replies to the client.
A request is never resent. If the leader changes meanwhile, the response is LEADER_CHANGED, and the
member table shows whether the change was made.

Invariants:
  1. A request is checked against a table that contains all earlier changes. It waits until they
     have been applied here.
  2. A new member starts as a learner and so can't endanger the quorum, unless --auto-promote is
     off. A member that was explicitly added as a learner is promoted only on request.
  3. Each request gets at most one response. The gateway has its own timeout.
  4. A change that could lose the quorum is refused with etcd's error (--strict-reconfig-check).
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from kvnode import __version__
from kvnode._core.shared import metrics
from kvnode.base import versions
from kvnode.base.codes import Code
from kvnode.base.connections.ports import reachable_zmq_urls
from kvnode.base.errors import ConfigError, PeerError
from kvnode.base.integer_types import MemberID, Term
from kvnode.base.limits import LEARNERS_JOINING_MAX, MEMBERS_MAX
from kvnode.config.node_config import Config
from kvnode.net.frames import ChangeMember, Frame, MemberChanged, Members
from kvnode.net.link import Endpoint, Peer
from kvnode.net.members import Member, MemberOp, decode_author, encode_members
from kvnode.net.peers.peer_frames import PeerFrame, later_start
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.net.peers.sender_check import WAS_REMOVED, older_copy_text
from kvnode.raft.configuration import Change, ChangeType, ConfigurationChange, apply_change
from kvnode.raft.errors import (
    ConfigurationRefusedError,
    LearnerNotReadyError,
    ProposalRefusedError,
)
from kvnode.raft.node import Node
from kvnode.raft.types import Role
from kvnode.server.bootstrap.identity import UNUSABLE
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.consensus.safeguards.old_copy_guard import Starts
from kvnode.server.consensus.upgrade import Upgrade
from kvnode.server.loop import Loop
from kvnode.server.process import EXIT_FATAL, EXIT_REMOVED, Start
from kvnode.state.members import MemberTable

log = logging.getLogger("consensus")

DROP_SECONDS = 3.0  # a request is dropped this long after its gateway has timed out
PUBLISH_SECONDS = 2.0  # between attempts to publish this member's attributes
PROMOTE_SECONDS = 0.2
FIRST = 1  # index of the founders' first entry
JOINING_LAG_MAX = 64  # entries that a learner may lack when it is promoted automatically
GOODBYE_SECONDS = 1.0  # time for a removed member to send its last messages
REASON_BYTES_MAX = 300  # of another member's reason to refuse this one
LATE_SECONDS = 1.0  # time for a former leader to respond to changes that it committed


@dataclass(slots=True)
class MemberRequest:
    """A request from its arrival until its response."""

    op: int  # MemberOp
    member: int  # the id of the member that it concerns
    since: float  # when it arrived
    row: Member | None = None  # for ADD, UPDATE and PUBLISH
    send: Callable[[bytes], object] | None = None  # None for this member's own requests
    token: int = 0  # identifies the request to its sender
    author: bytes = b""
    term: int = 0  # of its entry, once it is in the log
    sent_to: int = 0  # the leader to which it was forwarded
    leader_lost_at: float | None = None  # when `sent_to` stopped being the leader
    detail: bytes = b""  # of its refusal

    def reply(self, code: int, index: int = 0, member: int = 0) -> None:
        if self.send is not None:
            self.send(MemberChanged(self.token, code, index, member, self.detail).encode())


def founders(start: Start) -> MemberTable:
    """Return the cluster's initial members, or the members that this one found when it joined."""
    return MemberTable.of(Member(*founder) for founder in start.founders)


def first_table(start: Start) -> bytes:
    """Encode the members for entry 1, which must be identical on all founders.

    Only a single founder can therefore include its own attributes, and choose the format.
    """
    members = list(founders(start).members.values())
    if len(members) != 1:
        return encode_members(members)
    own = members[0]._replace(
        client_urls=start.config.advertise_client_urls,
        zmq_urls=zmq_urls(start, members[0]),
        format=versions.FORMAT,
        version=__version__,
    )
    return encode_members([own], format=versions.FORMAT)


def zmq_urls(start: Start, own: Member) -> tuple[str, ...]:
    """Return the URLs at which other machines reach this member's native listeners."""
    return reachable_zmq_urls(start.listeners, own.peer_urls, start.config.advertise_client_urls)


def warn_if_moved(start: Start, table: MemberTable) -> None:
    """Log a warning if the flags give this member other peer URLs than the cluster has stored."""
    row, given = table.members.get(start.member), start.config.initial_advertise_peer_urls
    if row and given != Config.initial_advertise_peer_urls and set(given) != set(row.peer_urls):
        log.warning(
            f"the other members connect to {','.join(row.peer_urls)}, not to {','.join(given)}: "
            "--initial-advertise-peer-urls counts only for an empty data directory. If this member "
            "has moved, see docs/guides/operations.md#the-addresses-have-changed"
        )


def count_started(members: list[Member]) -> int:
    """Count the members that have started. As in etcd, an added member has no name until then."""
    return len([member for member in members if member.name])


class Membership:
    """A request waits in `requests`, and then moves to `in_log`, `forwarded` or `moving`."""

    def __init__(
        self,
        start: Start,
        loop: Loop,
        node: Node,
        server: Endpoint,
        gateways: list[Peer],
        members: MemberLinks,
        starts: Starts,
        upgrade: Upgrade,
        end: Callable[[int], None],
    ) -> None:
        """`gateways` is kept up to date by the caller. `end(status)` exits the process."""
        self.start = start
        self.loop = loop
        self.node = node
        self.server = server
        self.gateways = gateways
        self.members = members
        self.starts = starts
        self.end_process = end
        self.table = founders(start)
        self.table_index = 0  # the applied index at which the applier sent `table`
        self.checked_index = 0  # the last table_index with this member's current attributes
        self.requests: deque[MemberRequest] = deque()
        self.in_log: dict[int, MemberRequest] = {}  # proposed in this term, by index
        self.term = 0  # the term in which this member leads, or 0
        self.forwarded: dict[int, MemberRequest] = {}  # to the leader, by token
        self.last_token = 0
        self.moving: MemberRequest | None = None  # the leadership transfer in progress
        self.timeout = 2 * start.config.election_timeout / 1000
        self.promote_at = self.publish_at = 0.0
        self.ending = ""  # why this member is about to stop
        self.upgrade = upgrade
        handlers = members.handlers
        handlers[PeerFrame.MEMBER_REQUEST] = self.on_forwarded
        handlers[PeerFrame.MEMBER_RESPONSE] = self.on_response
        handlers[PeerFrame.CLUSTER_REQUEST] = self.on_cluster_request
        if start.config.auto_join:
            handlers[PeerFrame.JOIN_REQUEST] = self.on_join_request
        handlers[PeerFrame.REMOVED] = partial(self.on_rejected, EXIT_REMOVED)
        handlers[PeerFrame.OLD_COPY] = partial(self.on_rejected, EXIT_FATAL)
        handlers[PeerFrame.OLD_VERSION] = partial(self.on_rejected, EXIT_FATAL)

    # --- the table ------------------------------------------------------------------------------

    def on_table(self, payload: bytes) -> None:
        """Handle the applier's MEMBERS frame, and answer the requests that it has applied."""
        members = Members.decode(payload)
        index = members.applied_index
        if data := members.table:
            self.table = MemberTable.decode(data)
            self.upgrade.on_format(self.table.format_in_force)
        if not self.table_index:
            warn_if_moved(self.start, self.table)
        self.table_index = index
        self.connect()
        for peer in self.gateways:
            self.send_table(peer)
        for at in [at for at in self.in_log if at <= index]:
            request = self.in_log.pop(at)
            if request.op == MemberOp.PROMOTE:
                metrics.PROMOTIONS.add()
            request.reply(Code.OK, at, request.member)
        if self.start.member in self.table.removed:
            self.end(WAS_REMOVED)
        own = self.table.members.get(self.start.member)
        if own is not None and not self.starts.own().includes(own.incarnation):
            self.end(older_copy_text(own.id, self.start.incarnation, own.incarnation), EXIT_FATAL)

    def connect(self) -> None:
        """Update the peer sockets to match the table.

        After a recovery, this waits until the table shows who was removed. Those members may have
        a leader of their own. The port then stays open, so that they learn of their removal.
        """
        if self.node.configuration.members() == (self.start.member,) and self.table_lags():
            return
        table, removed = self.table.members, self.table.removed
        for member in removed:
            self.starts.known.pop(member, None)
        self.starts.learn({m.id: m.incarnation for m in table.values()})
        urls = {m.id: m.peer_urls for m in table.values()}
        # Without its database, a sole founder knows the later members only from the configuration.
        has_others = bool(removed) or len(self.node.configuration.members()) > 1
        self.members.set_members(urls, listen=self.start.config.auto_join or has_others)
        if self.members.net is not None:
            self.members.net.set_known(removed, self.starts.known, self.table.format_in_force)

    def table_lags(self) -> bool:
        """Return whether Raft's configuration has a change that the table does not have yet."""
        return self.node.configuration_index > self.table_index

    def send_table(self, peer: Peer) -> None:
        members = Members(self.table_index, self.table.encode())
        self.server.send(peer, Frame.MEMBERS, members.encode())

    def on_cluster_request(self, frame: ReceivedFrame) -> None:
        """Send the table to a node that wants to join or has an empty data directory.

        A table that comes only from the flags may be outdated, so it is sent only by a new cluster.
        """
        net = self.members.net
        if net is not None and (self.table_index or self.node.log.last_index <= FIRST):
            net.reply(frame, PeerFrame.CLUSTER, self.table.encode())

    def on_rejected(self, status: int, frame: ReceivedFrame) -> None:
        """Stop, because another member reports that this one can't be part of the cluster."""
        if frame.route:  # a real refusal returns on the connection that this member opened
            raise PeerError("it refuses a frame that this member has not sent")
        if frame.sender not in self.node.configuration.members() and self.table_lags():
            return  # It may have been removed itself. Otherwise it will refuse again.
        if frame.kind == PeerFrame.OLD_COPY and frame.sender in self.members.admitted:
            raise PeerError(
                "it has recorded this start, but now calls it an older copy: check "
                "whether its data directory was replaced"
            )
        why = frame.payload[:REASON_BYTES_MAX].decode(errors="replace")
        if frame.kind == PeerFrame.OLD_VERSION:  # a newer kvnode can still use the directory
            log.error(why)
            self.end_process(status)
        else:
            self.end(why, status)

    def end(self, why: str, status: int = EXIT_REMOVED) -> None:
        """Fence the directory and exit. A removed member first sends its last messages."""
        if self.ending:
            return
        self.ending = why
        log.error(f"{why}: it stops. {UNUSABLE}")
        self.starts.files.fence(why if why == WAS_REMOVED else f"{why}. {UNUSABLE}")
        if status == EXIT_REMOVED:
            self.loop.after(GOODBYE_SECONDS, partial(self.end_process, status))
        else:
            self.end_process(status)

    # --- requests -------------------------------------------------------------------------------

    def on_change(self, peer: Peer, payload: bytes) -> None:
        """Handle a gateway's CHANGE_MEMBER frame."""
        send = partial(self.server.send, peer, Frame.MEMBER_CHANGED)
        self.enqueue(ChangeMember.decode(payload), send)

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

    def on_join_request(self, frame: ReceivedFrame) -> None:
        """Handle the request of an empty node to remove its predecessor, or to be added."""
        change = ChangeMember.decode(frame.payload)
        if change.op not in (MemberOp.REMOVE, MemberOp.ADD):
            raise PeerError("a node that joins may only remove and add a member")
        assert self.members.net is not None
        send = partial(self.members.net.reply, frame, PeerFrame.MEMBER_RESPONSE)
        code = self.may_join(change)
        if code == Code.OK:
            self.enqueue(change, send)
        else:
            send(MemberChanged(change.token, code).encode())

    def may_join(self, change: ChangeMember) -> Code:
        """Check that this member leads, and that a member to remove is no longer running.

        Only the leader decides, because a follower may be cut off from a member that works well.
        """
        if not self.node.leader:
            return Code.NO_LEADER
        is_running = change.member == self.start.member or not self.members.has_been_silent(
            change.member, self.timeout
        )
        if change.op == MemberOp.REMOVE and is_running:
            return Code.MEMBER_EXIST
        return Code.OK if self.leads() else Code.LEADER_CHANGED

    def on_response(self, frame: ReceivedFrame) -> None:
        """Pass on the leader's response to a forwarded request."""
        changed = MemberChanged.decode(frame.payload)
        if request := self.forwarded.pop(changed.token, None):
            request.detail = changed.detail
            request.reply(changed.code, changed.index, changed.member)

    def enqueue(self, change: ChangeMember, send: Callable[[bytes], object]) -> None:
        self.requests.append(
            MemberRequest(
                change.op,
                change.member,
                self.loop.now,
                change.row,
                send,
                change.token,
                decode_author(change.table),
            )
        )

    def leads(self) -> bool:
        return self.node.role == Role.LEADER

    def on_role(self) -> None:
        """Resolve the requests that a change of leader or term has completed or put in doubt."""
        node = self.node
        if self.moving is not None and node.leader == self.moving.member:
            self.moving.reply(Code.OK, 0, node.leader)
            self.moving = None
        if not self.leads() or node.term != self.term:
            self.term = node.term if self.leads() else 0
            # Committed changes, even this leader's own removal, are answered once they are applied.
            # The next leader may already have committed another entry at the same index.
            for at, request in list(self.in_log.items()):
                if at > node.log.committed or not node.log.matches(at, Term(request.term)):
                    self.in_log.pop(at).reply(Code.LEADER_CHANGED)
        for request in self.forwarded.values():
            if request.sent_to != node.leader and request.leader_lost_at is None:
                request.leader_lost_at = self.loop.now

    def turn(self) -> None:
        """Process the queued requests in order, until one has to wait."""
        while self.requests and self.process(self.requests[0]):
            self.requests.popleft()

    def process(self, request: MemberRequest) -> bool:
        """Drop, forward, propose or refuse a request. Return False if it has to wait."""
        node = self.node
        if self.loop.now - request.since > self.start.config.request_seconds + DROP_SECONDS:
            return True
        if request.op == MemberOp.MOVE_LEADER:
            self.move_leader(request)
            return True
        if not self.leads():
            return bool(node.leader) and self.forward(request, node.leader)
        uncommitted = node.pending_configuration_index > node.log.committed
        if uncommitted or self.table_lags() or self.in_log:
            return False  # invariant 1
        code = self.try_change(request)
        if code is None:
            return False
        if code != Code.OK:
            if request.op == MemberOp.PROMOTE and code in metrics.PROMOTE_REFUSALS:
                metrics.PROMOTIONS_REFUSED.add(series=metrics.PROMOTE_REFUSALS.index(code))
            request.reply(code)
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

    def move_leader(self, request: MemberRequest) -> None:
        """Start a leadership transfer. As in etcd, only the leader itself accepts this request."""
        node = self.node
        if not self.leads():
            request.reply(Code.NOT_LEADER)
        elif request.member not in node.configuration.voters:
            request.reply(Code.BAD_TRANSFEREE)
        elif request.member == node.id:
            request.reply(Code.OK, 0, node.id)
        elif self.moving is not None:
            request.reply(Code.TRANSFER_TIMEOUT)
        else:
            self.moving, request.since = request, self.loop.now
            node.transfer_leadership(MemberID(request.member))

    # --- on the leader --------------------------------------------------------------------------

    def try_change(self, request: MemberRequest) -> Code | None:
        """Check and propose a change. Return OK once appended, None to retry, or an error code."""
        op, row = request.op, request.row
        known = self.table.members.get(request.member)
        if op == MemberOp.ADD:
            assert row is not None
            return self.try_add(request, row)
        if op == MemberOp.FINISH_UPGRADE:
            return self.try_finish(request)
        if known is None:
            return Code.MEMBER_NOT_FOUND
        if op == MemberOp.REMOVE:
            code = self.may_remove(known, request.since)
            return self.propose(request, ChangeType.REMOVE, None) if code == Code.OK else code
        if op == MemberOp.PROMOTE:
            if not known.learner:
                return Code.MEMBER_NOT_LEARNER
            return self.propose(request, ChangeType.PROMOTE, None)
        assert row is not None
        if op == MemberOp.UPDATE:
            if self.table.holder_of(row.peer_urls, but=known.id) is not None:
                return Code.PEER_URL_EXIST
            return self.propose(request, ChangeType.UPDATE, known._replace(peer_urls=row.peer_urls))
        assert op == MemberOp.PUBLISH
        published = known._replace(
            name=row.name,
            client_urls=row.client_urls,
            zmq_urls=row.zmq_urls,
            format=row.format,
            version=row.version,
            incarnation=later_start(row.incarnation, known.incarnation),
        )
        return self.propose(request, ChangeType.UPDATE, published)

    def try_finish(self, request: MemberRequest) -> Code | None:
        """Check and propose a newer format, if there is one. The result is as for `try_change`."""
        verdict = self.upgrade.check(request, self.table)
        if verdict is None:
            return None
        if verdict.refusal:
            request.detail = verdict.refusal.encode()
            return Code.NOT_UPGRADED
        if verdict.format == self.table.format:
            request.reply(Code.OK, self.table_index)
            return Code.OK
        # The format goes into a configuration change, so that no member can be added between the
        # check and the entry. Each change names a member, which stays the same without a row.
        request.member = self.start.member
        return self.propose(request, ChangeType.UPDATE, None, format=verdict.format)

    def try_add(self, request: MemberRequest, row: Member) -> Code | None:
        """Check and propose the addition of a member. The result is as for `try_change`."""
        config, table = self.start.config, self.table
        auto_promote = not row.learner and config.auto_promote
        starts_as_learner = row.learner or auto_promote
        code = self.may_add(votes=not starts_as_learner, since=request.since)
        if code != Code.OK:
            return code
        if request.member in table.members or request.member in table.removed:
            return Code.MEMBER_EXIST
        if table.holder_of(row.peer_urls) is not None:
            return Code.PEER_URL_EXIST
        if len(table.members) >= MEMBERS_MAX:
            return Code.TOO_MANY_LEARNERS
        # Learners that will be promoted, and those that stay learners, have separate limits.
        learners = [m for m in table.members.values() if m.learner and m.promote == auto_promote]
        limit = LEARNERS_JOINING_MAX if auto_promote else config.max_learners
        if starts_as_learner and len(learners) >= limit:
            return Code.TOO_MANY_LEARNERS
        if self.members.net is None:  # A single member opens its peer port only now.
            urls = {m.id: m.peer_urls for m in table.members.values()}
            try:
                self.members.set_members({**urls, request.member: row.peer_urls})
            except ConfigError as error:
                log.error(f"no member can be added: {error}")
                return Code.UNHEALTHY
        kind = ChangeType.ADD_LEARNER if starts_as_learner else ChangeType.ADD_VOTER
        return self.propose(request, kind, row._replace(id=request.member, promote=auto_promote))

    def may_add(self, votes: bool, since: float) -> Code | None:
        """Check that enough voters respond to form a quorum of the larger cluster.

        `votes` is False for a learner. As in etcd, a single voter may always add a member. Return
        None if it is too early to tell.
        """
        voters = self.table.voters()
        if len(voters) == 1 or not self.start.config.strict_reconfig_check:
            return Code.OK
        quorum = (len(voters) + 1) // 2 + 1
        if votes and count_started(voters) < quorum:
            return Code.NOT_ENOUGH_STARTED
        return self.check_responding(voters, quorum, since)

    def may_remove(self, member: Member, since: float) -> Code | None:
        """Check that the remaining voters keep a quorum. Return None if it is too early to tell."""
        if member.learner or not self.start.config.strict_reconfig_check:
            return Code.OK
        rest = [m for m in self.table.voters() if m is not member]
        quorum = len(rest) // 2 + 1
        if count_started(rest) < quorum:
            return Code.NOT_ENOUGH_STARTED
        return self.check_responding(rest, quorum, since) if self.active(member.id) else Code.OK

    def check_responding(self, voters: list[Member], quorum: int, since: float) -> Code | None:
        """Return OK if `quorum` of `voters` have responded after `since`, or None to wait."""
        seen = self.members.last_seen
        alive = [m for m in voters if m.id == self.start.member or seen.get(m.id, 0.0) > since]
        if len(alive) >= quorum:
            return Code.OK
        return Code.UNHEALTHY if self.loop.now - since > self.timeout else None

    def active(self, member: int) -> bool:
        """Return whether a member has responded within two election timeouts."""
        return member == self.start.member or self.members.seen_within(member, self.timeout)

    def propose(
        self, request: MemberRequest, kind: ChangeType, row: Member | None, format: int = 0
    ) -> Code | None:
        """Propose one change. Return None if Raft can't accept it yet.

        The first change of a new cluster also chooses its format: the newest that all members read
        which have responded. So a founder that never starts holds nothing back.
        """
        node = self.node
        if not (format or self.table.format):
            format = min([versions.FORMAT, *self.starts.formats.values()])
        context = encode_members([row] if row else [], format=format, author=request.author)
        change = Change(kind, MemberID(request.member))
        try:
            apply_change(node.configuration, ConfigurationChange((change,)))
        except ConfigurationRefusedError as error:
            log.warning(f"a membership change was refused: {error}")
            return Code.NOT_ENOUGH_STARTED
        try:
            index, request.term = node.propose_configuration(change, context)
        except LearnerNotReadyError:
            # Raft clears `recent_active` at every election timeout, so the refusal may be brief.
            matched = node.progress[change.member].match
            caught_up = matched > 0 and node.log.last_index - matched <= node.config.learner_lag_max
            return None if caught_up and self.active(request.member) else Code.LEARNER_NOT_READY
        except ProposalRefusedError as error:
            log.debug(f"a membership change has to wait: {error}")
            return None
        self.in_log[index] = request
        return Code.OK

    # --- time -----------------------------------------------------------------------------------

    def on_tick(self) -> None:
        """Check timeouts, promote learners, and publish this member's attributes."""
        node, now = self.node, self.loop.now
        if self.moving is not None and now > self.moving.since + self.timeout:
            self.moving.reply(Code.TRANSFER_TIMEOUT)
            self.moving = None
        if node.removed and node.role != Role.LEADER:
            self.end(WAS_REMOVED)
        if self.leads() and node.progress and now >= self.promote_at:
            self.promote_at = now + PROMOTE_SECONDS
            self.promote_caught_up()
        for token, request in list(self.forwarded.items()):
            if request.leader_lost_at is not None and now - request.leader_lost_at > LATE_SECONDS:
                del self.forwarded[token]
                request.reply(Code.LEADER_CHANGED)
        self.publish(now)
        if self.requests:
            self.loop.turn_within(0)

    def promote_caught_up(self) -> None:
        """Request the automatic promotion of one learner that has caught up."""
        if self.requests or self.in_log:
            return
        for row in self.table.members.values():
            progress = self.node.progress.get(MemberID(row.id))
            is_joining = row.learner and row.promote and row.name
            if not is_joining or progress is None:
                continue
            if self.active(row.id) and progress.match + JOINING_LAG_MAX >= self.node.log.committed:
                log.info(
                    "a learner has caught up and becomes a voter",
                    extra={"fields": {"member": f"{row.id:x}", "name": row.name}},
                )
                self.requests.append(MemberRequest(MemberOp.PROMOTE, row.id, self.loop.now))
                return

    def publish(self, now: float) -> None:
        """Publish this member's name, URLs, incarnation and version, if they have changed."""
        start = self.start
        row = self.table.members.get(start.member)
        if row is None or now < self.publish_at or self.table_index == self.checked_index:
            return
        config = start.config
        client_urls = tuple(sorted(config.advertise_client_urls))
        own = row._replace(
            name=config.name,
            client_urls=client_urls,
            zmq_urls=zmq_urls(start, row),
            incarnation=row.incarnation if len(self.table.members) == 1 else start.incarnation,
            format=versions.FORMAT,
            version=__version__,
        )
        if own == row:
            self.checked_index = self.table_index
            return
        self.publish_at = now + PUBLISH_SECONDS
        self.requests.append(MemberRequest(MemberOp.PUBLISH, row.id, now, own))
