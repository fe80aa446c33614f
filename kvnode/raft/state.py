"""A member's Raft state and its four roles.

The other modules of this package are functions over a `Raft`. Callers use its subclass `Node`.
Roles change only in the `become_*` methods.

Invariants, asserted here or in the module named:
 R1 The term never decreases, and a member votes at most once per term.
 R2 A term has at most one leader (`node`).
 R3 A member becomes leader only after its vote for itself is durable.
 R4 A leader counts replicas only for entries of its own term (`replication`).
 R5 A message is sent only after the state it reports is durable. Every message waits for its term,
    a VOTE or its response waits for the vote, and an APPEND_RESPONSE waits for the entries.
 R6 A leader's log has at most one uncommitted configuration change (`membership`).
 R7 A leader answers reads only after it has committed an entry of its own term. The read index is
    the commit index at the start of the round (`reads`).
"""

from collections import deque
from typing import Any

from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.raft.config import NodeConfig
from kvnode.raft.configuration import Configuration
from kvnode.raft.log import RaftLog
from kvnode.raft.open_reads import Reads
from kvnode.raft.progress import Progress
from kvnode.raft.types import (
    CANDIDATE,
    ENTRY_NORMAL,
    FOLLOWER,
    LEADER,
    NO_MEMBER,
    PRE_CANDIDATE,
    Message,
    Snapshot,
)


class Raft:
    """The whole state of one member."""

    def __init__(self, config: NodeConfig) -> None:
        config.validate()
        self.config = config
        self.id = config.id
        self.term, self.vote, commit = config.hard_state
        self.durable_term, self.durable_vote, self.durable_commit = config.hard_state
        self.log = RaftLog(
            config.storage,
            config.snapshot_index,
            config.snapshot_term,
            # Compacted entries are committed, even if the last hard state is older.
            max(commit, config.snapshot_index, Index(config.storage.first_index - 1)),
            max(config.applied, config.snapshot_index),
        )
        self.reads = Reads(config.random.getrandbits(62))
        self.role = FOLLOWER
        self.leader = NO_MEMBER
        self.clients_wait = True  # for commits; the caller keeps it current

        # Members.
        self.configuration = config.configuration
        self.configuration_index = config.configuration_index
        self.sole = self.configuration.voters == (self.id,)  # no other member votes
        self.removed = False  # a configuration change removed this member
        self.withheld = False  # this member is in quarantine
        self.quarantined: set[int] = set()  # other members; the caller keeps it current

        # Time and elections.
        self.now = 0  # ticks since the start
        self.election_elapsed = self.heartbeat_elapsed = self.random_election_ticks = 0
        self.votes: dict[MemberID, bool] = {}
        self.leader_exited = False  # the process of this term's leader is gone
        self.ignored_pre_vote: Message | None = None  # the last one; see `hears_leader`

        # While leading.
        self.progress: dict[MemberID, Progress] = {}  # of all other members
        self.term_first_index = Index(0)  # the empty entry that it appended first
        self.pending_configuration_index = Index(0)  # the next change waits for this commit
        self.uncommitted: deque[tuple[Index, int]] = deque()  # proposals and their bytes
        self.uncommitted_bytes = 0
        self.transferee = NO_MEMBER
        self.muted = False  # see `Node.mute`
        self.commit_delayed = False  # see `Node.send_commit`

        # For the next Ready.
        self.forwarding: list[bytes] = []  # proposals for the leader
        self.forwarding_bytes = 0
        self.messages: list[Message] = []
        self.messages_after_persist: list[Message] = []
        self.snapshot_requests: list[MemberID] = []

        # As of the last Ready.
        self.ready_number = 0
        self.term_handed, self.vote_handed, self.commit_handed = config.hard_state
        self.leader_handed, self.role_handed = self.leader, self.role
        self.configuration_handed = self.configuration_index
        self.snapshot_handed: Snapshot | None = None

    # Sending.

    def send(self, message: Message) -> None:
        """Queue a message to be sent as soon as the current term is durable."""
        if self.durable_term == self.term:
            self.messages.append(message)
        else:
            self.messages_after_persist.append(message)

    def send_after_persist(self, message: Message) -> None:
        """Queue a message to be sent once all of the current state is durable."""
        self.messages_after_persist.append(message)

    def send_to(self, member: MemberID, kind: int, **fields: Any) -> None:
        """Queue a message of the current term."""
        self.send(Message(kind, member, self.id, self.term, **fields))

    def send_to_leader(self, kind: int, **fields: Any) -> None:
        """Queue a request for the leader. It carries no term, so it never waits for the disk."""
        self.messages.append(Message(kind, self.leader, self.id, Term(0), **fields))

    # Roles.

    def _reset(self, term: Term) -> None:
        if term != self.term:
            assert term > self.term, f"R1: term {self.term} -> {term}"
            self.term = term
            self.vote = NO_MEMBER
        self.leader = NO_MEMBER
        self.leader_exited = False
        self.ignored_pre_vote = None
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        self.draw_election_ticks()
        self.votes = {}
        self.progress = {}
        self.commit_delayed = False
        self.transferee = NO_MEMBER
        self.pending_configuration_index = Index(0)
        self.uncommitted.clear()
        self.uncommitted_bytes = 0
        self.reads.role_changed()

    def draw_election_ticks(self) -> None:
        """Choose a new random election timeout."""
        ticks = self.config.election_ticks
        self.random_election_ticks = ticks + self.config.random.randrange(ticks)

    def on_leader_contact(self, leader: MemberID) -> None:
        """Record a message from the leader of this term, and reset the election timer."""
        if self.leader != leader:
            assert not self.leader, f"R2: {self.leader} leads this term"
            self.leader = leader
            self.draw_election_ticks()  # an early campaign may have shortened the timeout
        self.election_elapsed = 0

    def become_follower(self, term: Term, leader: MemberID) -> None:
        self._reset(term)
        self.role = FOLLOWER
        self.leader = leader

    def become_pre_candidate(self) -> None:
        """Start a pre-vote, which changes neither the term nor the vote."""
        assert self.role != LEADER, "R2: a leader does not campaign"
        self.role = PRE_CANDIDATE
        self.leader = NO_MEMBER
        self.votes = {}

    def become_candidate(self) -> None:
        assert self.role != LEADER, "R2: a leader does not campaign"
        self._reset(Term(self.term + 1))
        self.role = CANDIDATE
        self.vote = self.id

    def become_leader(self) -> None:
        assert self.role == CANDIDATE, "R3: only a candidate wins"
        assert self.durable_term == self.term and self.durable_vote == self.id, "R3"
        self._reset(self.term)
        self.role = LEADER
        self.leader = self.id
        self.track_members()
        # The uncommitted entries may include a configuration change, so wait for all of them.
        self.pending_configuration_index = self.log.last_index
        self.term_first_index = self.log.append_own(self.term, ENTRY_NORMAL, b"")

    def track_members(self) -> None:
        """Give the leader exactly one `Progress` for each other member of the configuration."""
        members = self.configuration.members()
        for member in self.progress.keys() - members:
            del self.progress[member]
        window = self.config.window_messages_max, self.config.window_bytes_max
        for member in members:
            if member != self.id and member not in self.progress:
                self.progress[member] = Progress(self.log.last_index + 1, *window)

    def set_configuration(self, configuration: Configuration, index: Index) -> None:
        if self.id in self.configuration.members():
            self.removed = self.id not in configuration.members()
        self.configuration = configuration
        self.configuration_index = index
        self.sole = configuration.voters == (self.id,)
        self.reads.quickest = []

    def is_voter(self) -> bool:
        return self.id in self.configuration.voters

    def promotable(self) -> bool:
        """Return whether this member may campaign."""
        return self.is_voter() and self.log.snapshot is None and not self.withheld

    def hears_leader(self) -> bool:
        """Return whether this member has a live leader, and therefore ignores vote requests."""
        return (
            self.config.check_quorum
            and self.leader != NO_MEMBER
            and self.election_elapsed < self.config.election_ticks
        )

    def term_committed(self) -> bool:
        """Return whether this leader has committed an entry of its own term."""
        return self.log.committed >= self.term_first_index
