"""Finds out whether the other voters have a working quorum without this member.

Crashes of the applier only suggest a corrupt database. The remedy is a quarantine, in which this
member neither votes nor acknowledges until it has the leader's database. That would stop a cluster
that needs this member, so the supervisor asks first (server/supervisor/quorum_question). The
evidence is the report that each member sends to all others once a second.

Invariants:
  1. A voter counts only if it has applied all that this member's applier was given. So an entry
     that crashes every applier quarantines nobody.
  2. A report counts only if it is newer than the question, and a member without an applier reports
     that it doesn't work. So two members that crash together never rely on each other.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from kvnode._core.shared.counters import (
    APPLIED,
    DB_DISK_PRESSURE,
    OTHERS_ANSWER,
    OTHERS_ASKED,
    WAL_DISK_PRESSURE,
    SharedCounters,
)
from kvnode.base.integer_types import MemberID
from kvnode.net.peers.peer_frames import HashReport
from kvnode.raft.node import RaftNode
from kvnode.raft.quorum import VoteResult, tally
from kvnode.server.consensus.applier_link import ApplierLink
from kvnode.server.consensus.member_links import MemberLinks

TRAVEL_SECONDS = 0.5  # a report that arrives sooner may have been sent before the question
NOT_WORKING = 0  # in place of an applied index
Reports = Mapping[int, tuple[float, HashReport]]  # each member's latest, with its arrival time


@dataclass
class OtherVoters:
    node: RaftNode
    members: MemberLinks
    applier: ApplierLink
    counters: SharedCounters

    def applied_for(self, receiver: int) -> int:
        """Return the applied index, or NOT_WORKING if this member can't do without `receiver`.

        The result goes into the report for `receiver`, which may be the member that asks.
        """
        voters = self.node.configuration.voters
        present = {
            voter: voter == self.node.id or not self.members.is_gone(voter)
            for voter in voters
            if voter != receiver
        }
        is_full = self.counters.get(DB_DISK_PRESSURE) or self.counters.get(WAL_DISK_PRESSURE)
        if self.applier.can_feed() and not is_full and tally(voters, present) == VoteResult.WON:
            return self.counters.get(APPLIED)
        return NOT_WORKING

    def answer(self, reports: Reports) -> None:
        """Answer the supervisor, if it asks."""
        if self.counters.get(OTHERS_ASKED):
            voters = self.node.configuration.voters
            absent = {self.node.id, *filter(self.members.is_gone, voters)}
            answer_question(self.counters, voters, absent, reports, self.applier.sent_commit)


def answer_question(
    counters: SharedCounters,
    voters: Sequence[MemberID],
    absent: Collection[int],
    reports: Reports,
    applied_min: int,
) -> None:
    """Tell the supervisor whether a quorum works without the `absent` voters.

    A voter works if it has applied `applied_min`. One that is behind, or has no recent report, is
    undecided, so the answer may be PENDING.
    """
    asked_us = counters.get(OTHERS_ASKED)
    if not asked_us:  # the supervisor has given up meanwhile
        return
    works = {}
    for voter in voters:
        arrived_at, report = reports.get(voter, (0.0, None))
        if voter in absent:
            works[voter] = False
        elif report is not None and arrived_at >= asked_us / 1e6 + TRAVEL_SECONDS:
            if report.quarantined or report.applied == NOT_WORKING:
                works[voter] = False
            elif report.applied >= applied_min:
                works[voter] = True
    counters.set(OTHERS_ANSWER, tally(voters, works).value)
