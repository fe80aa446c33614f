"""Lets a member prepare for its removal or its promotion, so that neither fails a request.

A change takes effect on the leader first, and the member that it concerns learns of it later. By
then it would be too late: a removed member can't find out what has become of the writes that it has
forwarded, and a promoted learner has refused the first requests. So the leader sends that member a
membership-change notice before it proposes the change:

    leader --CHANGE_NOTICE--> the member's consensus --> each of its gateways, which prepares
    leader <-CHANGE_PREPARED- the member's consensus <-- (server/gateway/member/change_preparation)

The leader waits only briefly, because the member may be dead. A member with a hung process confirms
at once, because it could never finish preparing. The preparation ends by itself, because the change
may still fail.

Invariant: only the success of requests depends on a notice, and never the safety of a change.
"""

from collections.abc import Callable

from kvnode.config.node_config import Config
from kvnode.net.frames import ChangeNotice, Frame
from kvnode.net.link import Endpoint, Peer
from kvnode.net.members import MemberOp
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.server.consensus.member_links import MemberLinks, decoding
from kvnode.server.loop import Loop

# The leader waits this long for the member, in election timeouts. Slow networks have longer ones.
WAIT_PART = 0.3


class NoticeSender:
    """The leader's side. It handles one change at a time."""

    def __init__(self, config: Config, loop: Loop, members: MemberLinks) -> None:
        self.loop = loop
        self.members = members
        self.wait_seconds = WAIT_PART * config.election_timeout / 1000
        self.request: object = None  # that the last notice was sent for
        self.notice: ChangeNotice | None = None
        self.sent_at = 0.0
        self.is_confirmed = False
        members.handlers[PeerFrame.CHANGE_PREPARED] = decoding(
            ChangeNotice.decode, self.on_prepared
        )

    def may_propose(self, request: object, op: MemberOp, member: int) -> bool:
        """Send the notice for `request` if that is still to do. Return whether the wait is over."""
        members = self.members
        is_running = members.seen_within(member, self.wait_seconds) and not members.is_gone(member)
        if op == MemberOp.REMOVE and not is_running:
            return True
        if request is not self.request:
            self.request = request
            self.notice = ChangeNotice(self.loop.clock_us(), op)
            self.sent_at = self.loop.now
            self.is_confirmed = False
            members.send(member, PeerFrame.CHANGE_NOTICE, self.notice.encode(), urgent=True)
        return self.is_confirmed or (
            is_running and self.loop.now > self.sent_at + self.wait_seconds
        )

    def on_prepared(self, member: int, notice: ChangeNotice) -> None:
        if notice == self.notice:
            self.is_confirmed = True


class NoticeReceiver:
    """The side of the member concerned. `gateways` is the current list of its gateways."""

    def __init__(
        self,
        server: Endpoint,
        gateways: list[Peer],
        members: MemberLinks,
        has_hung_process: Callable[[], bool],
    ) -> None:
        self.has_hung_process = has_hung_process
        self.server = server
        self.gateways = gateways
        self.members = members
        self.sender = 0
        self.notice = b""
        self.unprepared: list[Peer] = []
        members.handlers[PeerFrame.CHANGE_NOTICE] = decoding(ChangeNotice.decode, self.on_notice)

    def on_notice(self, sender: int, notice: ChangeNotice) -> None:
        """A new leader's notice can overtake its first entry, so any member may send one."""
        self.sender = sender
        self.notice = notice.encode()
        self.unprepared = [] if self.has_hung_process() else list(self.gateways)
        for gateway in self.gateways:
            self.server.send(gateway, Frame.CHANGE_NOTICE, self.notice)
        self.maybe_confirm()

    def on_prepared(self, gateway: Peer, notice: bytes) -> None:
        """Handle a gateway's CHANGE_PREPARED frame."""
        if notice == self.notice and gateway in self.unprepared:
            self.unprepared.remove(gateway)
            self.maybe_confirm()

    def maybe_confirm(self) -> None:
        if not self.unprepared:
            self.members.send(self.sender, PeerFrame.CHANGE_PREPARED, self.notice, urgent=True)
