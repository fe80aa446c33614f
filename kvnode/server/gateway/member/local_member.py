"""This member, as the handlers of all protocols see it.

It has few rules of its own. It answers questions from the database and from the counters that the
node's processes share, and passes requests to the part of the gateway that serves them. Nothing
here reads the database during a quarantine, because it is corrupt then.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache

from kvnode._core.lease.owners import lease_counts
from kvnode._core.mvcc.meta_values import last_backup_ms
from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.mvcc.revision_times import oldest_time_ms
from kvnode._core.shared.counters import (
    APPLIED,
    COMMIT,
    CORRUPTION,
    DB_DISK_PRESSURE,
    QUARANTINE,
    QUORUM_DISK_PRESSURE,
    SOLE,
    TERM,
    WAL_DISK_PRESSURE,
)
from kvnode._core.state.sessions import session_key, user_of_session
from kvnode._core.storage.store_txn import ReadTxn
from kvnode.base.codes import Code
from kvnode.base.limits import LOAD_PERIOD_SECONDS, STALLED_SECONDS
from kvnode.base.system.clock import random_u64
from kvnode.base.text.phrases import CORRUPTION_WARNING
from kvnode.base.trees import TREE_META, TREE_SESSIONS
from kvnode.net import members as table
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.auth.authenticator import Authenticator
from kvnode.server.gateway.auth.stored_users import StoredUsers
from kvnode.server.gateway.context.callers import Caller, ChangeDone, Done
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.context.database_view import DatabaseView
from kvnode.server.gateway.context.links import ReconnectingLink
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.load.queries import LoadQueries
from kvnode.server.gateway.load.rate_limits import Label, RateLimits, queue_bytes_max
from kvnode.server.gateway.load.tables import OTHERS, LoadTables
from kvnode.server.gateway.maintenance.hash_queue import HashDone
from kvnode.server.gateway.maintenance.snapshot_exports import RunningExport, SnapshotExports
from kvnode.server.gateway.member.paths import RequestPaths
from kvnode.server.gateway.member.status import MemberStatus, describe_stalls
from kvnode.server.gateway.responses.request_log import RequestLog
from kvnode.server.gateway.watches.watch_service import WatchService
from kvnode.server.process import ProcessContext
from kvnode.state.members import MemberTable
from kvnode.state.quota import ALARM_CORRUPT, decode_alarms
from kvnode.storage.disk.disk_space import DATABASE_FULL_TEXT, QUORUM_FULL_TEXT, DiskSpace
from kvnode.storage.quarantine import read_quarantine

LEASE_OWNERS_MAX = 2000  # in a report of the load

_decode_member_table = lru_cache(1)(MemberTable.decode)
"""Each status reads the table, but it rarely changes, and decoding it costs more than the rest."""


class LocalMember:
    """Every method is called on the gateway's loop and returns immediately. A method that takes
    time calls its `done` callback later, once, on the same loop."""

    def __init__(
        self,
        context: ProcessContext,
        turns: TurnScheduler,
        cluster: ClusterView,
        view: DatabaseView,
        paths: RequestPaths,
        watches: WatchService,
        consensus: ReconnectingLink,
    ) -> None:
        self.context = context
        self.member_id = context.member
        self.turns = turns
        self.counters = cluster.counters
        self.cluster = cluster
        self.view = view
        self.availability = paths.availability
        self.requests = paths.own
        self.hashes = paths.hashes
        self.admin = paths.admin
        config = context.config
        limits = RateLimits(
            turns, paths.deadlines, queue_bytes_max(config), paths.accounts.load.unbind_all
        )
        self.request_log = RequestLog(StoredUsers(view).name_of)
        self.users = Authenticator(
            paths.admission, view, cluster, paths.own, turns, config, limits, self.request_log
        )
        self.load = LoadTables(
            paths.accounts,
            limits,
            name_of=self.users.name_of,
            count_watches=watches.calls.census,
            clock=turns.loop.time,
        )
        turns.every(LOAD_PERIOD_SECONDS, self.load.start_period)
        self.load_queries = LoadQueries(
            self.member_id,
            self.members,
            self.header,
            context.number,
            config.gateways,
            turns,
            self.load,
            consensus.send,
            self._count_leases,
        )
        self.initial_members = [
            table.Member(*initial_member) for initial_member in context.initial_members
        ]
        self.exports = SnapshotExports(view, self.initial_members, turns)

    # --- local state ----------------------------------------------------------------------------

    def members(self) -> list[table.Member]:
        """Return all members, according to this member's database."""
        return list(self.member_table().members.values()) or self.initial_members

    def member_table(self) -> MemberTable:
        """Return the table in this member's database. It is empty before the first entry."""
        return _decode_member_table(self.view.get(TREE_META, b"members") or b"")

    def downgrade(self) -> str:
        """Return `status().downgrade`, without the cost of the other fields."""
        if self._quarantine_reason():
            return ""
        return (self.view.get(TREE_META, b"downgrade") or b"").decode()

    def has_session(self, session: int, user: int) -> bool:
        """Return whether the database has this user's session. A lagging member may lack it."""
        found = self.view.get(TREE_SESSIONS, session_key(session))
        return found is not None and user_of_session(found) == user

    def header(self) -> rpcpb.ResponseHeader:
        """Return a response header for the current state."""
        reader = self.snapshot()
        return rpcpb.ResponseHeader(
            cluster_id=self.cluster.id,
            member_id=self.member_id,
            revision=0 if isinstance(reader, Code) else reader.revision,
            raft_term=self.counters.get(TERM),
        )

    def snapshot(self) -> RangeReader | Code:
        """Return the newest state, which is valid in this turn, or the reason why there is none."""
        return self.users.newest()

    def history_start(self) -> tuple[int, int]:
        """Return the oldest revision and the oldest Unix time in ms that can be read, or zeros."""
        reader = self.snapshot()
        if isinstance(reader, Code):
            return 0, 0
        return max(reader.compact_revision, 1), oldest_time_ms(reader)

    def _count_leases(self) -> dict[Label, int]:
        """Return the number of leases that each client has granted, for a report of the load."""
        reader = self.snapshot()
        if isinstance(reader, Code):
            return {}
        return {
            (user, address, b"") if user or address else (OTHERS, OTHERS, OTHERS): count
            for (user, address), count in lease_counts(reader, LEASE_OWNERS_MAX).items()
        }

    def _add_alarms(self, status: MemberStatus, txn: ReadTxn) -> None:
        for member, kind, automatic in decode_alarms(txn.get(TREE_META, b"alarms")):
            status.alarms += ((kind, member),)
            if kind == ALARM_CORRUPT and automatic and member != self.member_id:
                status.quarantined_peers |= {member}

    def _add_database_details(self, status: MemberStatus, txn: ReadTxn) -> None:
        assert self.view.store is not None
        file = self.view.store.base
        status.db_used_bytes = txn.used_bytes()  # this includes the memtables
        file_bytes = (file.info()["last_page"] + 1) * file.page_bytes
        status.db_bytes = max(status.db_used_bytes, file_bytes)
        status.downgrade = (txn.get(TREE_META, b"downgrade") or b"").decode()
        status.backup_ms = last_backup_ms(txn)
        member_table = _decode_member_table(txn.get(TREE_META, b"members") or b"")
        status.format = member_table.format or status.format

    def _warnings(self, status: MemberStatus) -> tuple[str, ...]:
        warnings = []
        if corruption := self.counters.get(CORRUPTION):
            warnings.append(f"{CORRUPTION_WARNING} {corruption} times: see the server log")
        if status.disk_full and self.counters.get(WAL_DISK_PRESSURE):
            warnings.append(DiskSpace(self.context.layout.wal).text())
        elif status.disk_full:
            warnings.append(DATABASE_FULL_TEXT)
        elif status.quorum_full:
            warnings.append(QUORUM_FULL_TEXT)
        if stalled := describe_stalls(status.silences, STALLED_SECONDS):
            warnings.append(stalled)
        return tuple(warnings)

    def _quarantine_reason(self) -> str:
        if self.counters.get(QUARANTINE):
            quarantine_file = read_quarantine(self.view.layout.state)
            return quarantine_file.why if quarantine_file else "the repair is almost complete"
        if self.availability.is_quarantine_pending:
            return "the repair waits for a leader with a verified database: see the server log"
        return ""

    def status(self, is_brief: bool = False) -> MemberStatus:
        """A brief one lacks the warnings, and has only the alarms of what the database stores."""
        counters = self.counters
        status = MemberStatus(
            db_bytes=0,
            db_used_bytes=0,
            quota_bytes=self.context.config.quota_backend_bytes,
            leader=self.cluster.leader(),
            committed_index=counters.get(COMMIT) & ~SOLE,
            applied_index=counters.get(APPLIED),
            term=counters.get(TERM),
            disk_full=bool(counters.get(WAL_DISK_PRESSURE) or counters.get(DB_DISK_PRESSURE)),
            quorum_full=bool(counters.get(QUORUM_DISK_PRESSURE)),
            learner=self.cluster.is_learner and not self.availability.expects_promotion,
            quarantine=self._quarantine_reason(),
            format=self.cluster.format,
            silences=self.context.heartbeats.silences(),
        )
        if not is_brief:
            status.warnings = self._warnings(status)
        if status.quarantine:
            status.alarms = ((ALARM_CORRUPT, self.member_id),)
        elif self.view.store is not None:
            with self.view.begin_read() as txn:
                self._add_alarms(status, txn)
                if not is_brief:
                    self._add_database_details(status, txn)
        return status

    def log_call(self, message: str, caller: Caller, details: Mapping[str, object]) -> None:
        """Log a message with the caller's user and address. `details` must be safe to print."""
        self.request_log.write_now(message, caller.client, details)

    def wait_to_export(self, on_place: Callable[[], None]) -> Callable[[], None]:
        """Queue for `export`, because only a few exports run at once.

        `on_place` is called later, when it may start one. Return a function that leaves the queue.
        """
        return self.exports.wait_for_slot(on_place)

    def export(self, on_chunk: Callable[[], None]) -> RunningExport | None:
        """Start exporting the current state as an etcd database file followed by its checksum.
        `on_chunk` is called when a chunk may be ready. Return None without a usable database."""
        if self.view.store is None or self.counters.get(QUARANTINE):
            return None
        return self.exports.start(on_chunk)

    def hash_keys(self, revision: int, whole: bool, caller: Caller, done: HashDone) -> None:
        """Hash the keys at `revision` (0: the latest). `whole` includes the other trees."""
        if self.counters.get(QUARANTINE):
            done(Code.QUARANTINED, None)
        else:
            self.hashes.add(revision, whole, caller, done, self.load.work_counter(caller))

    # --- requests to the node's other processes -------------------------------------------------

    def propose(
        self, kind: int, body: bytes, caller: Caller, done: Done, user: int, author: bytes = b""
    ) -> None:
        """Execute a user's encoded request through Raft. `author` is that of its connection."""
        if self.availability.closed:
            done(self.availability.closed_code, b"")
        else:
            token = self.requests.propose(kind, body, done, user, author, caller)
            if self.cluster.has_peers:
                self.turns.loop.call_later(self.cluster.timeout, self.requests.time_out, token)
        self.turns.soon()

    def read(self, body: bytes, done: Done) -> None:
        """Execute an encoded RangeRequest with the node's own rights."""
        self.requests.read(body, done)

    def wait_read_index(self, done: Callable[[int], None]) -> None:
        """Call done(code) once this member has applied every write acknowledged so far."""
        self.requests.wait_read_index(done)

    def query_load(
        self, request: kvnodepb.LoadRequest | kvnodepb.LimitRequest, caller: Caller, done: Done
    ) -> None:
        """Send a valid request to all gateways of the cluster. `done` gets a LoadResponse."""
        self.load_queries.ask(request, caller, done)

    def defragment(self, caller: Caller, done: Done) -> None:
        """Rebuild the database and call done(code, detail) once the new database is in use."""
        self.admin.defragment(done, self.load.work_counter(caller))

    def change_member(
        self,
        op: table.MemberOp,
        member: int,
        row: table.Member | None,
        done: ChangeDone,
        author: bytes = b"",
    ) -> None:
        """Send a change to the leader and call `done` once this member has applied it. The node
        chooses the id of a new member. Every member logs `author` (base/connections/authors)."""
        if op == table.MemberOp.ADD and row is not None:
            member = random_u64()
            row = row._replace(id=member)
        self.admin.change_member(op, member, row, done, author)
