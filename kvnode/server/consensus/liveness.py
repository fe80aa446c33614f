"""Makes a stalled applier visible to the cluster and to clients.

While the applier has work but makes no progress, a leader sends no heartbeats, so that the others
elect a new one. Consensus also stops updating CONSENSUS_LIVENESS. The gateway's `Cluster.leader`
then reports no leader, so that clients move to another member.

This module also triggers the early election after startup, and counts late heartbeats.
"""

from __future__ import annotations

import logging

from kvnode._core.shared import metrics
from kvnode._core.shared.counters import APPLIED, APPLIER_LIVENESS, SharedCounters
from kvnode.base.config import Config
from kvnode.base.ids import MemberID
from kvnode.raft.node import Node
from kvnode.raft.types import Role
from kvnode.server.consensus.applier_link import ApplierLink
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.loop import Loop

log = logging.getLogger("consensus")


class LivenessWatch:
    """Does nothing in a cluster of one member."""

    def __init__(self, config: Config, loop: Loop, node: Node, members: MemberLinks) -> None:
        self.loop = loop
        self.node = node
        self.members = members
        self.starting = config.initial_election_tick_advance
        self.timeout_us = config.election_timeout * 500   # half an election timeout
        self.progress = (0, 0)
        self.progress_us = 0
        self.late_us = 2 * config.heartbeat_interval * 1000
        self.tick_us = loop.clock_us()

    def on_tick(self, counters: SharedCounters, applier: ApplierLink) -> None:
        now, node, net = self.loop.clock_us(), self.node, self.members.net
        is_late, self.tick_us = now - self.tick_us > self.late_us, now
        if net is None:
            self.progress_us = now
            return
        if is_late and node.role == Role.LEADER:
            metrics.HEARTBEAT_FAILURES.add()
        if self.starting:
            reached = [MemberID(m) for m in net.reached() if m in self.members.admitted]
            self.starting = not (reached and node.report_reached(reached))
        applied = counters.get(APPLIED)
        progress = (applied, counters.get(APPLIER_LIVENESS))
        idle = applier.peer is not None and applier.sent_commit <= applied
        if idle or progress != self.progress:
            self.progress, self.progress_us = progress, now
        stalled = now - self.progress_us > self.timeout_us
        if stalled != node.muted:
            node.mute(stalled)
            if stalled and node.role == Role.LEADER:
                log.warning("the applier is stalled: no heartbeats are sent until it continues")
