"""The immutable values that go into and come out of a `RaftNode`.

The numbers of message and entry types appear in the log and on the wire. Never change them, and
add new ones at the end.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple

from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.raft.configuration import Configuration

NO_MEMBER: Final = MemberID(0)
# The highest term or index that a peer may send. It leaves room to count on in 64 bits.
NUMBER_MAX: Final = 2**63 - 1

# Types of log entries.
ENTRY_NORMAL: Final = 0  # for the state machine; a new leader's first entry is empty
ENTRY_CONFIGURATION: Final = 1  # an encoded ConfigurationChange

# Types of messages.
APPEND: Final = 1
APPEND_RESPONSE: Final = 2
HEARTBEAT: Final = 3
HEARTBEAT_RESPONSE: Final = 4
VOTE: Final = 5
VOTE_RESPONSE: Final = 6
PRE_VOTE: Final = 7
PRE_VOTE_RESPONSE: Final = 8
SNAPSHOT: Final = 9
TIMEOUT_NOW: Final = 10
PROPOSE: Final = 11
READ_INDEX: Final = 12
READ_INDEX_RESPONSE: Final = 13
TRANSFER_LEADER: Final = 14
MESSAGE_TYPES: Final = frozenset(range(APPEND, TRANSFER_LEADER + 1))

# `Message.context` of a VOTE when the leader requested the election. Voters don't ignore it.
CONTEXT_TRANSFER: Final = 1
# `Message.context` of an APPEND that only carries the commit index and needs no acknowledgement.
CONTEXT_COMMIT: Final = 2
# The context 3 is reserved, because releases up to 0.4 used it.


class Role(IntEnum):
    """A member's current role. A learner is a follower that never campaigns."""

    FOLLOWER = 0
    PRE_CANDIDATE = 1
    CANDIDATE = 2
    LEADER = 3


# Looking a member up in its enum is slow, and the path of an entry compares roles many times.
FOLLOWER: Final = Role.FOLLOWER
PRE_CANDIDATE: Final = Role.PRE_CANDIDATE
CANDIDATE: Final = Role.CANDIDATE
LEADER: Final = Role.LEADER


class Entry(NamedTuple):
    """One log entry. `data` is opaque unless `type` is ENTRY_CONFIGURATION."""

    index: Index  # type: ignore[assignment]
    term: Term
    type: int
    data: bytes


def data_bytes(entries: Iterable[Entry]) -> int:
    """Return the total size of the entries' data."""
    size = 0
    for entry in entries:
        size += len(entry.data)
    return size


class HardState(NamedTuple):
    """The state that must survive a crash, besides the entries. `vote` is 0 before voting."""

    term: Term
    vote: MemberID
    commit: Index


class SoftState(NamedTuple):
    """The state that is not persisted. `leader` is 0 if no leader is known."""

    leader: MemberID
    role: Role


class Snapshot(NamedTuple):
    """A snapshot's metadata. The caller stores and transfers its bytes.

    The configuration is committed, and may be newer than `index`. It includes all changes up to
    `configuration_index`.
    """

    index: Index  # type: ignore[assignment]
    term: Term
    configuration: Configuration
    configuration_index: Index


class CommittedSpan(NamedTuple):
    """Entries `first..last` may be applied. `term` is the term of the last one."""

    first: Index
    last: Index
    term: Term


class ReadState(NamedTuple):
    """The read named `context` may be served by a state that has applied `index`."""

    context: object
    index: Index  # type: ignore[assignment]


@dataclass(frozen=True)
class Message:
    """A message between members. Fields that are not listed for a type are 0 or empty.

    APPEND               index, log_term: the entry before `entries`; commit
    APPEND_RESPONSE      index: the log is durable and matches up to here; commit: the durable
                         commit index. With reject, index: that of the rejected APPEND;
                         hint, log_term: where to probe next
    HEARTBEAT            commit, commit_term: a committed entry that the follower has acknowledged;
                         context: the heartbeat round
    HEARTBEAT_RESPONSE   index: the last entry that is committed and durable; commit: the durable
                         commit index; context: the heartbeat round; reject: the sender's state
                         machine is stalled
    VOTE, PRE_VOTE       index, log_term: the candidate's last entry; term: the election's term;
                         commit, commit_term: a committed entry
    *VOTE_RESPONSE       with reject, commit and commit_term as above
    TIMEOUT_NOW          the receiver campaigns at once, without pre-vote (CONTEXT_TRANSFER)
    SNAPSHOT             snapshot; delivered only after its bytes have been received and verified
    PROPOSE              entries, without index and term; term is 0
    READ_INDEX           context: the sender's batch number; log_term: its term; term is 0
    READ_INDEX_RESPONSE  index: the read index; context: the batch number; commit, commit_term: the
                         entry at the read index
    TRANSFER_LEADER      the leader is about to be removed; term is 0
    """

    type: int
    to: MemberID
    sender: MemberID
    term: Term
    index: Index = Index(0)
    log_term: Term = Term(0)
    commit: Index = Index(0)
    entries: Sequence[Entry] = ()
    reject: bool = False
    hint: Index = Index(0)
    context: int = 0
    commit_term: Term = Term(0)
    snapshot: Snapshot | None = None
