"""Detects members whose state differs from the cluster's, then quarantines and repairs them.

Raft keeps the logs equal, but a bad disk or a bug can still change one member's database. A *state
hash* covers the changes that a member has applied up to an index, so it must be the same on all. A
member in *quarantine* serves no client until the leader's snapshot has replaced its database.

About once a second, each member gets its state hashes, by index, from its applier and reports them
to the others. The leader compares them (`hash_check`). A member is quarantined if it differs from
the majority or if its applier finds damaged data. A stand-in then replaces its applier
(server/applier/quarantine), and it takes no part in Raft. The leader raises CORRUPT for it through
the log, sends it a snapshot, and clears the alarm when it reports hashes again. None of this is on
the path of a request, and a single member collects no hashes.

    DAMAGED from the applier, or VERDICT from the leader -> `on_damage` -> (leadership transfer) ->
    QUARANTINE to the applier -> HELLO from the stand-in -> REPORT -> alarm and snapshot ->
    INSTALL -> HELLO from a normal applier -> REPORT -> alarm cleared

With a single voter, or if voters differ without a majority, the right state is unknown. CORRUPT is
then raised for the whole cluster, as in etcd, and requests are refused until an operator disarms
it. No member is quarantined, because any of them may hold the best copy.

Invariants:
  1. A quarantined member does not lead, vote, acknowledge or apply entries.
  2. A leader is quarantined only after it has transferred leadership to an intact member.
  3. A verdict counts only if it matches the member's current hashes, not those from before a
     repair.
  4. Each alarm change is proposed once per term, and repeated only if it had no effect.
"""

import logging
from dataclasses import astuple
from typing import NamedTuple

from kvnode._core.shared import metrics
from kvnode._core.shared.counters import OTHERS, SharedCounters
from kvnode.base.codes import Kind
from kvnode.base.errors import SALVAGE
from kvnode.base.system.repeats import Repeats
from kvnode.net.frames import Frame, ProcessHello, StateHashes
from kvnode.net.peers.peer_frames import HashReport, PeerFrame, Verdict
from kvnode.raft.node import RaftNode
from kvnode.raft.types import NO_MEMBER, Role
from kvnode.server.consensus.applier_link import ApplierLink
from kvnode.server.consensus.catch_up.outgoing_snapshots import OutgoingSnapshots
from kvnode.server.consensus.member_links import ABSENT_SECONDS, MemberLinks, decoding
from kvnode.server.consensus.proposals import Proposals
from kvnode.server.consensus.safeguards.alarms import alarm_batch
from kvnode.server.consensus.safeguards.handover import Handover
from kvnode.server.consensus.safeguards.hash_check import compare
from kvnode.server.consensus.safeguards.other_voters import NOT_WORKING, OtherVoters
from kvnode.server.loop import Loop

log = logging.getLogger("consensus")

REPORT_SECONDS = 1.0
SPLIT_SECONDS = 10.0  # how long to wait for another voter to settle a split
RETRY_SECONDS = 5.0  # until an alarm proposal without effect is repeated
UNALARMED_SECONDS = 3.0  # how long a repair waits for its alarm, which needs a quorum


class _ProposedAlarm(NamedTuple):
    on: bool
    term: int
    proposed_at: float


class IntegrityMonitor:
    """Reports this member's state. On the leader it also checks the state of all members."""

    def __init__(
        self,
        member: int,
        loop: Loop,
        node: RaftNode,
        members: MemberLinks,
        applier: ApplierLink,
        proposals: Proposals,
        handover: Handover,
        snapshots: OutgoingSnapshots,
        counters: SharedCounters,
    ) -> None:
        self.member = member
        self.loop = loop
        self.node = node
        self.members = members
        self.applier = applier
        self.proposals = proposals
        self.handover = handover
        self.snapshots = snapshots
        self.counters = counters
        self.other_voters = OtherVoters(node, members, applier, counters)
        self.quarantine_reason = ""  # empty unless a quarantine is pending or has started
        self.hashes: dict[int, int] = {}
        self.alarms: set[int] = set()  # members with an active CORRUPT alarm, as applied here
        self.reports: dict[int, tuple[float, HashReport]] = {}  # with their arrival times
        self.quarantined_since: dict[int, float] = {}  # when the leader learned of each
        self.proposed: dict[int, _ProposedAlarm] = {}  # by member
        self.split_since: float | None = None  # since when voters differ without a majority
        self.alarmed = False  # this process has raised the cluster-wide alarm
        self.report_at = 0.0
        self.repeats = Repeats()
        members.handlers[PeerFrame.REPORT] = decoding(HashReport.decode, self.on_report)
        members.handlers[PeerFrame.VERDICT] = decoding(Verdict.decode, self.on_verdict)

    @property
    def now(self) -> float:
        return self.loop.clock_us() / 1e6

    # --- this member ----------------------------------------------------------------------------

    def on_applier(self, hello: ProcessHello, was_quarantined: bool) -> None:
        """Start or end Raft's quarantine, depending on whether the new applier is a stand-in."""
        applier = self.applier
        self.hashes = {}
        self.report_at = 0.0
        if applier.quarantined:
            self.quarantine_reason = self.quarantine_reason or "found by this member's own applier"
            if not was_quarantined:
                metrics.QUARANTINES.add()
        elif was_quarantined:
            self.quarantine_reason = ""
            log.info(
                "this member's state is repaired: it serves requests again",
                extra={"fields": {"applied": hello.applied_index, "instead-of": applier.floor}},
            )
        if applier.quarantined or not self.quarantine_reason:
            self.node.set_quarantine(applier.quarantined)

    def on_state_hashes(self, payload: bytes) -> None:
        """Handle the applier's STATE_HASHES frame."""
        alarms, self.hashes = StateHashes.decode(payload)
        self.alarms = set(alarms)
        self.send_report()

    def on_damage(self, why: str) -> None:
        """React to damage in this member's state."""
        if self.applier.quarantined:
            return
        if self.node.configuration.voters == (self.member,):
            self.raise_for_all(self.member, f"{why}. Stop this node. Then {SALVAGE}")
            return
        if not self.quarantine_reason:
            log.error(
                "this member's state is damaged: it goes into quarantine",
                extra={"fields": {"why": why}},
            )
            self.quarantine_reason = why
        self.enter_quarantine()

    def enter_quarantine(self) -> None:
        """Take the next step: first transfer leadership, then stop the applier."""
        if self.node.role != Role.LEADER:
            self.node.set_quarantine(True)
            self.applier.send(Frame.QUARANTINE, self.quarantine_reason.encode())
        elif not self.handover.start() and self.repeats.should_log():
            log.error(
                "THIS LEADER'S STATE IS DAMAGED and no intact member can take over: start "
                "the other members",
                extra={"fields": {"why": self.quarantine_reason}},
            )

    def on_verdict(self, sender: int, verdict: Verdict) -> None:
        """Handle the leader's finding that this member differs from the majority."""
        index, right, own = astuple(verdict)
        if self.hashes.get(index) == own and own != right:
            self.on_damage(f"state hash {own:016x} at index {index}, a majority has {right:016x}")

    def on_tick(self) -> None:
        """Answer the supervisor, and request the applier's hashes once a second."""
        self.other_voters.answer(self.reports)
        if self.now < self.report_at:
            return
        self.report_at = self.now + REPORT_SECONDS
        self.counters.set(OTHERS, len(set(self.node.configuration.voters) - {self.member}))
        if self.members.net is None:
            return
        if self.quarantine_reason and not self.applier.quarantined:
            self.enter_quarantine()
        if self.applier.quarantined or not self.applier.send(Frame.STATE_HASHES, b""):
            self.send_report()

    def send_report(self) -> None:
        """Send this member's report to the others. The leader also compares all reports."""
        if self.members.net is None:
            return
        if self.node.role == Role.LEADER:
            self.compare_reports()
        for member in self.members.net.reached():
            report = HashReport(self.applier.quarantined, self.applied_for(member), self.hashes)
            self.members.send(member, PeerFrame.REPORT, report.encode(), urgent=True)

    def applied_for(self, member: int) -> int:
        """Return the field `applied` of a report to `member`.

        In quarantine, it is the index that a repairing snapshot must reach. Otherwise it tells
        `member` whether this one could go on without it (`other_voters`).
        """
        if self.applier.quarantined:
            return self.applier.floor
        return NOT_WORKING if self.quarantine_reason else self.other_voters.applied_for(member)

    # --- the leader -----------------------------------------------------------------------------

    def on_report(self, sender: int, report: HashReport) -> None:
        if sender in self.node.configuration.members():
            self.set_reports(self.reports | {sender: (self.now, report)})
            if self.node.role == Role.LEADER and report.quarantined:
                self.repair_members()

    def set_reports(self, reports: dict[int, tuple[float, HashReport]]) -> None:
        self.reports = reports
        self.node.report_quarantined(self.quarantined_peers())

    def quarantined_peers(self) -> set[int]:
        return {member for member, (_, report) in self.reports.items() if report.quarantined}

    def compare_reports(self) -> None:
        """Compare the recent reports, and send a verdict to each member that is wrong."""
        now = self.now
        members = self.node.configuration.members()
        fresh = {
            member: (arrived_at, report)
            for member, (arrived_at, report) in self.reports.items()
            if member in members and now - arrived_at < ABSENT_SECONDS
        }
        self.set_reports(fresh)
        hashes = {
            member: report.hashes for member, (_, report) in fresh.items() if not report.quarantined
        }
        comparison = compare(hashes | {self.member: self.hashes}, self.node.configuration.voters)
        metrics.HASH_COMPARISONS.add(comparison.compared)
        for member, verdict in comparison.wrong.items():
            self.send_verdict(member, verdict)
        if not comparison.split:
            self.split_since = None
        elif self.split_since is None:
            self.split_since = now
        elif now - self.split_since > SPLIT_SECONDS:
            named = ", ".join(f"{member:x}" for member in comparison.split)
            self.raise_for_all(
                NO_MEMBER, f"members {named} differ and no majority has either state"
            )
        self.repair_members()

    def send_verdict(self, member: int, verdict: Verdict) -> None:
        """Tell a member, which may be this one, that its state differs from the majority's."""
        index, right, wrong = astuple(verdict)
        metrics.HASH_MISMATCHES.add()
        fields = {
            "member": f"{member:x}",
            "index": index,
            "hash": f"{wrong:016x}",
            "majority": f"{right:016x}",
        }
        log.error("a member's state differs from the majority's", extra={"fields": fields})
        if member == self.member:
            self.on_verdict(member, verdict)
        else:
            self.members.send(member, PeerFrame.VERDICT, verdict.encode(), urgent=True)

    def repair_members(self) -> None:
        """Make the alarms match the quarantined members, and offer those members a snapshot."""
        node = self.node
        now = self.now
        quarantined = self.quarantined_peers()
        for member in quarantined - self.quarantined_since.keys():
            self.quarantined_since[member] = now
            log.error(
                "a member is in quarantine: it will be sent a snapshot",
                extra={"fields": {"member": f"{member:x}"}},
            )
        intact = (self.reports.keys() - quarantined) | {self.member}
        for member in intact & self.quarantined_since.keys():
            del self.quarantined_since[member]
            self.snapshots.on_repaired(member)
            log.info("a member's state is repaired", extra={"fields": {"member": f"{member:x}"}})
        for member in quarantined - self.alarms:
            self.propose_alarm(member, on=True)
        for member in self.alarms - quarantined:
            is_repaired = member in intact and not self.quarantine_reason
            if is_repaired or member not in node.configuration.members():
                self.propose_alarm(member, on=False)
        for member in quarantined:
            has_waited = now - self.quarantined_since[member] > UNALARMED_SECONDS
            if member in self.alarms or has_waited:
                _, report = self.reports[member]
                self.snapshots.offer_repair(member, report.applied)

    def propose_alarm(self, member: int, on: bool) -> None:
        """Propose raising or clearing one member's CORRUPT alarm (invariant 4)."""
        last = self.proposed.get(member)
        if last is not None:
            is_same = last.on == on and last.term == self.node.term
            if is_same and self.now - last.proposed_at < RETRY_SECONDS:
                return
        self.proposed[member] = _ProposedAlarm(on, self.node.term, self.now)
        self.proposals.add_own(alarm_batch(Kind.AUTOMATIC_ALARM, "CORRUPT", member, on))
        self.loop.turn_within(0)

    def raise_for_all(self, member: int, why: str) -> None:
        """Raise etcd's cluster-wide CORRUPT alarm, because no state is known to be right."""
        if self.alarmed:
            return
        self.alarmed = True
        log.critical(
            "DATA IS DAMAGED AND NO MEMBER IS KNOWN TO BE INTACT: the CORRUPT alarm stops the "
            "cluster. Check all members (kvnode verify), restore or remove the damaged one, then "
            "disarm the alarm",
            extra={"fields": {"why": why}},
        )
        self.proposals.add_own(alarm_batch(Kind.ALARM, "CORRUPT", member, on=True))
