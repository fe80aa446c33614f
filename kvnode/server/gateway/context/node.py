"""The interface from the handlers to their gateway. `member/local_member` implements it.

Every method is called on the gateway's loop and returns immediately. A method that takes time calls
its `done` callback later, once, on the same loop.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode.base.codes import Code
from kvnode.base.connections.authors import NO_CLIENT
from kvnode.base.connections.source_address import SocketAddress
from kvnode.base.text.phrases import NO_PROGRESS
from kvnode.base.versions import FORMAT_FIRST
from kvnode.net.members import Member, MemberOp
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.state.members import MemberTable

Done = Callable[[int, bytes], None]
"""done(code, body): a `Code`, and either the encoded response or the detail of the error."""

ChangeDone = Callable[[int, Any], None]
"""done(code, result) after a membership change: the member's id, or the detail of an error."""


class HashOfKeys(NamedTuple):
    """A CRC-32C of the visible history, and the revisions that it covers."""

    crc: int
    revision: int
    compact_revision: int
    """-1 if the store was never compacted."""
    current_revision: int


HashDone = Callable[[int, HashOfKeys | None], None]


class ExportChunk(NamedTuple):
    """A part of a snapshot file. An empty chunk ends the file, successfully if `code` is OK."""

    code: int
    data: bytes = b""
    remaining: int = 0
    """The number of database bytes after this chunk."""
    why: str = ""
    """The reason for a failure."""


class Export(Protocol):
    """A snapshot in etcd's format that is being produced."""

    def take(self) -> ExportChunk | None:
        """Return the next chunk, or None if it is not ready yet."""

    def cancel(self) -> None: ...


@dataclass(slots=True)  # a frozen one takes five times as long to create
class MemberStatus:
    """The state of this member, for Status, the probes and the metrics."""

    db_bytes: int
    """The size of the database's file up to the last page that was ever used."""
    db_used_bytes: int
    """The size of the live pages."""
    quota_bytes: int
    leader: int
    """The leader's member id, or 0 if there is no leader."""
    committed_index: int
    applied_index: int
    term: int
    alarms: tuple[tuple[int, int], ...] = ()
    """The active alarms, as (alarm, member id)."""
    warnings: tuple[str, ...] = ()
    """Other problems for the operator, such as corrupt data or a nearly full disk."""
    disk_full: bool = False
    """This member refuses writes, because its own disk is short of space."""
    quorum_full: bool = False
    """This member refuses writes, because too many other members are short of space."""
    learner: bool = False
    quarantine: str = ""
    """Why this member's database is being replaced. Empty if the member is not in quarantine."""
    downgrade: str = ""
    """The version that the cluster is downgraded to, if any."""
    backup_ms: int | None = None
    """The Unix time of the cluster's last backup, if one is known."""
    format: int = FORMAT_FIRST
    """The format in force."""
    quarantined_peers: frozenset[int] = frozenset()
    """Other members whose CORRUPT alarm does not affect this member's health."""
    silences: Mapping[str, float] = field(default_factory=dict)
    """The seconds since each of this node's processes last made progress, by its title."""


def describe_stalls(silences: Mapping[str, float], seconds_max: float) -> str:
    """Return a text that names the processes that have been silent for too long, or ""."""
    stalls = []
    for title, seconds in silences.items():
        if seconds > seconds_max:
            stalls.append(f"the process {title} has made {NO_PROGRESS} for {seconds:.0f} s")
    return "; ".join(stalls)


class Caller(ABC):
    """A client that waits for the response to one request."""

    client = NO_CLIENT
    """The client's identity, which is known once its first message has arrived."""
    open = True
    """False once the call has finished or its client has disconnected."""
    _on_disconnect: Callable[[], object] | None = None

    @abstractmethod
    def peer(self) -> SocketAddress:
        """Return the address of the client's connection."""

    def when_disconnected(self, callback: Callable[[], object] | None) -> None:
        """Call `callback` if the client disconnects. It replaces any earlier one."""
        self._on_disconnect = callback

    def on_disconnected(self) -> None:
        self.open = False
        # The callback often refers back to this object, and the cycle would delay freeing.
        callback, self._on_disconnect = self._on_disconnect, None
        if callback is not None:
            callback()


class NumberedUser(NamedTuple):
    number: int
    """A user gets a new number with each new password."""
    record: authpb.User


class UserDirectory(Protocol):
    """The users and roles in this member's database."""

    def refresh_state(self) -> tuple[bool, int]:
        """Read the newest snapshot. Return whether authentication is enabled, and its revision."""

    def user(self, name: str) -> NumberedUser | None: ...

    def name_of(self, number: int) -> str:
        """Return the name of the user with this number, or an empty string."""

    def role(self, name: str) -> authpb.Role | None: ...

    def user_names(self) -> list[str]: ...

    def role_names(self) -> list[str]: ...

    def hash_password(self, password: str, caller: Caller, done: Callable[[bytes], None]) -> None:
        """Call done(hash), unless the caller leaves before its turn. Raises ValueError if the
        password is too long."""

    def log_in(
        self, name: str, password: str, caller: Caller, done: Callable[[int, str, int], None]
    ) -> None:
        """Call done(code, token, user number), unless the caller leaves first. It must have waited
        for a read index."""


class NodeInterface(Protocol):
    """A member, as the handlers see it."""

    member_id: int

    @property
    def users(self) -> UserDirectory: ...

    def members(self) -> Sequence[Member]:
        """Return all members, according to this member's database."""

    def member_table(self) -> MemberTable:
        """Return the table in this member's database. It is empty before the first entry."""

    def change_member(
        self, op: MemberOp, member: int, row: Member | None, done: ChangeDone, author: bytes = b""
    ) -> None:
        """Send a change to the leader and call `done` once this member has applied it. The node
        chooses the id of a new member. Every member logs `author` (base/connections/authors)."""

    def header(self) -> rpcpb.ResponseHeader:
        """Return a response header for the current state."""

    def snapshot(self) -> RangeReader | Code:
        """Return the newest state, which is valid in this turn, or the reason why there is none."""

    def history_start(self) -> tuple[int, int]:
        """Return the oldest revision and the oldest Unix time in ms that can be read, or zeros."""

    def status(self) -> MemberStatus: ...

    def propose(
        self, kind: int, body: bytes, caller: Caller, done: Done, user: int, author: bytes = b""
    ) -> None:
        """Execute a user's encoded request through Raft. `author` is that of its connection."""

    def read(self, body: bytes, done: Done) -> None:
        """Execute an encoded RangeRequest with the node's own rights."""

    def wait_read_index(self, done: Callable[[int], None]) -> None:
        """Call done(code) once this member has applied every write acknowledged so far."""

    def query_load(
        self, request: kvnodepb.LoadRequest | kvnodepb.LimitRequest, caller: Caller, done: Done
    ) -> None:
        """Send a valid request to all gateways of the cluster. `done` gets a LoadResponse."""

    def log_call(self, message: str, caller: Caller, details: Mapping[str, object]) -> None:
        """Log a message with the caller's user and address. `details` must be safe to print."""

    def defragment(self, caller: Caller, done: Done) -> None:
        """Rebuild the database and call done(code, detail) once the new database is in use."""

    def wait_to_export(self, on_place: Callable[[], None]) -> Callable[[], None]:
        """Queue for `export`, because only a few exports run at once.

        `on_place` is called later, when it may start one. Return a function that leaves the queue.
        """

    def export(self, on_chunk: Callable[[], None]) -> Export | None:
        """Start exporting the current state as an etcd database file followed by its checksum.
        `on_chunk` is called when a chunk may be ready. Return None without a usable database."""

    def hash_keys(self, revision: int, whole: bool, caller: Caller, done: HashDone) -> None:
        """Hash the keys at `revision` (0: the latest). `whole` includes the other trees."""
