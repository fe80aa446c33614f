"""Answers nodes that have an empty data directory, and want to join the cluster.

Such a node asks for the member table. With --auto-join, it may also ask to be added.
"""

from functools import partial

from kvnode.base.codes import Code
from kvnode.base.errors import PeerError
from kvnode.net.frames import ChangeMember, MemberChanged
from kvnode.net.members import MemberOp
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.raft.node import RaftNode
from kvnode.raft.types import LEADER
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.consensus.membership.requests import MemberRequests
from kvnode.server.consensus.membership.table import AppliedTable
from kvnode.server.process import ProcessContext

BOOTSTRAP_INDEX = 1  # index of the initial members' first entry


class JoinHandler:
    """Handles the frames CLUSTER_REQUEST and JOIN_REQUEST."""

    def __init__(
        self,
        context: ProcessContext,
        node: RaftNode,
        members: MemberLinks,
        applied: AppliedTable,
        requests: MemberRequests,
    ) -> None:
        self.context = context
        self.node = node
        self.members = members
        self.applied = applied
        self.requests = requests
        members.handlers[PeerFrame.CLUSTER_REQUEST] = self.on_cluster_request
        if context.config.auto_join:
            members.handlers[PeerFrame.JOIN_REQUEST] = self.on_join_request

    def on_cluster_request(self, frame: ReceivedFrame) -> None:
        """Send the table to a node that wants to join or has an empty data directory.

        A table that comes only from the flags may be outdated, so it is sent only by a new cluster.
        """
        net = self.members.net
        if net is not None and (self.applied.index or self.node.log.last_index <= BOOTSTRAP_INDEX):
            net.reply(frame, PeerFrame.CLUSTER, self.applied.table.encode())

    def on_join_request(self, frame: ReceivedFrame) -> None:
        """Handle the request of an empty node to remove its predecessor, or to be added.

        With --auto-join, a node that has lost its data replaces its *predecessor*: the member that
        has its peer URL.
        """
        change = ChangeMember.decode(frame.payload)
        if change.op not in (MemberOp.REMOVE, MemberOp.ADD):
            raise PeerError("a node that joins may only remove and add a member")
        assert self.members.net is not None
        send = partial(self.members.net.reply, frame, PeerFrame.MEMBER_RESPONSE)
        code = self.check_join(change)
        if code == Code.OK:
            self.requests.enqueue(change, send)
        else:
            send(MemberChanged(change.token, code).encode())

    def check_join(self, change: ChangeMember) -> Code:
        """Check that this member leads, and that a member to remove is no longer running.

        Only the leader decides, because a follower may be cut off from a member that works well.
        """
        if not self.node.leader:
            return Code.NO_LEADER
        is_silent = self.members.has_been_silent(change.member, self.requests.timeout)
        is_running = change.member == self.context.member or not is_silent
        if change.op == MemberOp.REMOVE and is_running:
            return Code.MEMBER_EXIST
        return Code.OK if self.node.role == LEADER else Code.LEADER_CHANGED
