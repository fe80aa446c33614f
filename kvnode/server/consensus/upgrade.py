"""Decides whether a newer format may be put in force, for `kvnode upgrade finish`.

The member table can't tell, because a member may have gone back to the old version since it last
reported. So the leader asks all members, in three rounds:

    check     Each member responds. The header of its frame has the newest format that it reads.
    rehearse  Each member's applier runs the migrations in a transaction that it aborts. The member
              responds with the result. A format without migrations skips this round.
    record    Each member writes the new format into its data directory, and responds. From then on
              the old version refuses that directory (server/bootstrap/data_directory).

server/consensus/member_changes then proposes a configuration change with the format. No other
change comes between the rounds and it. If a round fails, the members record the format in force
again. If a member misses that request, or the leader fails, the next check repeats it.

Invariants:
  1. A format is proposed only after every member has recorded it. So a member either goes back
     first, and the upgrade is refused, or its old version is refused before it changes a file.
  2. A member never records less than the format in force, or more than it can read.
  3. Safety does not depend on the record. The applier and the other members refuse an old version
     too (state/migrations, net/peers/sender_check).
  4. No member records a format until all have rehearsed its migrations without a failure.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import NamedTuple

from kvnode.base import versions
from kvnode.net.frames import Frame
from kvnode.net.members import Member
from kvnode.net.peers.peer_frames import PeerFrame, RecordFormat, Rehearsal
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.raft.node import RaftNode
from kvnode.server.consensus.applier_link import ApplierLink
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.consensus.safeguards.old_copy_guard import StartFiles
from kvnode.server.loop import Loop
from kvnode.state.members import MemberTable
from kvnode.state.migrations import migrations_between

RESEND_SECONDS = 0.2
RESPONSE_SECONDS = 3.0  # for one round; a gateway gives up after at least 5
RESULT_SECONDS = 60.0  # a rehearsal counts this long, because it may outlast its round
FAILURE_BYTES_MAX = 300


class UpgradeDecision(NamedTuple):
    """The newest format of any member, and why it can't be put in force, if so."""

    format: int
    refusal: str = ""


class _Step(Enum):
    CHECK = auto()
    REHEARSE = auto()
    RECORD = auto()


@dataclass
class _Round:
    step: _Step
    request: object  # the request that waits for this round, or None
    question: RecordFormat | Rehearsal
    until: float  # the deadline for responses
    send_at: float = 0.0  # when to repeat the question
    formats: dict[int, int] = field(default_factory=dict)  # of the members that have responded
    failures: dict[int, bytes] = field(default_factory=dict)  # of their rehearsals


class UpgradeRounds:
    """Runs both sides of the rounds."""

    def __init__(
        self,
        loop: Loop,
        node: RaftNode,
        members: MemberLinks,
        files: StartFiles,
        applier: ApplierLink,
    ) -> None:
        self.loop = loop
        self.node = node
        self.members = members
        self.files = files
        self.applier = applier
        self.rehearsing: Rehearsal | None = None  # the last one that was sent to the applier
        self.rehearsed: Rehearsal | None = None  # the applier's last response
        self.result_valid_until = 0.0  # until then, that response answers later rounds too
        self.in_force = versions.FORMAT_FIRST
        self.round: _Round | None = None
        self.round_count = 0
        members.handlers[PeerFrame.RECORD_FORMAT] = self.on_question
        members.handlers[PeerFrame.FORMAT_RECORDED] = self.on_response
        members.handlers[PeerFrame.REHEARSE] = self.on_rehearse
        members.handlers[PeerFrame.REHEARSED] = self.on_result

    # --- on every member ------------------------------------------------------------------------

    def on_format(self, format: int) -> None:
        """Learn the format in force. A new cluster has chosen it without the rounds."""
        if format > self.in_force:
            self.in_force = format
            self.record(max(format, self.files.format()))

    def record(self, format: int) -> bool:
        """Write a format into the data directory (invariant 2). Return False if the disk fails."""
        format = min(max(format, self.in_force), versions.FORMAT)
        self.files.set_format(format)
        return self.files.format() == format

    def is_leader(self, member: int, term: int) -> bool:
        return (member, term) == (self.node.leader, self.node.term)

    def on_question(self, frame: ReceivedFrame) -> None:
        """Record the format that the leader names, and confirm that."""
        question = RecordFormat.decode(frame.payload)
        if self.is_leader(frame.sender, question.term) and self.record(question.format):
            self.members.send(frame.sender, PeerFrame.FORMAT_RECORDED, frame.payload, urgent=True)

    def on_rehearse(self, frame: ReceivedFrame) -> None:
        """Respond if the result is known. The leader asks again until then."""
        question = Rehearsal.decode(frame.payload)
        if not self.is_leader(frame.sender, question.term):
            return
        if result := self.poll_rehearsal(question):
            self.members.send(frame.sender, PeerFrame.REHEARSED, result.encode(), urgent=True)

    def poll_rehearsal(self, question: Rehearsal) -> Rehearsal | None:
        """Return the result of a rehearsal, or have the applier run it once."""
        if question.format > versions.FORMAT:
            return replace(question, failure=b"it runs the old version")
        last = self.rehearsed
        is_recent = self.loop.now < self.result_valid_until
        if last and last.format == question.format and (is_recent or _answers(last, question)):
            if last.failure:  # Only this round gets it, because the data may be corrected.
                self.result_valid_until = 0.0
            self.rehearsed = replace(question, failure=last.failure[:FAILURE_BYTES_MAX])
            return self.rehearsed
        if self.rehearsing != question and self.applier.send(Frame.REHEARSE, question.encode()):
            self.rehearsing = question
        return None

    def on_rehearsed(self, payload: bytes) -> None:
        """Handle the applier's REHEARSED frame."""
        self.rehearsed = Rehearsal.decode(payload)
        self.result_valid_until = self.loop.now + RESULT_SECONDS

    # --- on the leader --------------------------------------------------------------------------

    def advance(self, request: object, table: MemberTable) -> UpgradeDecision | None:
        """Advance the rounds for a request. Call it again for as long as it returns None.

        `table` must contain all configuration changes of the log.
        """
        round = self.round
        in_force = table.format_in_force
        if round is None or round.request is not request or round.question.term != self.node.term:
            round = self.start_round(_Step.CHECK, request, table, in_force)
        silent = table.members.keys() - round.formats.keys()
        if silent and self.loop.now < round.until:
            self.ask(round, table)
            return None

        rows = table.members.values()
        # For a silent member, the table has the format that it last published.
        readable = [round.formats.get(row.id, row.format) for row in rows]
        newest = max(round.question.format, *readable)
        if newest == in_force:
            return UpgradeDecision(newest)
        obstacles = [_obstacle(row, round, newest) for row in rows]
        reasons = [obstacle for obstacle in obstacles if obstacle]
        if reasons:
            if round.step != _Step.CHECK:  # A check makes them record the format in force again.
                self.start_round(_Step.CHECK, request=None, table=table, format=in_force)
            return UpgradeDecision(newest, "; ".join(reasons))

        asked_for_newest = round.question.format == newest
        if asked_for_newest and round.step == _Step.RECORD:
            return UpgradeDecision(newest)
        if not asked_for_newest and migrations_between(table, table._replace(format=newest)):
            self.start_round(_Step.REHEARSE, request, table, newest)
        else:
            self.start_round(_Step.RECORD, request, table, newest)
        return self.advance(request, table)

    def start_round(self, step: _Step, request: object, table: MemberTable, format: int) -> _Round:
        """Ask all members about a format. A check asks them to record the format in force."""
        self.round_count += 1
        kind = Rehearsal if step == _Step.REHEARSE else RecordFormat
        question = kind(self.node.term, self.round_count, format)
        self.round = round = _Round(step, request, question, self.loop.now + RESPONSE_SECONDS)
        if step != _Step.REHEARSE and self.record(format):
            round.formats[self.node.id] = versions.FORMAT
        self.ask(round, table)
        return round

    def ask(self, round: _Round, table: MemberTable) -> None:
        """Send the question to the members that have not responded, unless that was just done."""
        if self.loop.now < round.send_at:
            return
        round.send_at = self.loop.now + RESEND_SECONDS
        question = round.question
        kind = PeerFrame.RECORD_FORMAT
        if isinstance(question, Rehearsal):
            kind = PeerFrame.REHEARSE
            if result := self.poll_rehearsal(question):
                round.formats[self.node.id] = versions.FORMAT
                round.failures[self.node.id] = result.failure
        for member in table.members.keys() - round.formats.keys() - {self.node.id}:
            self.members.send(member, kind, question.encode(), urgent=True)

    def on_result(self, frame: ReceivedFrame) -> None:
        """Note the result of another member's rehearsal, if it belongs to this round."""
        round = self.round
        result = Rehearsal.decode(frame.payload)
        if round and _answers(result, round.question) and frame.sender in self.members.last_seen:
            round.formats[frame.sender] = frame.sender_format
            round.failures[frame.sender] = result.failure[:FAILURE_BYTES_MAX]

    def on_response(self, frame: ReceivedFrame) -> None:
        """Note that another member has recorded the format of this round."""
        round = self.round
        question = RecordFormat.decode(frame.payload)
        if round and question == round.question and frame.sender in self.members.last_seen:
            round.formats[frame.sender] = frame.sender_format


def _answers(result: Rehearsal, question: RecordFormat | Rehearsal) -> bool:
    return replace(result, failure=b"") == question


def _obstacle(member: Member, round: _Round, wanted: int) -> str:
    """Return why this member keeps the cluster from the `wanted` format, or ""."""
    who = f"{member.name} ({member.id:x})" if member.name else f"{member.id:x}"
    formats = round.formats
    if failure := round.failures.get(member.id):
        return f"member {who} failed its rehearsal: {failure.decode(errors='replace')}"
    if member.id not in formats and round.step == _Step.REHEARSE:
        return f"member {who} has not ended its rehearsal of the migration yet"
    if member.id not in formats:
        if not member.version:
            return f"member {who} has never started"
        return f"member {who} does not respond, or can't write to its disk"
    if formats[member.id] < wanted:
        return f"member {who} reads formats up to {formats[member.id]}, not {wanted}"
    return ""
