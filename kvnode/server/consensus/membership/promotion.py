"""Promotes a new member to a voter once it has caught up and is healthy (--auto-promote).

A new member starts as a learner, so that it can't endanger the quorum. A member that was explicitly
added as a learner is not promoted here.
"""

import logging

from kvnode.net.members import MemberOp
from kvnode.raft.node import RaftNode
from kvnode.raft.types import LEADER
from kvnode.server.consensus.membership.proposer import MemberRequest
from kvnode.server.consensus.membership.requests import MemberRequests
from kvnode.server.consensus.membership.table import AppliedTable
from kvnode.server.loop import Loop

log = logging.getLogger("consensus")

PROMOTE_SECONDS = 0.2  # between two checks of the learners


class LearnerPromoter:
    """Checks the progress of the learners while this member leads."""

    def __init__(
        self, loop: Loop, node: RaftNode, applied: AppliedTable, requests: MemberRequests
    ) -> None:
        self.loop = loop
        self.node = node
        self.applied = applied
        self.requests = requests
        self.promote_at = 0.0

    def on_tick(self) -> None:
        now = self.loop.now
        if self.node.role == LEADER and self.node.progress and now >= self.promote_at:
            self.promote_at = now + PROMOTE_SECONDS
            self.promote_caught_up()

    def promote_caught_up(self) -> None:
        """Request the automatic promotion of one learner that has caught up."""
        if self.requests.queue or self.requests.proposer.in_log:
            return
        for row in self.applied.table.members.values():
            is_joining = row.learner and row.promote and row.name  # no name until it has started
            if is_joining and not self.requests.proposer.obstacles_to_promotion(row.id):
                log.info(
                    "a learner has caught up and becomes a voter",
                    extra={"fields": {"member": f"{row.id:x}", "name": row.name}},
                )
                self.requests.queue.append(MemberRequest(MemberOp.PROMOTE, row.id, self.loop.now))
                return
