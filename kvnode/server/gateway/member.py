"""Implements `api.node.NodeInterface`, which documents the methods, for the handlers of all protocols.

Invariant: each `done` is called once, even if the process that should respond dies. The request may
still have been executed in that case.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kvnode._core.mvcc.eras import oldest_time_ms
from kvnode._core.shared.counters import (
    APPLIED,
    COMMIT,
    DAMAGE,
    LOG_SHORTAGE,
    QUARANTINE,
    QUORUM_SHORTAGE,
    SHORTAGE,
    SOLE,
    TERM,
    SharedCounters,
)
from kvnode._core.storage.store_txn import TREE_META, TREE_SESSIONS
from kvnode.api.node import ChangeDone, Done, HashDone, MemberFacts, describe_stalls
from kvnode.base.codes import Code
from kvnode.base.limits import STALLED_SECONDS
from kvnode.base.system.clock import random_u64
from kvnode.net import members as table
from kvnode.net.frames import ChangeMember, Defrag, Defragged, Frame, MemberChanged
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.auth.authenticator import Authenticator
from kvnode.server.gateway.availability import Availability
from kvnode.server.gateway.cluster_view import ClusterView
from kvnode.server.gateway.database_view import DatabaseView
from kvnode.server.gateway.links import ReconnectingLink
from kvnode.server.gateway.maintenance.hash_queue import HashQueue
from kvnode.server.gateway.maintenance.snapshot_exports import RunningExport, SnapshotExports
from kvnode.server.gateway.requests.own_requests import OwnRequests, PendingCallbacks
from kvnode.server.gateway.turns import TurnScheduler
from kvnode.server.process import Start
from kvnode.state.quota import ALARM_CORRUPT, Alarm, decode_alarms
from kvnode.storage.disk.disk_space import DATABASE_FULL_TEXT, QUORUM_FULL_TEXT, DiskSpace
from kvnode.storage.quarantine import read_quarantine

APPLIED_SECONDS = 0.002
_ANY_KEY = rpcpb.RangeRequest(key=b"\0", count_only=True).SerializeToString()


@dataclass
class LocalMember:
    start: Start
    counters: SharedCounters
    cluster: ClusterView
    availability: Availability
    view: DatabaseView
    turns: TurnScheduler
    requests: OwnRequests
    consensus: ReconnectingLink
    applier: ReconnectingLink
    hashes: HashQueue
    users: Authenticator

    def __post_init__(self) -> None:
        self.member_id = self.start.member
        self.founders = [table.Member(*founder) for founder in self.start.founders]
        self.defrags = PendingCallbacks()
        self.changes = PendingCallbacks()
        self.exports = SnapshotExports(self.view, self.founders, self.turns)

    # --- local state ----------------------------------------------------------------------------

    def members(self) -> list[table.Member]:
        stored = self.view.get(TREE_META, b"members")
        return table.decode_members(stored) if stored else self.founders

    def has_session(self, session: int, user: int) -> bool:
        """Return whether the database has this user's session. A lagging member may lack it."""
        found = self.view.get(TREE_SESSIONS, session.to_bytes(8, "big"))
        return found is not None and int.from_bytes(found[4:8], "little") == user

    def header(self) -> rpcpb.ResponseHeader:
        view, revision = self.view, 0
        if view.reader is not None and not self.counters.get(QUARANTINE):
            revision = view.snapshot(newest=True).revision
            self.turns.soon()  # the end of a turn releases the snapshot
        return rpcpb.ResponseHeader(
            cluster_id=self.cluster.id,
            member_id=self.member_id,
            revision=revision,
            raft_term=self.counters.get(TERM),
        )

    def history_start(self) -> tuple[int, int]:
        if self.view.reader is None or self.counters.get(QUARANTINE):
            return 0, 0
        reader = self.view.snapshot()
        self.turns.soon()
        return max(reader.compact_revision, 1), oldest_time_ms(reader)

    def facts(self) -> MemberFacts:
        view, counters = self.view, self.counters
        size = used = 0
        alarms: list[Alarm] = []
        stored, quarantine = b"", ""
        downgrade, backup_ms = "", None
        if counters.get(QUARANTINE):
            alarms = [Alarm(self.member_id, ALARM_CORRUPT, False)]
            quarantine_file = read_quarantine(view.layout.state)
            quarantine = quarantine_file.why if quarantine_file else "the repair is almost complete"
        elif view.store is not None:
            with view.begin_read() as txn:
                used = txn.used_bytes()
                pages = view.store.base.info()["last_page"] + 1
                size = max(used, pages * view.store.base.page_bytes)  # `used` has the memtables
                alarms = decode_alarms(txn.get(TREE_META, b"alarms"))
                stored = txn.get(TREE_META, b"members") or b""
                downgrade = (txn.get(TREE_META, b"downgrade") or b"").decode()
                if backup := txn.get(TREE_META, b"backup"):
                    backup_ms = int.from_bytes(backup, "little")
        flagged = [one.member for one in alarms if one.kind == ALARM_CORRUPT and one.automatic]
        warnings = []
        if damage := counters.get(DAMAGE):
            warnings.append(f"damaged data was found {damage} times: see the node's log")
        if counters.get(LOG_SHORTAGE):
            warnings.append(DiskSpace(self.start.layout.wal).text())
        elif counters.get(SHORTAGE):
            warnings.append(DATABASE_FULL_TEXT)
        elif counters.get(QUORUM_SHORTAGE):
            warnings.append(QUORUM_FULL_TEXT)
        silences = self.start.heartbeats.silences()
        if stalled := describe_stalls(silences, STALLED_SECONDS):
            warnings.append(stalled)
        return MemberFacts(
            db_bytes=size,
            db_used_bytes=used,
            quota_bytes=self.start.config.quota_backend_bytes,
            leader=self.cluster.leader(),
            learner=self.cluster.is_learner,
            auth_revision=self.users.state()[1],
            committed_index=counters.get(COMMIT) & ~SOLE,
            applied_index=counters.get(APPLIED),
            term=counters.get(TERM),
            alarms=tuple((alarm, member) for member, alarm, _ in alarms),
            warnings=tuple(warnings),
            disk_full=bool(counters.get(LOG_SHORTAGE) or counters.get(SHORTAGE)),
            quorum_full=bool(counters.get(QUORUM_SHORTAGE)),
            quarantine=quarantine,
            quarantined_peers=frozenset(flagged) - {self.member_id},
            downgrade=downgrade,
            backup_ms=backup_ms,
            format=table.decode_table(stored).format or self.cluster.format,
            silences=silences,
        )

    def export(self, on_chunk: Callable[[], None]) -> RunningExport | None:
        if self.view.store is None or self.counters.get(QUARANTINE):
            return None
        return self.exports.start(on_chunk)

    def hash_keys(self, revision: int, whole: bool, done: HashDone) -> None:
        if self.counters.get(QUARANTINE):
            done(Code.QUARANTINED, None)
        else:
            self.hashes.add(revision, whole, done)

    # --- requests to the node's other processes -------------------------------------------------

    def propose(self, kind: int, body: bytes, done: Done, user: int, author: bytes = b"") -> None:
        if self.availability.closed:
            done(Code.QUARANTINED, b"")
        else:
            token = self.requests.propose(kind, body, done, user, author)
            if self.cluster.has_peers:
                self.turns.loop.call_later(
                    self.cluster.timeout, self._time_out, self.requests.pending, token, b""
                )
        self.turns.soon()

    def _time_out(self, pending: PendingCallbacks, token: int, result: object) -> None:
        pending.finish(token, Code.TIMEOUT, result)
        self.turns.soon()

    def read(self, body: bytes, done: Done) -> None:
        self.requests.read(body, done)

    def wait_read_index(self, done: Callable[[int], None]) -> None:
        self.requests.read(_ANY_KEY, lambda code, _: done(code))

    def defragment(self, done: Done) -> None:
        token = self.defrags.add(done)
        if not self.applier.send(Frame.DEFRAG, Defrag(token).encode()):
            self.defrags.finish(token, Code.UNAVAILABLE, b"")

    def on_defragmented(self, payload: bytes) -> None:
        """Handle a DEFRAGGED frame from the applier."""
        outcome = Defragged.decode(payload)
        self.defrags.finish(outcome.token, outcome.code, outcome.text)

    def change_member(
        self,
        op: table.MemberOp,
        member: int,
        row: table.Member | None,
        done: ChangeDone,
        author: bytes = b"",
    ) -> None:
        if op == table.MemberOp.ADD and row is not None:
            member = random_u64()
            row = row._replace(id=member)
        token = self.changes.add(done)
        request = ChangeMember.of(token, op, member, row, author)
        if self.consensus.send(Frame.CHANGE_MEMBER, request.encode()):
            self.turns.loop.call_later(self.cluster.timeout, self._time_out, self.changes, token, 0)
        else:
            self.changes.finish(token, Code.UNAVAILABLE, 0)

    def on_changed(self, changed: MemberChanged) -> None:
        """Handle a MEMBER_CHANGED frame from consensus, once this member has applied it."""
        if changed.token in self.changes and self.counters.get(APPLIED) < changed.index:
            self.turns.loop.call_later(APPLIED_SECONDS, self.on_changed, changed)
        else:
            result = changed.detail if changed.code else changed.member
            self.changes.finish(changed.token, changed.code, result)
            self.turns.soon()
