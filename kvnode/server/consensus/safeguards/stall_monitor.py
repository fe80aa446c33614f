"""Makes a stalled applier or disk visible to the cluster and to clients. Busy is not stalled.

Consensus can keep sending heartbeats while the applier process or the WAL's thread hangs. So Raft
alone would keep a leader that answers no write. A long entry is different: it would take as long on
the next leader. So the applier counts as making progress for as long as the kernel runs it
(server/heartbeats).

While the applier has work but makes no progress, a leader sends no heartbeats, so that the others
elect a new one. Consensus also stops updating CONSENSUS_LIVENESS. The gateways then report that
there is no leader, so that clients move to another member. A leader whose WAL is stalled steps
down. docs/internals/safeguards.md has the times.

This module also triggers the early election after startup, and reports late heartbeats.
"""

import logging

from kvnode._core.shared import metrics
from kvnode._core.shared.counters import APPLIED, CONSENSUS_LIVENESS, SharedCounters
from kvnode.base.integer_types import MemberID
from kvnode.base.system.repeats import Repeats
from kvnode.raft.events import Cause
from kvnode.raft.node import RaftNode
from kvnode.raft.types import Role
from kvnode.server.consensus.applier_link import ApplierLink
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.consensus.safeguards.leadership_transfer import LeadershipTransfer
from kvnode.server.loop import Loop
from kvnode.server.process import ProcessContext
from kvnode.storage.wal.disk import DiskWriter

log = logging.getLogger("consensus")

SLOW_DISK_SECONDS = 5.0  # a working disk may take this long for one read or fsync


class StallMonitor:
    """Checks the applier and the WAL's disk at each tick, unless the member has no peers."""

    def __init__(
        self,
        context: ProcessContext,
        loop: Loop,
        node: RaftNode,
        members: MemberLinks,
        counters: SharedCounters,
        applier: ApplierLink,
        writer: DiskWriter,
        transfer: LeadershipTransfer,
    ) -> None:
        config = context.config
        self.heartbeats = context.heartbeats
        self.loop = loop
        self.node = node
        self.members = members
        self.counters = counters
        self.applier = applier
        self.writer = writer
        self.transfer = transfer
        self.may_campaign_early = config.initial_election_tick_advance
        self.stall_seconds = config.stall_seconds
        self.late_seconds = 2 * config.heartbeat_interval / 1000
        self.election_seconds = config.election_timeout / 1000
        now = loop.clock_us() / 1e6
        self.ticked_at = now
        self.was_leader = False  # at that tick
        self.repeats = Repeats()
        self.applied = 0  # at that tick
        self.applied_at = now  # when the applier last had no work, or finished some
        self.transfer_term = 0  # in which a stalled applier last caused a transfer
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
            self.applied_at = now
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
        stalled = self.applier_stall(now_us / 1e6) > self.stall_seconds / 2
        if not stalled:
            self.counters.set(CONSENSUS_LIVENESS, now_us)
        elif node.role == Role.LEADER:
            if self.applied < node.term_first_index and self.transfer_term != node.term:
                # The applier may have stalled just before the election, too late for anyone to
                # know. Clients have waited once already, so spare them an election timeout.
                self.transfer_term = node.term
                self.transfer.start(Cause.APPLIER_STALLED)
            if self.transfer.attempt:
                return  # it needs the heartbeats
            if not (node.muted and self.was_leader):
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

    def applier_stall(self, now: float) -> float:
        """Sample the applier. Return for how many seconds it has had work, but made no progress."""
        applier = self.applier
        applied = self.counters.get(APPLIED)
        has_work = applier.sent_commit > applied and not applier.quarantined
        if applied != self.applied or (applier.peer is not None and not has_work):
            self.applied = applied
            self.applied_at = now
            return 0.0
        if applier.peer is None:
            return now - self.applied_at
        activity = self.heartbeats.observe("applier", applier.pid)
        stall = min(now - self.applied_at, self.heartbeats.silence("applier"))
        return stall - SLOW_DISK_SECONDS if activity.waits_for_disk else stall

    def log_stall(self, now: float) -> float:
        """Return the seconds for which a write of the WAL has been overdue.

        They count in full only once the others have committed without this member. Until then
        their disks may be just as slow, and another leader would be no better.
        """
        overdue = self.writer.stalled_us() / 1e6
        return max(min(overdue, now - self.kept_up_at), overdue - SLOW_DISK_SECONDS)
