"""A member's Raft state, as plain records.

The rules of Raft are functions that read and assign these fields, in the other modules of this
package. Code outside the package uses the subclass `RaftNode`, and assigns no field.

Invariants, asserted in `transitions` or in the module named:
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
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.raft.config import RaftConfig
from kvnode.raft.configuration import Change, ChangeType
from kvnode.raft.events import Cause, ElectionEvent
from kvnode.raft.log import RaftLog
from kvnode.raft.progress import Progress
from kvnode.raft.types import (
    FOLLOWER,
    NO_MEMBER,
    Message,
    ReadState,
    Snapshot,
)


@dataclass(eq=False, repr=False)
class ReadRound:
    """Heartbeats in flight. A quorum's responses prove to its reads that this member leads."""

    number: int
    index: Index  # the commit index when the round started
    contexts: list[object]  # this member's reads
    remote: list[tuple[MemberID, int]]  # (follower, number of its batch)


class OpenReads:
    """Reads that are waiting, in flight or answered. The rules are in `reads`."""

    def __init__(self, first_batch: int) -> None:
        self.waiting: list[object] = []  # this member's reads that have no round yet
        self.remote: list[tuple[MemberID, int]] = []  # followers' batches that have no round yet
        self.rounds: deque[ReadRound] = deque()
        self.number = 0  # of the latest round
        self.confirmed = 0  # the latest round that has had a quorum
        self.quickest: list[MemberID] = []  # the followers in that quorum, if still valid
        self.narrow = False  # the latest round waits for only these
        self.next_batch = first_batch  # the number of the next batch to forward
        self.forwarded: dict[int, tuple[int, list[object]]] = {}  # batch: (tick sent, reads)
        self.answered: list[ReadState] = []

    def open_count(self) -> int:
        """Count the reads that wait here or were forwarded to the leader."""
        count = len(self.waiting)
        for _, contexts in self.forwarded.values():
            count += len(contexts)
        return count


class RaftState:
    """The whole state of one member."""

    def __init__(self, config: RaftConfig) -> None:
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
        # The numbers start at random, so that a response from before a restart matches no batch.
        self.reads = OpenReads(config.random.getrandbits(62))
        self.role = FOLLOWER
        self.leader = NO_MEMBER

        # Members.
        self.configuration = config.configuration
        self.configuration_index = config.configuration_index
        self.sole = self.configuration.voters == (self.id,)  # no other member votes
        self.sole_since = Index(0)  # the change with which this leader removed the last other voter
        self.removed = False  # a configuration change removed this member
        self.in_quarantine = False  # see `RaftNode.set_quarantine`
        self.successors: Callable[[], Sequence[MemberID]] = tuple  # see `RaftNode.set_successors`

        # Time and elections.
        self.now = 0  # ticks since the start
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        self.random_election_ticks = 0  # the current election timeout
        self.votes: dict[MemberID, bool] = {}  # of this term's campaign, until it is decided
        self.pre_votes: dict[MemberID, bool] = {}  # of the latest pre-vote
        self.leader_exited = False  # the process of this term's leader is gone
        self.ignored_pre_vote: Message | None = None  # the last one; see `hears_leader`

        # While leading.
        self.progress: dict[MemberID, Progress] = {}  # of all other members
        self.term_first_index = Index(0)  # the empty entry that it appended first
        self.pending_configuration_index = Index(0)  # the next change waits for this commit
        self.uncommitted: deque[tuple[Index, int]] = deque()  # proposals and their bytes
        self.uncommitted_bytes = 0
        self.transferee = NO_MEMBER
        self.muted = False  # see `RaftNode.mute`

        # For the next Ready.
        self.forwarding: list[bytes] = []  # proposals for the leader
        self.forwarding_bytes = 0
        self.messages: list[Message] = []
        self.messages_after_persist: list[Message] = []
        self.snapshot_requests: list[MemberID] = []
        self.election_events: list[ElectionEvent] = []

        # As of the last Ready.
        self.ready_number = 0
        self.term_handed, self.vote_handed, self.commit_handed = config.hard_state
        self.leader_handed = self.leader
        self.role_handed = self.role
        self.configuration_handed = self.configuration_index
        self.snapshot_handed: Snapshot | None = None

    # Sending.

    def send(self, message: Message) -> None:
        """Queue a message to be sent as soon as the current term and `sole_since` are durable."""
        if self.durable_term == self.term and not self.must_sync_commit():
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

    def add_event(self, cause: Cause, *members: MemberID) -> None:
        """Queue an event for the caller to log."""
        self.election_events.append(ElectionEvent(cause, members, self.term))

    # Questions.

    def is_voter(self) -> bool:
        return self.id in self.configuration.voters

    def vote_is_durable(self) -> bool:
        """Return whether the disk has the current term and vote."""
        return self.durable_term == self.term and self.durable_vote == self.vote

    def own_vote_is_durable(self) -> bool:
        """Return whether the disk has this member's vote for itself in this term."""
        return self.vote == self.id and self.vote_is_durable()

    def must_sync_commit(self) -> bool:
        """Return whether the commit that has made this member the sole voter is not durable yet.

        The removed voter exits when it learns of the commit. If this member forgot the commit in a
        crash, it would wait for that vote forever.
        """
        return self.durable_commit < self.sole_since

    def leaves_one_voter(self) -> bool:
        """Return whether an uncommitted change removes this member, which is one of two voters."""
        if not self.log.changes or len(self.configuration.voters) != 2 or not self.is_voter():
            return False
        _, pending = self.log.changes[0]
        return Change(ChangeType.REMOVE, self.id) in pending.changes

    def promotable(self) -> bool:
        """Return whether this member may campaign."""
        return self.is_voter() and self.log.snapshot is None and not self.in_quarantine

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
