"""Detects members whose state differs from the cluster's, then quarantines and repairs them.

Raft keeps the logs equal, but a bad disk or a bug can still change one member's database. All
members apply the same entries, so their state hashes must be equal at each index. A member that
differs serves no client until the leader's snapshot has replaced its database.

About once a second, each member gets its state hashes, by index, from its applier and reports them
to the others. The leader compares them (`hash_check`). A member is quarantined if it differs from
the majority or if its applier finds corrupt data. A stand-in then replaces its applier
(server/applier/quarantine), and it takes no part in Raft. The leader raises CORRUPT for it through
the Raft log, sends it a snapshot, and clears the alarm when it reports hashes again. None of this
is on the path of a request, and a single member collects no hashes.

    CORRUPTED from the applier, or HASH_MISMATCH from the leader -> `on_corruption` -> (leadership
    transfer) -> QUARANTINE to the applier -> HELLO from the stand-in -> REPORT -> alarm and
    snapshot -> INSTALL -> HELLO from a normal applier -> REPORT -> alarm cleared

A snapshot carries its sender's corruption, so a member reports no hashes until its database is
verified (storage/verification). It compares its own with the others' reports meanwhile. While no
leader can repair a corrupt member, that member stays in pending quarantine, where it still votes.
So a corrupt majority can still elect the intact member.

With a single voter, or if voters differ without a majority, the right state is unknown. CORRUPT is
then raised for the whole cluster, as in etcd, and requests are refused until an operator disarms
it. No member is quarantined, because any of them may hold the best copy.

Invariants:
  1. A quarantined member does not lead, vote, acknowledge or apply entries.
  2. A leader is quarantined only after it has transferred leadership to an intact member.
  3. A mismatch counts only if it concerns the member's current hashes, not those from before a
     repair.
  4. Each alarm change is proposed once per term, and repeated only if it had no effect.
  5. After REPAIRS_MAX snapshots that failed verification, a member waits for another term.
"""

import logging
from collections import defaultdict
from dataclasses import astuple
from typing import NamedTuple

from kvnode._core.shared import metrics
from kvnode._core.shared.counters import (
    CORRUPTION,
    GENERATION,
    OTHERS,
    QUARANTINE_PENDING,
    SharedCounters,
)
from kvnode.base.codes import Kind
from kvnode.base.errors import SALVAGE
from kvnode.base.system.repeats import Repeats
from kvnode.net.frames import Frame, ProcessHello, StateHashes
from kvnode.net.peers.peer_frames import HashMismatch, HashReport, PeerFrame
from kvnode.raft.events import Cause
from kvnode.raft.node import RaftNode
from kvnode.raft.types import NO_MEMBER, Role
from kvnode.server.consensus.applier_link import ApplierLink
from kvnode.server.consensus.catch_up.incoming_snapshots import IncomingSnapshots
from kvnode.server.consensus.catch_up.outgoing_snapshots import OutgoingSnapshots
from kvnode.server.consensus.member_links import ABSENT_SECONDS, MemberLinks, decoding
from kvnode.server.consensus.proposals import Proposals
from kvnode.server.consensus.safeguards.alarms import alarm_batch
from kvnode.server.consensus.safeguards.hash_check import HashComparison, compare
from kvnode.server.consensus.safeguards.leadership_transfer import LeadershipTransfer
from kvnode.server.consensus.safeguards.other_voters import NOT_WORKING, OtherVoters
from kvnode.server.loop import Loop

log = logging.getLogger("consensus")

REPORT_SECONDS = 1.0
SPLIT_SECONDS = 10.0  # how long to wait for another voter to settle a split
UNVERIFIED_SPLIT_SECONDS = 600.0  # the same, if a voter is present but reports no hashes yet
RETRY_SECONDS = 5.0  # until an alarm proposal without effect is repeated
UNALARMED_SECONDS = 3.0  # how long a repair waits for its alarm, which needs a quorum
REPAIRS_MAX = 2  # the first snapshot may have been corrupted on this member
_RUNBOOK = 'see "No member can repair the others" in docs/guides/troubleshooting.md'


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
        leadership_transfer: LeadershipTransfer,
        snapshots: OutgoingSnapshots,
        incoming: IncomingSnapshots,
        counters: SharedCounters,
    ) -> None:
        self.member = member
        self.loop = loop
        self.node = node
        self.members = members
        self.applier = applier
        self.proposals = proposals
        self.leadership_transfer = leadership_transfer
        self.snapshots = snapshots
        self.incoming = incoming
        self.counters = counters
        self.other_voters = OtherVoters(node, members, applier, counters)
        self.quarantine_reason = ""  # empty unless a quarantine is pending or has started
        self.hashes: dict[int, int] = {}
        self.is_verified = False  # as the applier has last said
        self.is_verifying = False  # the hashes can't be reported yet
        self.repair_terms: list[int] = []  # of the repairs since the database was last verified
        self.generation = 0  # of the database, when the applier last connected
        self.alarms: set[int] = set()  # members with an active CORRUPT alarm, as applied here
        self.reports: dict[int, tuple[float, HashReport]] = {}  # with their arrival times
        self.quarantined_since: dict[int, float] = {}  # when the leader learned of each
        self.proposed: dict[int, _ProposedAlarm] = {}  # by member
        self.split_since: float | None = None  # since when voters differ without a majority
        self.alarmed = False  # this process has raised the cluster-wide alarm
        self.report_at = 0.0
        self.repeats: dict[str, Repeats] = defaultdict(Repeats)  # by message
        members.handlers[PeerFrame.REPORT] = decoding(HashReport.decode, self.on_report)
        members.handlers[PeerFrame.HASH_MISMATCH] = decoding(HashMismatch.decode, self.on_mismatch)

    @property
    def now(self) -> float:
        return self.loop.clock_us() / 1e6

    # --- this member ----------------------------------------------------------------------------

    def on_applier(self, hello: ProcessHello, was_quarantined: bool) -> None:
        """Start or end Raft's quarantine, depending on whether the new applier is a stand-in."""
        applier = self.applier
        self.hashes = {}
        self.report_at = 0.0
        generation = self.counters.get(GENERATION)
        if was_quarantined and generation != self.generation:
            # This also counts a snapshot on which every normal applier has crashed.
            self.repair_terms.append(self.node.term)
        self.generation = generation
        if applier.quarantined:
            self.quarantine_reason = self.quarantine_reason or "found by this member's own applier"
            if not was_quarantined:
                metrics.QUARANTINES.add()
        elif was_quarantined:
            self.on_installed()
            log.info(
                "this member's state is repaired: it serves requests again",
                extra={"fields": {"applied": hello.applied_index, "instead-of": applier.floor}},
            )
        self.node.set_quarantine(applier.quarantined)
        self.update_restrictions()

    def on_installed(self) -> None:
        """Discard what is known about the database that a snapshot has replaced."""
        self.quarantine_reason = ""
        self.hashes = {}
        self.is_verifying = True

    def on_state_hashes(self, payload: bytes) -> None:
        """Handle the applier's STATE_HASHES frame."""
        self.is_verified, alarms, self.hashes = StateHashes.decode(payload)
        self.alarms = set(alarms)
        comparison = self.compare_with(self.hashes)
        is_disputed = bool(comparison.split or comparison.wrong)
        if is_disputed:
            self.applier.send(Frame.SCRUB, b"")  # a finding would show which member is wrong
        if not self.is_verified:
            self.is_verifying = True
        elif self.is_verifying and not is_disputed:
            # An entry may have been misapplied, and have overwritten the corrupt data before the
            # scrubber came. So a new copy must not settle a dispute in favor of its sender.
            self.is_verifying = False
            self.repair_terms.clear()
        self.send_report()
        if mismatch := comparison.wrong.get(self.member):
            self.on_mismatch(self.member, mismatch)

    def on_corruption(self, why: str) -> None:
        """React to corruption in this member's state."""
        if self.applier.quarantined:
            return
        if self.node.configuration.voters == (self.member,):
            self.raise_for_all(self.member, f"{why}. Stop this node. Then {SALVAGE}")
        else:
            if not self.quarantine_reason:
                log.error(
                    "this member's state is corrupt: it goes into quarantine",
                    extra={"fields": {"why": why}},
                )
                self.quarantine_reason = why
            self.enter_quarantine()
        self.update_restrictions()

    def enter_quarantine(self) -> None:
        """Take the next step: first get an intact leader, then stop the applier."""
        if self.can_be_repaired():
            self.node.set_quarantine(True)
            self.applier.send(Frame.QUARANTINE, self.quarantine_reason.encode())
        elif not self.transfer_leadership():
            self.explain_wait()

    def can_be_repaired(self) -> bool:
        """Return whether another member leads, whose snapshot is not known to be corrupt."""
        report = self.recent_reports().get(self.node.leader)
        return report is not None and bool(report.hashes) and self.has_repairs_left()

    def has_repairs_left(self) -> bool:
        return self.repair_terms.count(self.node.term) < REPAIRS_MAX

    def transfer_leadership(self) -> bool:
        """Start a transfer to a verified member."""
        verified = {member for member, report in self.recent_reports().items() if report.hashes}
        others = set(self.node.configuration.voters) - verified
        return self.leadership_transfer.try_start(Cause.CORRUPT, others)

    def explain_wait(self) -> None:
        """Log, now and then, why this member is not being repaired."""
        if self.node.role == Role.LEADER:
            text = (
                "THIS LEADER'S STATE IS CORRUPT and no intact member can take over. Start any "
                "members that are down. If that doesn't help, stop this one, run `kvnode snapshot "
                "save --data-dir` on it, and restore that"
            )
        elif self.has_repairs_left():
            text = "this member's repair waits for a leader with a verified database"
        else:
            text = "the leader's snapshots are corrupt. Run `kvnode move-leader` to another member"
        if self.repeats[text].should_log():
            fields = {"why": self.quarantine_reason}
            log.error(f"{text}. If this lasts, {_RUNBOOK}", extra={"fields": fields})

    def update_restrictions(self) -> None:
        """Decide whether this member serves clients, sends snapshots and accepts a repair."""
        is_suspect = bool(self.quarantine_reason)
        is_alone = self.node.configuration.voters == (self.member,)  # the alarm applies instead
        self.counters.set(
            QUARANTINE_PENDING, is_suspect and not is_alone and not self.applier.quarantined
        )
        is_split = self.split_since is not None
        self.snapshots.set_suspended(is_suspect or is_split or bool(self.counters.get(CORRUPTION)))
        self.incoming.set_accepts_repair(self.has_repairs_left())

    def on_mismatch(self, sender: int, mismatch: HashMismatch) -> None:
        """Handle the finding that this member differs from the majority."""
        index, right, own = astuple(mismatch)
        if self.hashes.get(index) == own and own != right:
            why = f"state hash {own:016x} at index {index}, a majority has {right:016x}"
            self.on_corruption(why)

    def on_tick(self) -> None:
        """Answer the supervisor, and request the applier's hashes once a second."""
        self.other_voters.answer(self.reports)
        if self.now < self.report_at:
            return
        self.report_at = self.now + REPORT_SECONDS
        self.counters.set(OTHERS, len(set(self.node.configuration.voters) - {self.member}))
        self.update_restrictions()
        if self.members.net is None:
            return
        if self.quarantine_reason and not self.applier.quarantined:
            self.enter_quarantine()
        elif self.applier.quarantined and not self.can_be_repaired():
            self.explain_wait()
        if self.applier.quarantined or not self.applier.send(Frame.STATE_HASHES, b""):
            self.send_report()

    def send_report(self) -> None:
        """Send this member's report to the others. The leader also compares all reports."""
        if self.members.net is None:
            return
        hashes = self.reported_hashes()
        for member in self.members.net.reached():
            report = HashReport(self.applier.quarantined, self.applied_for(member), hashes)
            self.members.send(member, PeerFrame.REPORT, report.encode(), urgent=True)
        if self.node.role == Role.LEADER:
            self.compare_reports()
        else:
            self.track_split(self.unreported_split())

    def reported_hashes(self) -> dict[int, int]:
        """Return the hashes with which this member may outvote another."""
        if self.is_verifying or self.quarantine_reason:
            return {}
        return self.hashes

    def recent_reports(self) -> dict[int, HashReport]:
        """Return the reports of the other members that are present and not in quarantine."""
        return {
            member: report
            for member, (arrived_at, report) in self.reports.items()
            if self.now - arrived_at < ABSENT_SECONDS and not report.quarantined
        }

    def compare_with(self, own_hashes: dict[int, int]) -> HashComparison:
        hashes = {member: report.hashes for member, report in self.recent_reports().items()}
        return compare(hashes | {self.member: own_hashes}, self.node.configuration.voters)

    def unreported_split(self) -> tuple[int, ...]:
        """Return the members of a split that the others can't see without this member's hashes."""
        if self.is_verifying and not self.quarantine_reason:
            return self.compare_with(self.hashes).split
        return ()

    def track_split(self, split: tuple[int, ...]) -> None:
        """Raise the cluster-wide alarm if these members have differed for too long."""
        if not split:
            self.split_since = None
        elif self.split_since is None:
            self.split_since = self.now
        elif self.now - self.split_since > self.split_seconds_max(split):
            named = ", ".join(f"{member:x}" for member in split)
            self.raise_for_all(
                NO_MEMBER, f"members {named} differ and no majority has either state"
            )

    def split_seconds_max(self, split: tuple[int, ...]) -> float:
        """Return how long a split may last. A voter that is verifying may still settle it."""
        if self.is_verified and set(self.node.configuration.voters) <= set(split):
            return SPLIT_SECONDS
        hashes = [report.hashes for report in self.recent_reports().values()]
        return SPLIT_SECONDS if all([*hashes, self.reported_hashes()]) else UNVERIFIED_SPLIT_SECONDS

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
            self.reports[sender] = self.now, report
            if self.node.role == Role.LEADER and report.quarantined:
                self.repair_members()

    def quarantined_peers(self) -> set[int]:
        return {member for member, (_, report) in self.reports.items() if report.quarantined}

    def compare_reports(self) -> None:
        """Compare the recent reports, and notify each member that is wrong."""
        now = self.now
        members = self.node.configuration.members()
        self.reports = {
            member: (arrived_at, report)
            for member, (arrived_at, report) in self.reports.items()
            if member in members and now - arrived_at < ABSENT_SECONDS
        }
        comparison = self.compare_with(self.reported_hashes())
        metrics.HASH_COMPARISONS.add(comparison.compared)
        for member, mismatch in comparison.wrong.items():
            self.send_mismatch(member, mismatch)
        self.track_split(comparison.split or self.unreported_split())
        self.update_restrictions()
        self.repair_members()

    def send_mismatch(self, member: int, mismatch: HashMismatch) -> None:
        """Tell a member, which may be this one, that its state differs from the majority's."""
        index, right, wrong = astuple(mismatch)
        metrics.HASH_MISMATCHES.add()
        fields = {
            "member": f"{member:x}",
            "index": index,
            "hash": f"{wrong:016x}",
            "majority": f"{right:016x}",
        }
        log.error("a member's state differs from the majority's", extra={"fields": fields})
        if member == self.member:
            self.on_mismatch(member, mismatch)
        else:
            self.members.send(member, PeerFrame.HASH_MISMATCH, mismatch.encode(), urgent=True)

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
            "DATA IS CORRUPT AND NO MEMBER IS KNOWN TO BE INTACT: the CORRUPT alarm stops the "
            "cluster. Check all members (kvnode verify), restore or remove the corrupt one, then "
            "disarm the alarm",
            extra={"fields": {"why": why}},
        )
        self.proposals.add_own(alarm_batch(Kind.ALARM, "CORRUPT", member, on=True))
