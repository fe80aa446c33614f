"""Decides whether a newer format may be put in force, for `kvnode upgrade finish`.

After an upgrade, the old format stays in force: all members keep writing it, so a downgrade is
still possible. The new format may be put in force only if every member can read it. The member
table can't tell, because a member may have been downgraded since it last reported. So the leader
asks all members, in two rounds:

    check     Each member responds. The header of its frame has the newest format that it reads.
    record    Each member writes the new format into its data directory, and responds. From then on
              the old version refuses that directory (server/bootstrap/data_directory).

server/consensus/membership/proposer then proposes a configuration change with the format. No other
change comes between the rounds and it. If a round fails, the members record the format in force
again. If a member misses that request, or the leader fails, the next check repeats it.

Invariants:
  1. A format is proposed only after every member has recorded it. So a member either is downgraded
     first, and the upgrade is refused, or its old version is refused before it changes a file.
  2. A member never records less than the format in force, or more than it can read.
  3. Safety does not depend on the record. The applier and the other members refuse an old version
     too (server/applier/state_writer, net/peers/sender_check).
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from kvnode.base import versions
from kvnode.net.members import Member
from kvnode.net.peers.peer_frames import PeerFrame, RecordFormat
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.raft.node import RaftNode
from kvnode.server.bootstrap.start_files import StartFiles
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.loop import Loop
from kvnode.state.members import MemberTable

RESEND_SECONDS = 0.2
RESPONSE_SECONDS = 3.0  # for one round; a gateway gives up after at least 5


class UpgradeDecision(NamedTuple):
    """The newest format of any member, and why it can't be put in force, if so."""

    format: int
    refusal: str = ""


@dataclass
class _Round:
    request: object  # the request that waits for this round, or None
    question: RecordFormat
    until: float  # the deadline for responses
    send_at: float = 0.0  # when to repeat the question
    formats: dict[int, int] = field(default_factory=dict)  # of the members that have responded


class UpgradeRounds:
    """Runs both sides of the rounds."""

    def __init__(self, loop: Loop, node: RaftNode, members: MemberLinks, files: StartFiles) -> None:
        self.loop = loop
        self.node = node
        self.members = members
        self.files = files
        self.in_force = versions.FORMAT_FIRST
        self.round: _Round | None = None
        self.round_count = 0
        members.handlers[PeerFrame.RECORD_FORMAT] = self.on_question
        members.handlers[PeerFrame.FORMAT_RECORDED] = self.on_response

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

    def on_question(self, frame: ReceivedFrame) -> None:
        """Record the format that the leader names, and confirm that."""
        question = RecordFormat.decode(frame.payload)
        from_leader = (frame.sender, question.term) == (self.node.leader, self.node.term)
        if from_leader and self.record(question.format):
            self.members.send(frame.sender, PeerFrame.FORMAT_RECORDED, frame.payload, urgent=True)

    # --- on the leader --------------------------------------------------------------------------

    def advance(self, request: object, table: MemberTable) -> UpgradeDecision | None:
        """Advance the rounds for a request. Call it again for as long as it returns None.

        `table` must contain all configuration changes of the log.
        """
        round = self.round
        in_force = table.format_in_force
        if round is None or round.request is not request or round.question.term != self.node.term:
            round = self.start_round(request, table, in_force)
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
        blockers = [_blocker(row, round, newest) for row in rows]
        reasons = [blocker for blocker in blockers if blocker]
        if reasons:
            # Some members may have recorded the new format already, which locks their old version
            # out. A check makes them record the format in force again.
            if round.question.format != in_force:
                self.start_round(request=None, table=table, format=in_force)
            return UpgradeDecision(newest, "; ".join(reasons))

        if round.question.format == newest:  # this was the second round
            return UpgradeDecision(newest)
        self.start_round(request, table, newest)
        return self.advance(request, table)

    def start_round(self, request: object, table: MemberTable, format: int) -> _Round:
        """Ask all members about a format. A check asks them to record the format in force."""
        self.round_count += 1
        question = RecordFormat(self.node.term, self.round_count, format)
        self.round = round = _Round(request, question, self.loop.now + RESPONSE_SECONDS)
        if self.record(format):
            round.formats[self.node.id] = versions.FORMAT
        self.ask(round, table)
        return round

    def ask(self, round: _Round, table: MemberTable) -> None:
        """Send the question to the members that have not responded, unless that was just done."""
        if self.loop.now < round.send_at:
            return
        round.send_at = self.loop.now + RESEND_SECONDS
        question = round.question.encode()
        for member in table.members.keys() - round.formats.keys() - {self.node.id}:
            self.members.send(member, PeerFrame.RECORD_FORMAT, question, urgent=True)

    def on_response(self, frame: ReceivedFrame) -> None:
        """Note that another member has recorded the format of this round."""
        round = self.round
        question = RecordFormat.decode(frame.payload)
        if round and question == round.question and frame.sender in self.members.last_seen:
            round.formats[frame.sender] = frame.sender_format


def _blocker(member: Member, round: _Round, wanted: int) -> str:
    """Return why this member keeps the cluster from the `wanted` format, or ""."""
    who = f"{member.name} ({member.id:x})" if member.name else f"{member.id:x}"
    formats = round.formats
    if member.id not in formats:
        if not member.version:
            return f"member {who} has never started"
        return f"member {who} does not respond, or can't write to its disk"
    if formats[member.id] < wanted:
        return f"member {who} reads formats up to {formats[member.id]}, not {wanted}"
    return ""
