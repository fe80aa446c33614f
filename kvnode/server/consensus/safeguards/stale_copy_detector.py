"""Keeps a stale copy of a data directory out of Raft, because it has forgotten votes and entries.

For example, an operator restores a member's disk from yesterday's image. That member could vote
twice in one term, or help to elect a leader that lacks a committed entry.

A directory lists all its starts, and each member remembers the latest start of every other. A copy
lacks the starts that the original made afterwards, however often the copy itself is started. So the
others recognize it, and it fences off its directory.

After a start, a member sends its list to the others in two rounds:

    check    The other member looks for the start that it knows. If the list lacks it, the response
             is OLD_COPY, and this member fences off its directory and exits.
    record   The other member checks again, and remembers the new start. That admits this member.

Invariants:
  1. A member exchanges Raft messages only with members that have recorded its current start.
  2. No start is recorded, and Raft gets no ticks, until all members have passed the check or had
     time to respond. So a copy can't form a quorum with members that know less than a reachable
     one, and a copy that is refused does not displace its original.
  3. An acceptance goes to the member's peer URL. So a copy that runs elsewhere is never recorded.
  4. Safety does not depend on fencing off the directory. Each run of consensus repeats both rounds.

docs/internals/cluster.md lists what can't be detected.
"""

import logging
from collections.abc import Iterable, Mapping

from kvnode.net.peers.peer_frames import PeerFrame, StartAccepted, Started, later_start
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.net.peers.sender_check import older_copy_text
from kvnode.raft.node import RaftNode
from kvnode.server.bootstrap.start_files import StartFiles
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.loop import Loop
from kvnode.server.process import ProcessContext

log = logging.getLogger("consensus")

CONNECTED_TIMEOUTS = 3  # election timeouts to wait for a member that is connected, but silent


class StaleCopyDetector:
    """Runs both sides of the check, and admits the members that have recorded this start."""

    def __init__(
        self,
        context: ProcessContext,
        loop: Loop,
        node: RaftNode,
        members: MemberLinks,
        files: StartFiles,
    ) -> None:
        self.context = context
        self.loop = loop
        self.node = node
        self.members = members
        self.files = files
        self.known = files.load()  # the latest member incarnation of each other member
        self.checked: set[int] = set()  # the members that have accepted the first round
        self.formats: dict[int, int] = {}  # the newest one that each of those can read
        self.waiting = True  # for the first round (invariant 2)
        self.waiting_since = loop.now  # the first response restarts the wait
        members.handlers[PeerFrame.STARTED] = self.on_started
        members.handlers[PeerFrame.START_ACCEPTED] = self.on_accepted

    # --- this member's start --------------------------------------------------------------------

    def own_starts(self, record: bool = False) -> Started:
        """Return the starts of this data directory."""
        return Started(self.context.incarnation, record, self.context.starts)

    def on_tick(self) -> None:
        """Ask the members that have not responded yet. After the wait, a sole voter campaigns."""
        net = self.members.net
        reached = [] if net is None else net.reached()
        if self.waiting and self.has_waited(reached):
            self.waiting = False
            if self.node.sole:
                self.node.campaign()
        for member in reached:
            self.ask(member)

    def has_waited(self, reached: list[int]) -> bool:
        """Return whether each other member has responded, or has timed out."""
        context = self.context
        members = set[int](self.node.configuration.members())
        if not members:  # this member has just joined, and has no configuration yet
            members = {row.id for row in context.initial_members}
        # Until one responds, this member's own network or DNS may be what is slow.
        waited = self.loop.now - self.waiting_since if self.checked or self.node.sole else 0
        timeouts = waited * 1000 / context.config.election_timeout
        for member in members - self.checked - {context.member}:
            timeouts_needed = CONNECTED_TIMEOUTS if member in reached else 1
            if timeouts < timeouts_needed:
                return False
        return True

    def ask(self, member: int) -> None:
        """Send the round that is due for this member, if any."""
        record = member in self.checked
        if member not in self.members.admitted and not (record and self.waiting):
            self.members.send(
                member, PeerFrame.STARTED, self.own_starts(record).encode(), urgent=True
            )

    def on_accepted(self, frame: ReceivedFrame) -> None:
        accepted = StartAccepted.decode(frame.payload)
        member = frame.sender
        net = self.members.net
        if (
            accepted.incarnation != self.context.incarnation
            or not net
            or member not in net.reached()
        ):
            return
        if not self.checked:
            self.waiting_since = self.loop.now
        self.checked.add(member)
        self.formats[member] = frame.sender_format
        if accepted.recorded and not self.waiting:
            self.members.admit(member)
        elif self.waiting:
            self.on_tick()
        else:
            self.ask(member)

    # --- the other members' starts --------------------------------------------------------------

    def on_started(self, frame: ReceivedFrame) -> None:
        """Check another member's starts, and respond."""
        started = Started.decode(frame.payload)
        member = frame.sender
        net = self.members.net
        assert net is not None
        known = self.known.get(member, 0)
        if not started.includes(known):
            why = older_copy_text(member, started.incarnation, known)
            net.reply(frame, PeerFrame.OLD_COPY, why.encode())
        elif member in net.reached():
            if started.record:
                self.learn({member: started.incarnation})
            accepted = StartAccepted(started.incarnation, started.record)
            self.members.send(member, PeerFrame.START_ACCEPTED, accepted.encode(), urgent=True)

    def learn(self, starts: Mapping[int, int]) -> None:
        """Remember those of these incarnations that are later than the known ones."""
        later = {}
        for member, incarnation in starts.items():
            known = self.known.get(member, 0)
            if member != self.context.member and later_start(incarnation, known) != known:
                later[member] = incarnation
        if later:
            self.known.update(later)
            self.files.save(self.known)

    def forget(self, removed: Iterable[int]) -> None:
        """Forget the starts of members that were removed."""
        for member in removed:
            self.known.pop(member, None)
