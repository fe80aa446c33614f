"""The inputs of a `RaftNode`: limits, options, and the state recovered from the log.

Times are in ticks. The caller decides how long a tick is.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from kvnode.base.errors import ConfigError
from kvnode.base.integer_types import Index, MemberID, Term
from kvnode.base.limits import KIB, MIB
from kvnode.raft.configuration import EMPTY, Configuration, check
from kvnode.raft.types import NO_MEMBER, Entry, HardState

_NO_INDEX: Final = Index(0)
_NO_TERM: Final = Term(0)
_NO_HARD_STATE: Final = HardState(_NO_TERM, NO_MEMBER, _NO_INDEX)


class LogStorage(Protocol):
    """Read access to the durable log. Blocking: may read from the disk."""

    @property
    def first_index(self) -> Index:
        """The index of the oldest entry, or last_index + 1 if the log is empty."""

    @property
    def last_index(self) -> Index:
        """The index of the newest durable entry, or of the snapshot if no entry follows it."""

    def term(self, index: Index) -> Term:
        """Return the term at `index`. Raises LogCompactedError below first_index - 1."""

    def entries(self, lo: Index, hi: Index, max_bytes: int) -> Sequence[Entry]:
        """Return entries lo .. hi - 1, up to `max_bytes` of data but at least one.

        The entries own their data. Raises LogCompactedError if `lo` is below first_index.
        """


class Randomness(Protocol):
    """The part of `random.Random` that Raft uses for election timeouts and read batch numbers."""

    def randrange(self, stop: int, /) -> int: ...

    def getrandbits(self, k: int, /) -> int: ...


@dataclass(slots=True)
class RaftConfig:
    """The settings and initial state of a node.

    The hard state, configuration and snapshot fields come from the log, and `applied` comes from
    the state machine. On the first start the storage is empty. All initial members then pass the
    same `configuration` and `bootstrap_context` (their names and URLs), which become entry 1 of
    term 1. A joining member passes the empty configuration and waits for the leader.
    """

    id: MemberID
    random: Randomness
    storage: LogStorage
    configuration: Configuration = EMPTY
    bootstrap_context: bytes = b""
    configuration_index: Index = _NO_INDEX
    hard_state: HardState = _NO_HARD_STATE
    snapshot_index: Index = _NO_INDEX
    snapshot_term: Term = _NO_TERM
    applied: Index = _NO_INDEX
    election_ticks: int = 10
    heartbeat_ticks: int = 1
    read_retry_ticks: int = 5  # until a follower repeats an unanswered READ_INDEX
    pre_vote: bool = True
    check_quorum: bool = True
    message_bytes_max: int = MIB  # entries in one APPEND; a larger entry is sent alone
    window_messages_max: int = 256  # unacknowledged APPENDs per follower
    window_bytes_max: int = 16 * MIB
    uncommitted_bytes_max: int = 256 * MIB
    tail_bytes_max: int = 64 * MIB  # durable entries kept in memory for followers
    reads_waiting_max: int = 64 * KIB

    def validate(self) -> None:
        """Raise ConfigError for values that can't work."""
        check(self.configuration)
        if self.id == NO_MEMBER:
            raise ConfigError("the member id must not be 0")
        if not 0 < self.heartbeat_ticks < self.election_ticks:
            raise ConfigError("heartbeat_ticks must be above 0 and below election_ticks")
        if self.window_messages_max < 1 or self.window_bytes_max < self.message_bytes_max:
            raise ConfigError("the flow-control window must hold at least one whole message")
