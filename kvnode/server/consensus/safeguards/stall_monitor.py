"""Makes a stalled applier or disk visible to the cluster and to clients. Busy is not stalled.

While the applier has work but makes no progress, a leader sends no heartbeats, so that the others
elect a new one. Consensus also stops updating CONSENSUS_LIVENESS. The gateway's `Cluster.leader`
then reports no leader, so that clients move to another member. A leader whose log is stalled steps
down. docs/design/safeguards.md has the times.

This module also triggers the early election after startup, and counts late heartbeats.
"""

from __future__ import annotations

import logging

from kvnode._core.shared import metrics
from kvnode._core.shared.counters import (
    APPLIED,
    APPLIER_LIVENESS,
    CONSENSUS_LIVENESS,
    SharedCounters,
)
from kvnode.base.integer_types import MemberID
from kvnode.base.system.thread_activity import ActivityMonitor
from kvnode.config.node_config import Config
from kvnode.raft.node import Node
from kvnode.raft.types import Role
from kvnode.server.consensus.applier_link import ApplierLink
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.loop import Loop
from kvnode.storage.log.disk import Writer

log = logging.getLogger("consensus")

SLOW_DISK_SECONDS = 5.0  # a working disk may take this long for one read or sync


class LivenessWatch:
    """Checks the applier and the log's disk at each tick, unless the member has no peers."""

    def __init__(
        self,
        config: Config,
        loop: Loop,
        node: Node,
        members: MemberLinks,
        counters: SharedCounters,
        applier: ApplierLink,
        writer: Writer,
        activity: ActivityMonitor,
    ) -> None:
        self.loop = loop
        self.node = node
        self.members = members
        self.counters = counters
        self.applier = applier
        self.writer = writer
        self.activity = activity
        self.starting = config.initial_election_tick_advance
        self.stall_seconds = config.stall_seconds
        self.late_seconds = 2 * config.heartbeat_interval / 1000
        self.ticked_at = now = loop.clock_us() / 1e6
        self.report = (0, 0)  # the applier's APPLIED and APPLIER_LIVENESS
        self.reported_at = now
        self.kept_up_at = now  # when all committed entries were last durable here
        counters.set(CONSENSUS_LIVENESS, loop.clock_us())

    def on_tick(self) -> None:
        node, net = self.node, self.members.net
        now_us = self.loop.clock_us()
        now = now_us / 1e6
        is_late = now - self.ticked_at > self.late_seconds
        self.ticked_at = now
        if net is None:
            self.reported_at = now
            self.counters.set(CONSENSUS_LIVENESS, now_us)
            return
        if is_late and node.role == Role.LEADER:
            metrics.HEARTBEAT_FAILURES.add()
        if self.starting:
            reached = [MemberID(m) for m in net.reached() if m in self.members.admitted]
            if reached and node.report_reached(reached):
                self.starting = False
        stalled = self.applier_stall(now) > self.stall_seconds / 2
        if not stalled:
            self.counters.set(CONSENSUS_LIVENESS, now_us)
        elif not node.muted and node.role == Role.LEADER:
            log.warning("the applier is stalled: no heartbeats are sent until it continues")
        node.mute(stalled)
        if self.log_stall(now) >= self.stall_seconds and node.role == Role.LEADER and not node.sole:
            log.warning("the log's disk is stalled: this member gives up its leadership")
            node.give_up_leadership()

    def applier_stall(self, now: float) -> float:
        """Return the seconds for which the applier has had work, but has made no progress."""
        applier = self.applier
        applied = self.counters.get(APPLIED)
        turned_at = self.counters.get(APPLIER_LIVENESS)
        report = (applied, turned_at)
        is_idle = applier.peer is not None and applier.sent_commit <= applied
        if is_idle or report != self.report:
            self.report, self.reported_at = report, now
            return 0.0
        if applier.peer is None or not turned_at:  # it is dead, or polls a hung flush
            return now - self.reported_at
        stall = now - self.activity.last_progress(applier.pid, self.reported_at, now)
        return stall - SLOW_DISK_SECONDS if self.activity.latest.waits_for_disk else stall

    def log_stall(self, now: float) -> float:
        """Return the seconds for which a write of the log has been overdue.

        They count in full only once the others have committed without this member. Until then
        their disks may be just as slow, and another leader would be no better.
        """
        if self.node.log.committed <= self.node.log.persisted:
            self.kept_up_at = now
        overdue = self.writer.stalled_us() / 1e6
        return max(min(overdue, now - self.kept_up_at), overdue - SLOW_DISK_SECONDS)
