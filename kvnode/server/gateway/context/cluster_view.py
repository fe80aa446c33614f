"""A gateway's view of the cluster: the leader and the members, as consensus reports them.

A gateway serves clients, and only the consensus process talks to the other members. Its reports
also have the format in force: the version of the encoding that all members must write.
"""

from math import inf

from kvnode._core.shared.counters import CONSENSUS_LIVENESS, LEADER_ID, SharedCounters
from kvnode.base.limits import STALLED_SECONDS
from kvnode.base.system.clock import monotonic_us
from kvnode.base.versions import FORMAT_FIRST
from kvnode.net.frames import Leader, Members
from kvnode.net.members import decode_table
from kvnode.server.process import ProcessContext


class ClusterView:
    """`timeout` is the number of seconds after which a request fails with an unknown outcome."""

    def __init__(self, context: ProcessContext, counters: SharedCounters) -> None:
        self.id = context.cluster
        self.member = context.member
        self.counters = counters
        self.has_peers = len(context.initial_members) > 1  # a single member never loses a message
        self.last_leader: Leader | None = None
        """The last report that named a leader."""
        self.consensus_has_reported = False
        """The current consensus process has sent its first LEADER frame."""
        self.format = FORMAT_FIRST  # the format in force
        self.has_format = False  # the cluster has chosen it
        self.is_learner = False
        self.awaits_promotion = False
        """It is a learner only until it has caught up (--auto-promote)."""
        self.is_joining = True
        """This member is waiting to become a voter, or does not know its role yet."""
        self.stall_us = context.config.stall_seconds * 1e6
        self.timeout = context.config.request_seconds

    @property
    def reported_leader(self) -> int:
        """The leader's id, or 0 if there is none or consensus is down.

        It comes from shared memory, because a client can be faster than a LEADER frame: it moves
        the leadership through one gateway, and at once asks another for the status.
        """
        return self.counters.get(LEADER_ID) if self.consensus_has_reported else 0

    def leader(self) -> int:
        """Return the leader's id, or 0 if there is none. Also return 0 if this member's consensus
        or applier is stalled, so that clients move to another member. A single member's clients
        have nowhere to go, so it waits longer."""
        stall_us = self.stall_us if self.has_peers else max(self.stall_us, STALLED_SECONDS * 1e6)
        stalled = monotonic_us() - self.counters.get(CONSENSUS_LIVENESS) > stall_us
        return 0 if stalled else self.reported_leader

    def request_timeout(self) -> float:
        """Return `timeout`, or infinity for a single member, whose writes wait for a slow disk."""
        return self.timeout if self.has_peers else inf

    def leads_elsewhere(self) -> bool:
        """Return whether another member leads, in which case proposals can be lost in transit."""
        return self.reported_leader not in (0, self.member)

    def on_leader(self, leader: Leader) -> None:
        """Handle a LEADER frame from consensus."""
        self.consensus_has_reported = True
        if leader.member:
            self.last_leader = leader

    def on_consensus_down(self) -> None:
        self.consensus_has_reported = False

    def on_members(self, payload: bytes) -> None:
        """Handle a MEMBERS frame from consensus."""
        members = Members.decode(payload)
        table = decode_table(members.table)
        self.format = max(self.format, table.format)  # a restarted consensus may not know it yet
        self.has_format = bool(table.format)
        self.has_peers = len(table.members) > 1
        own_row = next((row for row in table.members if row.id == self.member), None)
        self.is_learner = own_row is not None and own_row.learner
        self.awaits_promotion = own_row is not None and own_row.learner and own_row.promote
        # Until the first entry is applied, the table reflects the flags and not who can vote.
        self.is_joining = not members.applied_index or own_row is None or self.awaits_promotion
