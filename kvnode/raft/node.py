"""One member's Raft node: messages, ticks and proposals go in, and a `Ready` comes out.

The package docstring has the caller's contract. A node is used from one thread. It has no clock or
randomness of its own, and its only I/O is reading the log storage. Messages enter through `step`,
which checks their term and passes them on by role.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.base.tuples import new_tuple
from kvnode.raft import election, heartbeats, membership, reads, replication, transitions, types
from kvnode.raft.config import RaftConfig
from kvnode.raft.configuration import Change, encode_change, first_change
from kvnode.raft.errors import (
    MessageError,
    NotLeaderError,
    OverloadedError,
    TransferringError,
)
from kvnode.raft.events import Cause
from kvnode.raft.progress import REPLICATE, SNAPSHOT
from kvnode.raft.ready import Ready, maybe_take
from kvnode.raft.state import RaftState
from kvnode.raft.types import (
    APPEND,
    APPEND_RESPONSE,
    CONTEXT_TRANSFER,
    ENTRY_CONFIGURATION,
    ENTRY_NORMAL,
    FOLLOWER,
    HEARTBEAT,
    HEARTBEAT_RESPONSE,
    LEADER,
    MESSAGE_TYPES,
    NO_MEMBER,
    NUMBER_MAX,
    PRE_VOTE,
    PRE_VOTE_RESPONSE,
    PROPOSE,
    READ_INDEX,
    READ_INDEX_RESPONSE,
    TIMEOUT_NOW,
    TRANSFER_LEADER,
    VOTE,
    VOTE_RESPONSE,
    Entry,
    Message,
    Snapshot,
)

_FROM_LEADER = frozenset((APPEND, HEARTBEAT, types.SNAPSHOT))
_FROM_FOLLOWER = frozenset((APPEND_RESPONSE, HEARTBEAT_RESPONSE))
_VOTE_REQUESTS = frozenset((VOTE, PRE_VOTE))


class RaftNode(RaftState):
    """The interface to Raft. Its methods only change state, and `ready` returns the work to do."""

    campaign = election.maybe_campaign
    give_up_leadership = election.give_up_leadership
    report_gone = election.report_gone
    report_reached = election.report_reached

    def __init__(self, config: RaftConfig) -> None:
        super().__init__(config)
        transitions.become_follower(self, self.term, NO_MEMBER)
        if self.log.last_index == 0 and self.term == 0 and config.configuration.voters:
            self._bootstrap()
        # Applied entries are committed, even if the last durable hard state is older.
        elif config.applied > self.log.committed:
            replication.commit_to(self, config.applied)

    def _bootstrap(self) -> None:
        """Append the entry that all initial members share, so that later members receive it."""
        change = first_change(self.configuration, self.config.bootstrap_context)
        transitions.become_follower(self, Term(1), NO_MEMBER)
        index = self.log.append_own(Term(1), ENTRY_CONFIGURATION, encode_change(change))
        self.log.commit_to(index)
        transitions.set_configuration(self, self.configuration, index)

    # Time.

    def tick(self) -> None:
        """Advance the logical clock by one tick."""
        self.now += 1
        self.election_elapsed += 1
        if self.role == LEADER:
            self._tick_leader()
        elif self.election_elapsed >= self.random_election_ticks:
            election.on_timeout(self)

    def _tick_leader(self) -> None:
        config = self.config
        if self.election_elapsed >= config.election_ticks:
            self.election_elapsed = 0
            if self.transferee:
                self.add_event(Cause.TRANSFER_TIMED_OUT, self.transferee)
                self.transferee = NO_MEMBER
            if config.check_quorum:
                election.check_quorum(self)
                if self.role != LEADER:
                    return
        self.heartbeat_elapsed += 1
        if self.heartbeat_elapsed >= config.heartbeat_ticks and not self.muted:
            self.heartbeat_elapsed = 0
            self.send_heartbeats()

    def send_heartbeats(self) -> None:
        """Start a round that asks all members. Call it if `reads.narrow` stays set for too long."""
        if self.progress and not self.muted:
            reads.start_round(self, narrow=False)

    # What the caller knows about the members.

    def set_successors(self, successors: Callable[[], Sequence[MemberID]]) -> None:
        """Set the function that lists the voters that could take over, the best one first."""
        self.successors = successors

    def report_reconnected(self, member: MemberID) -> None:
        """Report that messages to or from a member may be lost, and that new ones will arrive."""
        if self.role == LEADER:
            self.send_heartbeats()  # the responses confirm open rounds, and reveal lost entries
        elif member == self.leader:
            reads.repeat_forwarded(self)

    def mute(self, muted: bool) -> None:
        """Report whether this member's state machine is stalled.

        A muted leader sends no heartbeats or APPENDs, so the others replace it. A muted follower
        tells its leader with each response to a heartbeat.
        """
        self.muted = muted

    def set_quarantine(self, in_quarantine: bool) -> None:
        """Start or end a quarantine.

        A member in quarantine does not lead, vote or acknowledge entries, but accepts a snapshot.
        Its earlier votes and acknowledgements remain valid.
        """
        self.in_quarantine = in_quarantine
        if in_quarantine and self.role == LEADER:
            election.give_up_leadership(self, Cause.QUARANTINED)
        elif in_quarantine and self.role != FOLLOWER:
            transitions.become_follower(self, self.term, NO_MEMBER)

    # Proposals.

    def propose(self, data: bytes) -> tuple[Index, Term]:
        """Append `data` as one entry, and return its (index, term).

        A follower forwards the data and returns (0, 0), so the outcome shows only in the log.
        ProposalRefusedError means that the data was neither appended nor sent.
        """
        if self.role == LEADER:
            return replication.append(self, data)
        return self._forward(data)

    def _forward(self, data: bytes) -> tuple[Index, Term]:
        """Queue a follower's proposal for the leader."""
        if self.leader == NO_MEMBER:
            raise NotLeaderError(self.leader)
        held = self.forwarding_bytes
        if held and held + len(data) > self.config.uncommitted_bytes_max:
            raise OverloadedError(f"{held} bytes are waiting to be sent to the leader")
        self.forwarding.append(data)
        self.forwarding_bytes = held + len(data)
        return Index(0), Term(0)

    def _send_forwarded(self) -> None:
        """Send the queued proposals to the leader, or drop them if none is known any more."""
        if self.leader != NO_MEMBER:  # not this member, which needs a Ready to win an election
            for data in self.forwarding:  # one message each, to stay within the peer's size limit
                entry = new_tuple(Entry, (0, 0, ENTRY_NORMAL, data))  # no index or term yet
                self.send_to_leader(PROPOSE, entries=(entry,))
        self.forwarding = []
        self.forwarding_bytes = 0

    def _propose_forwarded(self, entry: Entry) -> None:
        if entry.type == ENTRY_NORMAL:
            with suppress(OverloadedError, TransferringError):  # the proposer retries
                self.propose(entry.data)

    def propose_configuration(self, change: Change, context: bytes = b"") -> tuple[Index, Term]:
        """Append a change to one member.

        Raises NotLeaderError on other members. `sole_voter` is False on return, and the change is
        not sent before the next Ready.
        """
        if self.role != LEADER:
            raise NotLeaderError(self.leader)
        if self.transferee or not self.is_voter():
            raise TransferringError(f"leadership is going to member {self.transferee}")
        return membership.propose(self, change, context)

    def transfer_leadership(self, member: MemberID, cause: Cause = Cause.REQUESTED) -> None:
        """Transfer leadership to a voter. The attempt is abandoned after an election timeout.

        Errors: NotLeaderError, TransferringError.
        """
        if self.role != LEADER:
            raise NotLeaderError(self.leader)
        if member == self.id or member == self.transferee:
            return
        if member not in self.configuration.voters:
            raise TransferringError(f"member {member} is not a voter")
        self.add_event(cause, member)
        self.transferee = member
        self.election_elapsed = 0
        progress = self.progress[member]
        if progress.match == self.log.last_index:
            self.send_to(member, TIMEOUT_NOW)
        elif progress.state != SNAPSHOT:
            replication.send_append(self, member, progress)  # the response reveals lost entries

    def request_transfer(self) -> None:
        """Send TRANSFER_LEADER to the leader, whose caller then chooses a successor.

        Errors: NotLeaderError if no leader is known.
        """
        if self.leader == NO_MEMBER:
            raise NotLeaderError(self.leader)
        self.send_to_leader(TRANSFER_LEADER)

    # Reads.

    def read_index(self, context: object) -> None:
        """Request a read index. It arrives with `context` in the `read_states` of a later Ready.

        The read waits for a leader and a quorum without a time limit.
        """
        if self.reads.open_count() >= self.config.reads_waiting_max:
            raise OverloadedError("too many reads are waiting")
        self.reads.waiting.append(context)

    # Snapshots.

    def offer_snapshot(self, member: MemberID) -> bool:
        """Request a snapshot for a member even if its log is complete.

        Return False if a transfer is already in progress, or if this member is not the leader.
        """
        progress = self.progress.get(member)
        if progress is None or progress.state == SNAPSHOT:
            return False
        progress.become_snapshot()
        self.snapshot_requests.append(member)
        return True

    def snapshot_at(self, index: Index) -> Snapshot:
        """Return the metadata for a snapshot of the state at `index`."""
        assert index <= self.log.committed, "L5: snapshot above the commit index"
        return Snapshot(index, self.log.term(index), self.configuration, self.configuration_index)

    def send_snapshot(self, member: MemberID, snapshot: Snapshot) -> bool:
        """Queue the SNAPSHOT message for a member in `snapshot_requests`.

        The snapshot's bytes must arrive first. Return False if the snapshot is no longer needed.
        """
        progress = self.progress.get(member)
        if self.role != LEADER or progress is None or progress.state != SNAPSHOT:
            return False
        assert snapshot.index <= self.log.committed, "L5: snapshot above the commit index"
        progress.on_snapshot_sent(snapshot.index)
        self.send_to(member, types.SNAPSHOT, snapshot=snapshot)
        return True

    def report_snapshot(self, member: MemberID, delivered: bool) -> None:
        """Report the outcome of a transfer. Call it once for each member in `snapshot_requests`.

        Either way, the leader probes the member after the next heartbeat. If the member lost a
        delivered snapshot in a crash, the probe leads to a new request.
        """
        progress = self.progress.get(member)
        if progress is not None and progress.state == SNAPSHOT:
            progress.on_snapshot_ended(delivered)

    def report_unreachable(self, member: MemberID) -> None:
        """Report that messages to a member were lost, so that the leader stops pipelining."""
        progress = self.progress.get(member)
        if progress is not None and progress.state == REPLICATE:
            progress.become_probe()

    # Messages.

    def step(self, message: Message) -> None:
        """Handle a peer's message. After MessageError it was ignored. LogLostError is fatal."""
        kind = message.type
        if message.to != self.id or kind not in MESSAGE_TYPES:
            raise MessageError(f"message of type {kind} for {message.to}, not {self.id}")
        if max(message.index, message.hint) > NUMBER_MAX:
            raise MessageError(f"an index from {message.sender} is too large")
        if kind == APPEND:
            replication.check_append(message)
        if message.term != self.term and not self._step_term(message):
            return
        if kind in _VOTE_REQUESTS:
            election.on_vote_request(self, message)
        elif self.role == LEADER:
            self._step_leader(message)
        elif self.role == FOLLOWER:
            self._step_follower(message)
        elif kind in _FROM_LEADER:  # another candidate has won
            transitions.become_follower(self, message.term, message.sender)
            self._step_follower(message)
        elif kind in (PRE_VOTE_RESPONSE, VOTE_RESPONSE):
            election.on_vote_response(self, message)

    def _step_term(self, message: Message) -> bool:
        """Handle a message from another term. Return whether it should be processed further."""
        kind = message.type
        if message.term == 0:  # only requests to the leader are valid in any term
            return kind in (PROPOSE, READ_INDEX)
        if message.term > NUMBER_MAX:
            raise MessageError(f"term {message.term} is too large")
        if message.term > self.term:
            transfer = message.context == CONTEXT_TRANSFER
            if kind in _VOTE_REQUESTS and not transfer and self.hears_leader():
                self.add_event(Cause.LEADER_ACTIVE, message.sender)
                if kind == PRE_VOTE:
                    self.ignored_pre_vote = message
                return False
            # Requesting or granting a pre-vote never changes a term.
            if kind == PRE_VOTE or (kind == PRE_VOTE_RESPONSE and not message.reject):
                return True
            self.add_event(election.cause_of_new_term(self, message), message.sender)
            leader = message.sender if kind in _FROM_LEADER else NO_MEMBER
            transitions.become_follower(self, message.term, leader)
            return True
        if kind in (APPEND, HEARTBEAT):
            # Make the stale leader step down. With pre-vote and check-quorum it ignores vote
            # requests, and this member's higher term would keep it from ever following.
            self.send_to(message.sender, APPEND_RESPONSE)
        elif kind == PRE_VOTE:
            election.refuse_vote(self, message)
        return False

    def _step_leader(self, message: Message) -> None:
        kind = message.type
        assert kind not in _FROM_LEADER, f"R2: {message.sender} leads term {self.term} too"
        if kind in _FROM_FOLLOWER and message.sender in self.progress:
            if kind == APPEND_RESPONSE:
                replication.on_append_response(self, message)
            else:
                heartbeats.on_heartbeat_response(self, message)
                reads.on_round_response(self, message)
            if not self.is_voter():
                election.maybe_step_down(self)
            elif self.leaves_one_voter() and message.sender in self.configuration.voters:
                self.transfer_leadership(message.sender, Cause.LEAVING)
        elif kind == READ_INDEX:
            reads.on_read_index(self, message)
        elif kind == PROPOSE:
            for entry in message.entries:
                self._propose_forwarded(entry)

    def _step_follower(self, message: Message) -> None:
        # Requests meant for the leader are dropped, and their senders retry. If they were
        # forwarded, they could loop between two members that take each other for the leader.
        kind = message.type
        if kind in _FROM_LEADER:
            self._on_leader_contact(message.sender)
        if kind == APPEND:
            replication.on_append(self, message)
        elif kind == HEARTBEAT:
            heartbeats.on_heartbeat(self, message)
        elif kind == types.SNAPSHOT:
            heartbeats.on_snapshot(self, message)
        elif kind == READ_INDEX_RESPONSE:
            replication.learn_commit(self, message)
            reads.on_read_index_response(self, message)
        elif kind == TIMEOUT_NOW and self.promotable():
            self.add_event(Cause.TAKING_OVER, message.sender)
            election.campaign(self, transfer=True)

    def _on_leader_contact(self, leader: MemberID) -> None:
        """Record a message from the leader of this term, and reset the election timer."""
        if self.leader != leader:
            assert not self.leader, f"R2: {self.leader} leads this term"
            self.leader = leader
            # An early campaign may have shortened the timeout.
            transitions.draw_election_ticks(self)
        self.election_elapsed = 0

    # The work for the caller, and its completion.

    def ready(self) -> Ready | None:
        """Return the next Ready, or None if there is nothing to persist, send or apply."""
        if self.forwarding:
            self._send_forwarded()
        if self.reads.waiting or self.reads.remote or self.reads.forwarded:
            reads.advance(self)
        if self.progress and not self.muted:
            all_replicate = replication.replicate(self)
            if not all_replicate:
                replication.trim_tail(self)  # the tail is kept only for those that replicate
        return maybe_take(self)

    def on_persisted(self, number: int) -> None:
        """Report that all Readies up to `number` are durable. Call it only after the fsync."""
        assert number <= self.ready_number, "L6: persisted a Ready that was not handed out"
        write = self.log.persisted_to(number)
        if write is None:
            return
        self.durable_commit = write.commit
        if write.term != self.durable_term or write.vote != self.durable_vote:
            self.durable_term = write.term
            self.durable_vote = write.vote
            election.on_vote_durable(self)
        replication.maybe_commit(self)
        replication.trim_tail(self)

    def on_applied(self, index: Index) -> None:
        """Report that the state machine has applied all entries up to `index`.

        Raft keeps no record of that. It only checks that a Ready has returned them.
        """
        assert index <= self.log.handed_applying, "L5: applied an entry that was not handed out"

    @property
    def released(self) -> Index:
        """The index up to which the state machine may apply, as of the last Ready."""
        return self.log.handed_applying

    @property
    def sole_voter(self) -> bool:
        """Whether no other member can commit, so that reads need only this leader's commit index.

        It turns False as soon as a configuration change is appended, before the change is sent.
        """
        committed = self.log.committed
        return (
            self.sole
            and self.role == LEADER
            and committed >= self.term_first_index
            and self.pending_configuration_index <= committed
            and not self.must_sync_commit()
        )

    def check(self) -> None:
        """Assert that the counters match their queues. For tests."""
        assert self.uncommitted_bytes == sum(size for _, size in self.uncommitted)
        assert self.forwarding_bytes == sum(len(data) for data in self.forwarding)
        self.log.check()
        for progress in self.progress.values():
            progress.check()
