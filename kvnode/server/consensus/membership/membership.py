"""Creates the parts in this folder, and passes each new member table and each tick to them.

Each part has one job:

    table       holds the member table, and keeps the peer sockets in line with it
    requests    queues changes, and forwards them to the leader, where `proposer` proposes them
    notices     lets a member prepare for its removal or promotion
    joining     answers nodes that want to join
    promotion   promotes learners that have caught up
    attributes  publishes this member's name, URLs and version
    exclusion   stops this member if it was removed, or is outdated
"""

from collections.abc import Callable

from kvnode.net.frames import Frame, Members
from kvnode.net.link import Endpoint, Peer
from kvnode.raft.node import RaftNode
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.consensus.membership.attributes import AttributePublisher
from kvnode.server.consensus.membership.exclusion import ExclusionHandler
from kvnode.server.consensus.membership.joining import JoinHandler
from kvnode.server.consensus.membership.notices import NoticeReceiver
from kvnode.server.consensus.membership.promotion import LearnerPromoter
from kvnode.server.consensus.membership.requests import MemberRequests
from kvnode.server.consensus.membership.table import AppliedTable
from kvnode.server.consensus.safeguards.leadership_transfer import LeadershipTransfer
from kvnode.server.consensus.safeguards.stale_copy_detector import StaleCopyDetector
from kvnode.server.consensus.upgrade import UpgradeRounds
from kvnode.server.loop import Loop
from kvnode.server.process import ProcessContext


class Membership:
    """The parts of one member. Each registers its own handlers for the other members' frames."""

    def __init__(
        self,
        context: ProcessContext,
        loop: Loop,
        node: RaftNode,
        server: Endpoint,
        gateways: list[Peer],
        send_to_gateways: Callable[[int, bytes], None],
        members: MemberLinks,
        transfer: LeadershipTransfer,
        stale_copy_detector: StaleCopyDetector,
        upgrade: UpgradeRounds,
        exit_process: Callable[[int], None],
    ) -> None:
        """`send_to_gateways` takes a frame's kind and payload, and `exit_process` a status."""
        self.loop = loop
        self.send_to_gateways = send_to_gateways
        self.upgrade = upgrade
        self.applied = applied = AppliedTable(context, node, members, stale_copy_detector)
        self.format_in_force = applied.table.format_in_force  # saves each entry a Python call
        self.requests = requests = MemberRequests(
            context, loop, node, server, members, transfer, applied, stale_copy_detector, upgrade
        )
        self.notices = NoticeReceiver(server, gateways, members, context.heartbeats.is_any_overdue)
        self.joining = JoinHandler(context, node, members, applied, requests)
        self.promotion = LearnerPromoter(loop, node, applied, requests)
        self.attributes = AttributePublisher(context, applied, requests)
        self.exclusion = ExclusionHandler(
            context,
            loop,
            node,
            members,
            applied,
            stale_copy_detector,
            send_to_gateways,
            exit_process,
        )

    def on_table(self, payload: bytes) -> None:
        """Handle the applier's MEMBERS frame."""
        report = Members.decode(payload)
        self.applied.update(report)
        if report.table:
            self.format_in_force = self.applied.table.format_in_force
            self.upgrade.on_format(self.format_in_force)
        self.applied.connect()
        self.send_to_gateways(Frame.MEMBERS, self.applied.encode())
        self.requests.on_table()
        self.exclusion.on_table()
        # The format is the version of what members store and send. It is 0 until a new cluster's
        # first change chooses it, and `format_in_force` is the oldest one meanwhile. The gateways
        # serve nobody before that change, so request it without waiting for a tick.
        if not self.applied.table.format:
            self.attributes.publish(self.loop.now)

    def on_tick(self) -> None:
        """Run the periodic work of the parts."""
        self.requests.on_tick()
        self.exclusion.on_tick()
        self.promotion.on_tick()
        self.attributes.publish(self.loop.now)
        if self.requests.wants_turn:
            self.loop.turn_within(0)
