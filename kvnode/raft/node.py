"""A member's consensus: messages, ticks and proposals in, one `Ready` out.

Caller: `server/consensus/consensus` and the simulator, from one thread. The way of a message is
`step -> step_leader / step_follower / step_candidate -> send`, the way out is `ready`. See the
package for the caller's side of the contract. No clock, no randomness of its own, no I/O but
reading the log storage it was given.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvnode._core.raft.progress import REPLICATE, STATES
from kvnode._core.raft.progress import SNAPSHOT as PROGRESS_SNAPSHOT
from kvnode.base.ids import Index, MemberID, Term
from kvnode.raft import election, heartbeats, membership, reads
from kvnode.raft.config import NodeConfig
from kvnode.raft.configuration import (
    Change,
    Configuration,
    ConfigurationChange,
    Transition,
    encode_change,
    first_change,
)
from kvnode.raft.errors import (
    NotLeaderError,
    OverloadedError,
    TransferringError,
)
from kvnode.raft.state import Raft
from kvnode.raft.types import (
    APPEND,
    CONTEXT_TRANSFER,
    ENTRY_CONFIGURATION,
    ENTRY_NORMAL,
    HEARTBEAT,
    HEARTBEAT_RESPONSE,
    NO_MEMBER,
    PRE_VOTE,
    PRE_VOTE_RESPONSE,
    PROPOSE,
    READ_INDEX,
    READ_INDEX_RESPONSE,
    SNAPSHOT,
    TIMEOUT_NOW,
    TRANSFER_LEADER,
    VOTE,
    VOTE_RESPONSE,
    Entry,
    Message,
    Role,
    Snapshot,
)

_FROM_LEADER = frozenset((APPEND, HEARTBEAT, SNAPSHOT))


class MemberStatus(NamedTuple):
    """How far another member is, as its leader knows; `needs_from` is its first missing entry."""

    member: MemberID
    match: Index
    next: Index
    state: str
    active: bool
    needs_from: Index


class Status(NamedTuple):
    """What a member reports about itself; `members` only on the leader, `removed` for good."""

    id: MemberID
    term: Term
    vote: MemberID
    leader: MemberID
    role: Role
    commit: Index
    persisted: Index
    applied: Index
    last_index: Index
    last_term: Term
    configuration: Configuration
    configuration_index: Index
    learner: bool
    removed: bool
    transferee: MemberID
    uncommitted_bytes: int
    proposals_dropped: int
    members: tuple[MemberStatus, ...]


class Node(Raft):
    """One member. Every method but `ready` and `status` returns at once and does no work later."""

    __slots__ = ()

    def __init__(self, config: NodeConfig) -> None:
        super().__init__(config)
        self.become_follower(self.term, NO_MEMBER)
        if self.log.last_index == 0 and self.term == 0 and config.configuration.voters:
            self._bootstrap()
        # What is applied was committed, whatever the last durable hard state says.
        elif config.applied > self.log.committed:
            self.commit_to(config.applied)

    def _bootstrap(self) -> None:
        """All founders begin with the same entry, so whoever joins later finds it in the log."""
        change = first_change(self.configuration, self.config.bootstrap_context)
        self.become_follower(Term(1), NO_MEMBER)
        index = self.log.append_own(Term(1), ENTRY_CONFIGURATION, encode_change(change))
        self.log.commit_to(index)
        self.set_configuration(self.configuration, index)

    # Time.

    def tick(self) -> None:
        """One tick of the caller's clock has passed."""
        self.now += 1
        self.election_elapsed += 1
        if self.role == Role.LEADER:
            self._tick_leader()
        elif self.election_elapsed >= self.random_election_ticks:
            if self.promotable():
                self.election_elapsed = 0
                election.maybe_campaign(self)
            else:
                self.leader = NO_MEMBER   # it can't be replaced from here, but it is not there

    def _tick_leader(self) -> None:
        config = self.config
        stalled = self.log.in_flight[0].tick if self.log.in_flight else self.now
        if not self.sole and self.now - stalled >= config.election_ticks:
            election.give_up_leadership(self)
            return
        self.quiet = self.muted or self.now - stalled > config.election_ticks // 2
        if self.election_elapsed >= config.election_ticks:
            self.election_elapsed = 0
            self.transferee = NO_MEMBER
            if config.check_quorum:
                election.check_quorum(self)
                if self.role != Role.LEADER:
                    return
        self.heartbeat_elapsed += 1
        if self.heartbeat_elapsed >= config.heartbeat_ticks and not self.quiet:
            self.heartbeat_elapsed = 0
            if self.progress:
                reads.begin_round(self)

    def mute(self, muted: bool) -> None:
        """Stop (or resume) a leader's heartbeats and APPENDs, for instance while the applier shows
        no life: the others elect a leader that works."""
        self.muted = muted
        self.quiet = muted

    def withhold(self, withheld: bool) -> None:
        """The state behind this log is not to be trusted (or is again): this member neither leads,
        votes nor acknowledges entries, and takes a snapshot. What it promised stays true."""
        self.withheld = withheld
        if withheld and self.role == Role.LEADER:
            election.give_up_leadership(self)
        elif withheld and self.role != Role.FOLLOWER:
            self.become_follower(self.term, NO_MEMBER)

    # Proposals.

    def campaign(self) -> bool:
        """Start an election now; False if this member may not lead or leads already."""
        return election.maybe_campaign(self)

    def forward(self, data: bytes) -> tuple[Index, Term]:
        """A follower's proposal goes to the leader."""
        if self.leader == NO_MEMBER or not self.config.forward_proposals:
            raise NotLeaderError(self.leader)
        held = self.forwarding_bytes
        if held and held + len(data) > self.config.uncommitted_bytes_max:
            raise OverloadedError(f"{held} bytes are on their way to the leader")
        self.forwarding.append(data)
        self.forwarding_bytes = held + len(data)
        return Index(0), Term(0)

    def propose_configuration(
        self,
        changes: tuple[Change, ...],
        context: bytes = b"",
        transition: Transition = Transition.AUTO,
    ) -> tuple[Index, Term]:
        """Append a change of configuration; empty `changes` leave an explicit joint phase.

        Only the leader takes it (NotLeaderError). After it returns `sole_voter` is False, and
        nothing of the change has left the node: it leaves with the next Ready.
        """
        if self.role != Role.LEADER:
            raise NotLeaderError(self.leader)
        if self.transferee or not self.is_voter():
            raise TransferringError(f"leadership is going to member {self.transferee}")
        return membership.propose(self, ConfigurationChange(changes, transition, context))

    def transfer_leadership(self, member: MemberID) -> None:
        """Hand leadership to a voter; given up after an election timeout."""
        if self.role != Role.LEADER:
            if self.leader == NO_MEMBER:
                raise NotLeaderError(self.leader)
            self.messages.append(
                Message(TRANSFER_LEADER, self.leader, self.id, Term(0), context=member)
            )
            return
        if member == self.id or member == self.transferee:
            return
        if member not in self.configuration.voters:
            raise TransferringError(f"member {member} is not a voter")
        self.transferee = member
        self.election_elapsed = 0
        progress = self.progress[member]
        if progress.match == self.log.last_index:
            election.send_timeout_now(self, member)
        elif progress.state != PROGRESS_SNAPSHOT:
            self.send_append(member, progress)   # finds out what was lost

    # Reads.

    def read_index(self, context: object) -> None:
        """Ask for an index; a later Ready's `read_states` answers with `context`.

        A read waits for a leader and a quorum as long as it takes; `drop_reads` ends that.
        """
        if len(self.reads.waiting) >= self.config.reads_waiting_max or (
            self.reads.forwarded and self.reads.open_count() >= self.config.reads_waiting_max
        ):
            raise OverloadedError("too many reads are waiting")
        self.reads.waiting.append(context)

    def drop_reads(self) -> list[object]:
        """Give up all reads without an answer; returns their contexts."""
        return self.reads.drop_all()

    # Snapshots.

    def offer_snapshot(self, member: MemberID) -> bool:
        """The member asked for a snapshot, though its log is here; False: one is on its way, or
        this member does not lead."""
        progress = self.progress.get(member)
        if progress is None or progress.state == PROGRESS_SNAPSHOT:
            return False
        progress.become_snapshot()
        self.snapshot_requests.append(member)
        return True

    def snapshot_at(self, index: Index) -> Snapshot:
        """What to call a snapshot of the state that has applied `index`."""
        assert index <= self.log.committed, "L5: a snapshot of the future"
        return Snapshot(index, self.log.term(index), self.configuration, self.configuration_index)

    def send_snapshot(self, member: MemberID, snapshot: Snapshot) -> bool:
        """Queue the SNAPSHOT message for a member of `snapshot_requests`.

        The caller lets it arrive only after the snapshot's bytes did. False: no longer wanted.
        """
        progress = self.progress.get(member)
        if self.role != Role.LEADER or progress is None or progress.state != PROGRESS_SNAPSHOT:
            return False
        assert snapshot.index <= self.log.committed, "L5: a snapshot of the future"
        progress.pending_snapshot = snapshot.index
        self.send(Message(SNAPSHOT, member, self.id, self.term, snapshot=snapshot))
        return True

    def report_snapshot(self, member: MemberID, delivered: bool) -> None:
        """What became of a transfer: to be called once for each of `snapshot_requests`.

        Either way the member is probed at the next heartbeat, behind the snapshot or from where it
        stood; a member that lost a delivered snapshot in a crash so comes to a new request.
        """
        progress = self.progress.get(member)
        if progress is not None and progress.state == PROGRESS_SNAPSHOT:
            if not delivered:
                progress.pending_snapshot = 0
            progress.become_probe()
            progress.paused = True

    def report_unreachable(self, member: MemberID) -> None:
        """Messages to the member were lost: stop sending optimistically."""
        progress = self.progress.get(member)
        if progress is not None and progress.state == REPLICATE:
            progress.become_probe()

    def report_gone(self, member: MemberID) -> None:
        """The member's process has ended, as its host says (it refuses connections): if it led,
        there is nothing to wait for. A false report costs an election at most."""
        election.on_gone(self, member)

    def report_reached(self, members: Sequence[MemberID]) -> bool:
        """After a start: whom messages reach by now. Ask again while it is False."""
        return election.on_reached(self, members)

    # Messages.

    def step_other(self, message: Message) -> None:
        """All but an APPEND at a follower and its answer at the leader (`Replication.step`)."""
        kind = message.type
        if kind in (VOTE, PRE_VOTE):
            election.on_vote_request(self, message)
        elif kind == READ_INDEX:
            reads.on_read_index(self, message)
        elif self.role == Role.LEADER:
            self.step_leader(message)
        elif self.role == Role.FOLLOWER:
            self.step_follower(message)
        else:
            self.step_candidate(message)

    def step_term(self, message: Message) -> bool:
        """Compare the terms; True: the message is for the (maybe new) own term, go on."""
        kind = message.type
        if message.term == 0:
            return True
        if message.term > self.term:
            if kind in (VOTE, PRE_VOTE) and message.context != CONTEXT_TRANSFER and self.in_lease():
                if kind == PRE_VOTE:
                    self.ignored_pre_vote = message
                return False
            # A pre-vote moves nobody's term, neither asked nor granted.
            if kind == PRE_VOTE or (kind == PRE_VOTE_RESPONSE and not message.reject):
                return True
            leader = message.sender if kind in _FROM_LEADER else NO_MEMBER
            self.become_follower(message.term, leader)
            return True
        if kind in (APPEND, HEARTBEAT):
            heartbeats.stale_term_answer(self, message)
        elif kind == PRE_VOTE:
            election.refuse_vote(self, message)
        return False

    def step_leader(self, message: Message) -> None:
        kind = message.type
        if kind == HEARTBEAT_RESPONSE:
            if message.sender in self.progress:
                heartbeats.on_heartbeat_response(self, message)
                reads.on_round_answer(self, message)
                if not self.is_voter():
                    self.maybe_step_down()
        elif kind == PROPOSE:
            for entry in message.entries:
                self._propose_for(entry)
        elif kind == TRANSFER_LEADER:
            if message.context in self.configuration.voters:
                self.transfer_leadership(MemberID(message.context))
        else:
            assert kind not in _FROM_LEADER, f"R2: {message.sender} leads term {self.term} too"

    def _propose_for(self, entry: Entry) -> None:
        try:
            if entry.type == ENTRY_NORMAL:
                self.propose(entry.data)
                return
        except (OverloadedError, TransferringError):
            pass
        self.proposals_dropped += 1

    def step_follower(self, message: Message) -> None:
        kind = message.type
        if kind in _FROM_LEADER:
            self.hear_leader(message.sender)
            if kind == APPEND:
                self.on_append(message)
            elif kind == HEARTBEAT:
                heartbeats.on_heartbeat(self, message)
            else:
                heartbeats.on_snapshot(self, message)
        elif kind == READ_INDEX_RESPONSE:
            reads.on_read_index_response(self, message)
        elif kind == TIMEOUT_NOW:
            election.on_timeout_now(self)
        elif kind == PROPOSE:
            # Not passed on: two members that take each other for the leader would never stop.
            self.proposals_dropped += len(message.entries)

    def step_candidate(self, message: Message) -> None:
        kind = message.type
        if kind in _FROM_LEADER:
            self.become_follower(message.term, message.sender)
            self.step_follower(message)
        elif kind in (PRE_VOTE_RESPONSE, VOTE_RESPONSE):
            election.on_vote_response(self, message)
        elif kind == PROPOSE:
            self.proposals_dropped += len(message.entries)

    # The way out.

    def advance_reads(self) -> None:
        """Some are open when a Ready is taken."""
        reads.advance(self)

    def send_forwarded(self) -> None:
        """Proposals of a follower leave, or are those of the next leader."""
        if self.role == Role.LEADER:
            for data in self.forwarding:
                self._propose_for(Entry(Index(0), Term(0), ENTRY_NORMAL, data))
        elif self.leader != NO_MEMBER:
            for data in self.forwarding:   # together they may be more than a peer takes at once
                entry = Entry(Index(0), Term(0), ENTRY_NORMAL, data)
                self.messages.append(
                    Message(PROPOSE, self.leader, self.id, Term(0), entries=(entry,)))
        else:
            self.proposals_dropped += len(self.forwarding)
        self.forwarding = []
        self.forwarding_bytes = 0

    # What follows from an entry (`Replication` asks).

    def enact_committed(self) -> None:
        """A change of configuration is committed."""
        membership.enact_committed(self)

    def maybe_leave_joint(self) -> None:
        """A leader's commit index was raised in a joint phase that ends by itself."""
        membership.maybe_leave_joint(self)

    def maybe_step_down(self) -> None:
        """A member has answered a leader without a vote."""
        election.maybe_step_down(self)

    def hand_over(self, member: MemberID) -> None:
        """The member that shall lead has the whole log."""
        election.send_timeout_now(self, member)

    def on_vote_durable(self) -> None:
        """Term or vote reached the disk."""
        election.on_vote_durable(self)

    def status(self) -> Status:
        """A picture of the moment."""
        log = self.log
        return Status(
            self.id, self.term, self.vote, self.leader, self.role, log.committed, log.persisted,
            Index(log.applied), log.last_index, log.last_term, self.configuration,
            self.configuration_index,
            learner=self.id in self.configuration.learners,
            removed=self.removed,
            transferee=self.transferee,
            uncommitted_bytes=self.uncommitted_bytes,
            proposals_dropped=self.proposals_dropped,
            members=tuple(
                MemberStatus(
                    member, Index(progress.match), Index(progress.next),
                    STATES[progress.state], progress.recent_active, progress.keep_from(),
                )
                for member, progress in self.progress.items()
            ),
        )
