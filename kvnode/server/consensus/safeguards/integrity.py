"""Detects members whose state differs from the cluster's, then quarantines and repairs them.

About once a second, each member gets its state hashes, by index, from its applier and reports
them to the leader, which compares them (`hash_check`). A member is quarantined if it differs from
the majority or if its applier finds damaged data. A stand-in then replaces its applier
(server/applier/quarantine), and its Raft node is withheld. The leader raises CORRUPT for it through
the log, sends it a snapshot, and clears the alarm when it reports hashes again. None of this is on
the path of a request, and a single member collects no hashes.

    DAMAGED from the applier, or VERDICT from the leader -> `damaged` -> (leadership transfer) ->
    QUARANTINE to the applier -> HELLO from the stand-in -> REPORT -> alarm and snapshot ->
    INSTALL -> HELLO from a normal applier -> REPORT -> alarm cleared

With a single voter, or if voters differ without a majority, the right state is unknown. CORRUPT is
then raised for the whole cluster, as in etcd, and requests are refused until an operator disarms
it. No member is quarantined, because any of them may hold the best copy.

Invariants:
  1. A quarantined member does not lead, vote, acknowledge (`Node.withhold`) or apply entries.
  2. A leader is quarantined only after it has transferred leadership to an intact member.
  3. A verdict counts only if it matches the member's current hashes, not those from before a
     repair.
  4. Each alarm change is proposed once per term, and repeated only if it had no effect.
"""

import logging
from dataclasses import astuple

from kvnode._core.shared import metrics
from kvnode._core.shared.counters import OTHERS, SharedCounters
from kvnode.base.codes import Kind
from kvnode.base.integer_types import MemberID
from kvnode.net.frames import QUARANTINED, Frame, Hello, StateHashes
from kvnode.net.peers.peer_frames import HashReport, PeerFrame, Verdict
from kvnode.raft.node import Node
from kvnode.raft.types import Role
from kvnode.server.consensus.applier_link import ApplierLink
from kvnode.server.consensus.catch_up.snapshots import SnapshotTransfers
from kvnode.server.consensus.member_links import MemberLinks, decoding
from kvnode.server.consensus.proposals import Proposals
from kvnode.server.consensus.safeguards.alarms import alarm_batch
from kvnode.server.consensus.safeguards.handover import Handover
from kvnode.server.consensus.safeguards.hash_check import compare
from kvnode.server.loop import Loop

log = logging.getLogger("consensus")

REPORT_SECONDS = 1.0
FRESH_SECONDS = 5.0  # older reports are ignored
SPLIT_SECONDS = 10.0  # how long to wait for another voter to settle a split
RETRY_SECONDS = 5.0  # until an alarm proposal without effect is repeated
UNALARMED_SECONDS = 3.0  # how long a repair waits for its alarm, which needs a quorum
WARN_SECONDS = 10.0


class Integrity:
    """Reports this member's state. On the leader it also checks the state of all members."""

    def __init__(
        self,
        member: int,
        loop: Loop,
        node: Node,
        members: MemberLinks,
        applier: ApplierLink,
        proposals: Proposals,
        handover: Handover,
        snapshots: SnapshotTransfers,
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
        self.why = ""  # the reason for a pending or current quarantine
        self.hashes: dict[int, int] = {}
        self.alarms: set[int] = set()  # members with an active CORRUPT alarm, as applied here
        self.reports: dict[int, tuple[float, HashReport]] = {}  # with their arrival times
        self.since: dict[int, float] = {}  # when the leader learned of each quarantine
        self.proposed: dict[int, tuple[bool, int, float]] = {}  # (alarm on, term, time)
        self.split_since = 0.0
        self.alarmed = False  # this process has raised the cluster-wide alarm
        self.next_at = 0.0
        self.warn_at = 0.0
        members.handlers[PeerFrame.REPORT] = decoding(HashReport.decode, self.on_report)
        members.handlers[PeerFrame.VERDICT] = decoding(Verdict.decode, self.on_verdict)

    @property
    def now(self) -> float:
        return self.loop.clock_us() / 1e6

    # --- this member ----------------------------------------------------------------------------

    def on_applier(self, hello: Hello) -> None:
        """Withhold or release the Raft node, depending on whether the new applier is a stand-in."""
        applier = self.applier
        was, applier.quarantined = applier.quarantined, bool(hello.flags & QUARANTINED)
        self.hashes = {}
        self.next_at = 0.0
        if applier.quarantined:
            applier.floor = hello.applied_index
            self.why = self.why or "found by this member's own applier"
            if not was:
                metrics.QUARANTINES.add()
        elif was:
            self.why = ""
            log.info(
                "this member's state is repaired: it serves requests again",
                extra={"fields": {"applied": hello.applied_index, "instead-of": applier.floor}},
            )
        if applier.quarantined or not self.why:
            self.node.withhold(applier.quarantined)

    def on_state_hashes(self, payload: bytes) -> None:
        """Handle the applier's STATE_HASHES frame."""
        alarms, self.hashes = StateHashes.decode(payload)
        self.alarms = set(alarms)
        self.report()

    def damaged(self, why: str) -> None:
        """React to damage in this member's state."""
        if self.applier.quarantined:
            return
        if self.node.configuration.voters == (self.member,):
            self.raise_for_all(self.member, why)
            return
        if not self.why:
            log.error(
                "this member's state is damaged: it goes into quarantine",
                extra={"fields": {"why": why}},
            )
            self.why = why
        self.enter_quarantine()

    def enter_quarantine(self) -> None:
        """Take the next step: first transfer leadership, then stop the applier."""
        if self.node.role != Role.LEADER:
            self.node.withhold(True)
            self.applier.send(Frame.QUARANTINE, self.why.encode())
        elif not self.handover.start() and self.now >= self.warn_at:
            self.warn_at = self.now + WARN_SECONDS
            log.error(
                "THIS LEADER'S STATE IS DAMAGED and no intact member can take over: start "
                "the other members",
                extra={"fields": {"why": self.why}},
            )

    def on_verdict(self, sender: int, verdict: Verdict) -> None:
        """Handle the leader's finding that this member differs from the majority."""
        index, right, own = astuple(verdict)
        if self.hashes.get(index) == own != right:
            self.damaged(f"state hash {own:016x} at index {index}, a majority has {right:016x}")

    def on_tick(self) -> None:
        """Request the applier's hashes once a second."""
        if self.now < self.next_at:
            return
        self.next_at = self.now + REPORT_SECONDS
        self.counters.set(OTHERS, len(set(self.node.configuration.voters) - {self.member}))
        if self.members.net is None:
            return
        if self.why and not self.applier.quarantined:
            self.enter_quarantine()
        if self.applier.quarantined or not self.applier.send(Frame.STATE_HASHES, b""):
            self.report()

    def report(self) -> None:
        """Send this member's report to the leader. The leader compares all reports instead."""
        if self.members.net is None:
            return
        if self.node.role == Role.LEADER:
            self.compare_reports()
        elif self.node.leader:
            report = HashReport(self.applier.quarantined, self.applier.floor, self.hashes)
            self.members.send(self.node.leader, PeerFrame.REPORT, report.encode(), urgent=True)

    # --- the leader -----------------------------------------------------------------------------

    def on_report(self, sender: int, report: HashReport) -> None:
        if sender in self.node.configuration.members():
            self.set_reports(self.reports | {sender: (self.now, report)})
            if self.node.role == Role.LEADER and report.quarantined:
                self.repair_members()

    def set_reports(self, reports: dict[int, tuple[float, HashReport]]) -> None:
        self.reports = reports
        self.node.quarantined = {m for m, (_, report) in reports.items() if report.quarantined}

    def compare_reports(self) -> None:
        """Compare the recent reports, and send a verdict to each member that is wrong."""
        now, members = self.now, self.node.configuration.members()
        self.set_reports(
            {
                m: (at, report)
                for m, (at, report) in self.reports.items()
                if m in members and now - at < FRESH_SECONDS
            }
        )
        hashes = {
            m: report.hashes for m, (_, report) in self.reports.items() if not report.quarantined
        }
        found = compare(hashes | {self.member: self.hashes}, self.node.configuration.voters)
        metrics.HASH_COMPARISONS.add(found.compared)
        for member, verdict in found.wrong.items():
            index, right, wrong = astuple(verdict)
            metrics.HASH_MISMATCHES.add()
            log.error(
                "a member's state differs from the majority's",
                extra={
                    "fields": {
                        "member": f"{member:x}",
                        "index": index,
                        "hash": f"{wrong:016x}",
                        "majority": f"{right:016x}",
                    }
                },
            )
            if member == self.member:
                self.on_verdict(member, verdict)
            else:
                self.members.send(member, PeerFrame.VERDICT, verdict.encode(), urgent=True)
        self.split_since = (self.split_since or now) if found.split else 0.0
        if found.split and now - self.split_since > SPLIT_SECONDS:
            named = ", ".join(f"{member:x}" for member in found.split)
            self.raise_for_all(0, f"members {named} differ and no majority has either state")
        self.repair_members()

    def repair_members(self) -> None:
        """Make the alarms match the quarantined members, and offer those members a snapshot."""
        node, now, quarantined = self.node, self.now, self.node.quarantined
        for member in quarantined - self.since.keys():
            self.since[member] = now
            log.error(
                "a member is in quarantine: it will be sent a snapshot",
                extra={"fields": {"member": f"{member:x}"}},
            )
        intact = (self.reports.keys() - quarantined) | {self.member}
        for member in intact & self.since.keys():
            del self.since[member]
            self.snapshots.floors.pop(member, None)
            log.info("a member's state is repaired", extra={"fields": {"member": f"{member:x}"}})
        for member in quarantined - self.alarms:
            self.propose(member, True)
        for member in self.alarms - quarantined:
            if member not in node.configuration.members() or (member in intact and not self.why):
                self.propose(member, False)
        for member in quarantined:
            if member in self.alarms or now - self.since[member] > UNALARMED_SECONDS:
                self.snapshots.floors[member] = self.reports[member][1].applied
                node.offer_snapshot(MemberID(member))

    def propose(self, member: int, on: bool) -> None:
        """Propose raising or clearing one member's CORRUPT alarm (invariant 4)."""
        was_on, term, at = self.proposed.get(member, (not on, 0, 0.0))
        if was_on != on or term != self.node.term or self.now - at >= RETRY_SECONDS:
            self.proposed[member] = on, self.node.term, self.now
            self.proposals.add(None, alarm_batch(Kind.AUTOMATIC_ALARM, "CORRUPT", member, on))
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
        self.proposals.add(None, alarm_batch(Kind.ALARM, "CORRUPT", member, True))
