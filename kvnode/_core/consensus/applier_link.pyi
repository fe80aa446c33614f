from collections.abc import Sequence
from typing import Protocol, type_check_only

from kvnode._core.net.event_loop import EventLoop
from kvnode._core.net.process_links import Peer
from kvnode._core.raft.types import Entry

SEND_BYTES: int
BACKLOG_BYTES: int
UNAPPLIED_BYTES: int

class _Server(Protocol):
    def send(self, peer: Peer, kind: int, *parts: bytes) -> None: ...

@type_check_only
class Log(Protocol):
    @property
    def last_index(self) -> int: ...
    def term(self, index: int) -> int | None: ...
    def entries(
        self, lo: int, hi: int, bytes_max: int, /
    ) -> Sequence[tuple[int, int, int, bytes]]: ...

class ApplierLink:
    peer: Peer | None
    quarantined: bool
    floor: int
    installing: bool
    deferred: list[Entry]
    sent_index: int
    sent_commit: int
    backlog_max: int
    def __init__(self, server: _Server, loop: EventLoop) -> None: ...
    def send(self, kind: int, *parts: bytes) -> bool: ...
    def on_applied(self, index: int) -> None: ...
    def resume_after(self, index: int) -> None: ...
    def rewind(self, first: int) -> None: ...
    def offer(self, entries: list[Entry], small: bool) -> None: ...
    def can_feed(self) -> bool: ...
    def feed(self, log: Log, committed: int) -> None: ...
