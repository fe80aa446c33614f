from collections import deque

from kvnode._core.raft.config import LogStorage
from kvnode._core.raft.configuration import ConfigurationChange
from kvnode._core.raft.types import Snapshot
from kvnode.base.ids import Index, Term

class Mark:
    tick: int

class RaftLog:
    storage: LogStorage
    last_index: Index
    last_term: Term
    persisted: Index
    committed: Index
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
