from collections.abc import Callable

from kvnode._core.consensus.applier_link import ApplierLink
from kvnode._core.consensus.proposals import Proposal, Proposals
from kvnode._core.raft.ready import Ready
from kvnode._core.shared.counters import SharedCounters
from kvnode.net.link import Endpoint
from kvnode.net.link import Message as LinkMessage
from kvnode.net.peer_frames import Incoming
from kvnode.raft.node import Node
from kvnode.raft.types import Message, ReadState, SoftState
from kvnode.server.consensus.disk_monitor import DiskWatch
from kvnode.server.consensus.leasing import LeaseKeeper
from kvnode.server.consensus.log_retention import KeptLog
from kvnode.server.consensus.member_links import MemberLinks
from kvnode.server.consensus.membership import Membership
from kvnode.server.consensus.snapshots import SnapshotTransfers
from kvnode.server.loop import Loop
from kvnode.storage.log.log import Log

class Writing:
    ticket: int
    number: int
    messages: list[Message]

class EntryPath:
    node: Node
    wal: Log
    in_flight: list[Writing]
    small_bytes: int
    def __init__(
        self, node: Node, wal: Log, counters: SharedCounters, loop: Loop, proposals: Proposals,
        members: MemberLinks, applier: ApplierLink, snapshots: SnapshotTransfers, kept: KeptLog,
        disk: DiskWatch, leases: LeaseKeeper, membership: Membership,
        before: Callable[[], None], on_role: Callable[[SoftState], None],
        answer_reads: Callable[[list[ReadState]], None],
        refuse: Callable[[list[Proposal]], None],
    ) -> None: ...
    def on_server(
        self, server: Endpoint, on_message: Callable[[LinkMessage], None]
    ) -> None: ...
    def turn(self) -> None: ...
    def take_readies(self) -> None: ...
    def propose(self) -> None: ...
    def send(self, messages: list[Message]) -> None: ...
    def on_message(self, frame: Incoming) -> None: ...
    def write(self, ready: Ready, small: bool) -> None: ...
    def on_log(self) -> None: ...
