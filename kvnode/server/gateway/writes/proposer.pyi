from collections.abc import Buffer
from typing import Final

from kvnode._core.shared.counters import SharedCounters
from kvnode.server.gateway.context.deadlines import Deadlines
from kvnode.server.gateway.responses.responses import ResponseWriter, ResponseWriters
from kvnode.server.gateway.writes.compaction_waiters import CompactionWaiters
from kvnode.server.gateway.writes.open_writes import OpenWrites

class Proposer:
    deadlines: Final[Deadlines]
    format: Final[int]
    open_writes: Final[OpenWrites]
    def __init__(
        self,
        writers: ResponseWriters,
        own: ResponseWriter,
        compactions: CompactionWaiters,
        deadlines: Deadlines,
        *,
        member: int,
        incarnation: int,
        counters: SharedCounters | None = None,
    ) -> None: ...
    def check(self) -> None: ...
    def complete_grants(self, seed: int, ttl_min: int) -> None: ...
    def take_proposals(self) -> list[tuple[int, bytes, float]]: ...
    @property
    def queued_bytes(self) -> int: ...
    @property
    def own_open_count(self) -> int: ...
    def propose(
        self, token: int, kind: int, body: Buffer, user: int = ..., author: bytes = b""
    ) -> None: ...
    def write_format(self, format: int) -> None: ...
    def set_session(self, session: int) -> None: ...
    def take_empty(self) -> tuple[int, bytes]: ...
