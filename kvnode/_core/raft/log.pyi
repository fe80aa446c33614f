from collections import deque
from collections.abc import Sequence

from kvnode._core.raft.config import LogStorage
from kvnode._core.raft.configuration import ConfigurationChange
from kvnode._core.raft.types import Entry, Snapshot, Span
from kvnode.base.ids import Index, MemberID, Term

class Mark:
    number: int
    last: Index
    term: Term
    vote: MemberID
    commit: Index
    tick: int

class RaftLog:
    storage: LogStorage
    last_index: Index
    last_term: Term
    persisted: Index
    handed: Index
    committed: Index
    handed_applying: Index
    applied: Index
    tail: list[Entry]
    tail_first: Index
    tail_bytes: int
    in_flight: list[Mark]
    snapshot: Snapshot | None
    changes: deque[tuple[Index, ConfigurationChange]]
    def __init__(
        self, storage: LogStorage, snapshot_index: int, snapshot_term: int, committed: int,
        applied: int,
    ) -> None: ...
    def term(self, index: int) -> Term: ...
    def matches(self, index: int, term: int) -> bool: ...
    def is_up_to_date(self, index: int, term: int) -> bool: ...
    def append_own(self, term: int, kind: int, data: bytes) -> Index: ...
    def restore(self, snapshot: Snapshot) -> None: ...
    def commit_to(self, index: int) -> None: ...
    def entries(self, lo: int, max_bytes: int) -> Sequence[Entry]: ...
    def last_not_above(self, index: int, term: int) -> tuple[Index, Term]: ...
    def append_from(self, entries: Sequence[Entry]) -> None: ...
    def truncate(self, index: int) -> None: ...
    def clear_tail(self, first: int) -> None: ...
    def lower_marks(self, last: int) -> None: ...
    def take_appliable(self) -> Span | None: ...
