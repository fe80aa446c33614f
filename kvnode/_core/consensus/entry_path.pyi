from collections.abc import Callable

from kvnode._core.consensus.applier_link import ApplierLink
from kvnode._core.consensus.proposals import Proposal, Proposals
from kvnode._core.log.appender import LogEnd
from kvnode._core.net.event_loop import EventLoop
from kvnode._core.raft.ready import Ready
from kvnode._core.raft.replication import Replication
from kvnode._core.raft.types import Message
from kvnode._core.shared.counters import SharedCounters

BULK: frozenset[int]

class Writing:
    ticket: int
    number: int
    messages: list[Message]

class EntryPath:
    in_flight: list[Writing]
    durable_number: int
    small_bytes: int
    def __init__(
        self, node: Replication, wal: LogEnd, applier: ApplierLink, counters: SharedCounters,
        loop: EventLoop, send_to: Callable[[int, bytes, bool], bool],
    ) -> None: ...
    def propose(self, proposals: Proposals) -> list[Proposal]: ...
    def forward(self, proposals: Proposals) -> None: ...
    def handle(self, ready: Ready) -> None: ...
    def feed_applier(self) -> None: ...
    def send(self, messages: list[Message]) -> None: ...
    def write(self, ready: Ready, small: bool) -> None: ...
    def on_log(self) -> None: ...
