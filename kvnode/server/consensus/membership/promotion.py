"""Promotes a new member to a voter once it has caught up (--auto-promote).

A new member starts as a learner, so that it can't endanger the quorum. A member that was explicitly
added as a learner is not promoted here.
"""

from __future__ import annotations

import logging

from kvnode.base.integer_types import MemberID
from kvnode.net.members import MemberOp
from kvnode.raft.node import RaftNode
from kvnode.raft.types import LEADER
from kvnode.server.consensus.membership.proposer import MemberRequest
from kvnode.server.consensus.membership.requests import MemberRequests
from kvnode.server.consensus.membership.table import AppliedTable
from kvnode.server.loop import Loop

log = logging.getLogger("consensus")

PROMOTE_SECONDS = 0.2  # between two checks of the learners
JOINING_LAG_MAX = 64  # entries that a learner may lack when it is promoted automatically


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
            progress = self.node.progress.get(MemberID(row.id))
            is_joining = row.learner and row.promote and row.name  # no name until it has started
            if not is_joining or progress is None:
                continue
            caught_up = progress.match + JOINING_LAG_MAX >= self.node.log.committed
            if caught_up and self.requests.proposer.is_active(row.id):
                log.info(
                    "a learner has caught up and becomes a voter",
                    extra={"fields": {"member": f"{row.id:x}", "name": row.name}},
                )
                self.requests.queue.append(MemberRequest(MemberOp.PROMOTE, row.id, self.loop.now))
                return
