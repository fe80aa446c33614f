"""Makes a stalled applier or disk visible to the cluster and to clients. Busy is not stalled.

Consensus can keep sending heartbeats while the applier process or the WAL's thread hangs. So Raft
alone would keep a leader that answers no write. A long entry is different: it would take as long on
the next leader. So the applier makes progress as long as the kernel sees it run.

While the applier has work but makes no progress, a leader sends no heartbeats, so that the others
elect a new one. Consensus also stops updating CONSENSUS_LIVENESS. The gateways then report that
there is no leader, so that clients move to another member. A leader whose WAL is stalled steps
down. docs/internals/safeguards.md has the times.

This module also triggers the early election after startup, and reports late heartbeats.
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
from kvnode.base.system.repeats import Repeats
from kvnode.base.system.thread_activity import ActivityMonitor
from kvnode.config.node_config import Config
from kvnode.raft.events import Cause
from kvnode.raft.node import RaftNode
from kvnode.raft.types import Role
from kvnode.server.consensus.applier_link import ApplierLink
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.loop import Loop
from kvnode.storage.wal.disk import DiskWriter

log = logging.getLogger("consensus")

SLOW_DISK_SECONDS = 5.0  # a working disk may take this long for one read or fsync


class StallMonitor:
    """Checks the applier and the WAL's disk at each tick, unless the member has no peers."""

    def __init__(
        self,
        config: Config,
        loop: Loop,
        node: RaftNode,
        members: MemberLinks,
        counters: SharedCounters,
        applier: ApplierLink,
        writer: DiskWriter,
        activity: ActivityMonitor,
    ) -> None:
        self.loop = loop
        self.node = node
        self.members = members
        self.counters = counters
        self.applier = applier
        self.writer = writer
        self.activity = activity
        self.may_campaign_early = config.initial_election_tick_advance
        self.stall_seconds = config.stall_seconds
        self.late_seconds = 2 * config.heartbeat_interval / 1000
        self.election_seconds = config.election_timeout / 1000
        now = loop.clock_us() / 1e6
        self.ticked_at = now
        self.was_leader = False  # at that tick
        self.repeats = Repeats()
        self.report = (0, 0)  # the applier's APPLIED and APPLIER_LIVENESS
        self.reported_at = now
        self.kept_up_at = now  # when all committed entries were last durable here
        counters.set(CONSENSUS_LIVENESS, loop.clock_us())

    def on_tick(self) -> None:
        node = self.node
        net = self.members.net
        now_us = self.loop.clock_us()
        now = now_us / 1e6
        pause_seconds = now - self.ticked_at
        self.ticked_at = now
        if net is None:
            self.reported_at = now
            self.counters.set(CONSENSUS_LIVENESS, now_us)
            return
        # After a long pause, the next leader's messages may have deposed this member already.
        if self.was_leader and pause_seconds > self.late_seconds:
            self.report_late_heartbeat(pause_seconds)
        if self.may_campaign_early:
            reached = [MemberID(peer) for peer in net.reached() if peer in self.members.admitted]
            if reached and node.report_reached(reached):
                self.may_campaign_early = False
        self.check_applier(now_us)
        self.check_log(now)
        self.was_leader = node.role == Role.LEADER

    def report_late_heartbeat(self, pause_seconds: float) -> None:
        """Log each pause that can cause an election, and shorter ones once a minute."""
        metrics.HEARTBEAT_FAILURES.add()
        if pause_seconds >= self.election_seconds or self.repeats.should_log():
            log.warning(
                "this leader sent no heartbeat for %.3f s: it was paused, or its CPU or disk is "
                "overloaded",
                pause_seconds,
            )

    def check_applier(self, now_us: int) -> None:
        """Stop the heartbeats to the members and the gateways while the applier is stalled."""
        node = self.node
        stalled = self.sample_applier(now_us / 1e6) > self.stall_seconds / 2
        if not stalled:
            self.counters.set(CONSENSUS_LIVENESS, now_us)
        elif node.role == Role.LEADER and not (node.muted and self.was_leader):
            log.warning("the applier is stalled: no heartbeats are sent until it continues")
        node.mute(stalled)

    def check_log(self, now: float) -> None:
        """Make a leader step down if its WAL is stalled."""
        node = self.node
        if node.log.committed <= node.log.persisted:
            self.kept_up_at = now
        stalled = self.log_stall(now) >= self.stall_seconds
        if stalled and node.role == Role.LEADER and not node.sole:
            node.give_up_leadership(Cause.DISK_STALLED)

    def sample_applier(self, now: float) -> float:
        """Sample the applier. Return for how many seconds it has had work, but made no progress."""
        applier = self.applier
        applied = self.counters.get(APPLIED)
        turned_at = self.counters.get(APPLIER_LIVENESS)
        report = (applied, turned_at)
        is_idle = applier.peer is not None and applier.sent_commit <= applied
        if is_idle or report != self.report:
            self.report = report
            self.reported_at = now
            return 0.0
        if applier.peer is None or not turned_at:  # it is dead, or polls a hung flush
            return now - self.reported_at
        stall = now - self.activity.last_progress(applier.pid, self.reported_at, now)
        return stall - SLOW_DISK_SECONDS if self.activity.latest.waits_for_disk else stall

    def log_stall(self, now: float) -> float:
        """Return the seconds for which a write of the WAL has been overdue.

        They count in full only once the others have committed without this member. Until then
        their disks may be just as slow, and another leader would be no better.
        """
        overdue = self.writer.stalled_us() / 1e6
        return max(min(overdue, now - self.kept_up_at), overdue - SLOW_DISK_SECONDS)
