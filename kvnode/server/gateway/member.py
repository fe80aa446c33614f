"""This member, as the rare requests of every door see it: `api.node.Node` of a gateway.

Role: what is asked seldom and needs more than a request's bytes: status, alarms, defragmentation,
a read barrier, HashKV. The native door (`zmqadmin`) and the handlers of etcd's API (`api`) share
it.
Caller: server/gateway/gateway and its doors.

Invariant: each `done` is called once: also when the applier that was to answer died.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable

from kvnode._core.shared.counters import (
    ANSWERED,
    APPLIED,
    COMMIT,
    DAMAGE,
    QUARANTINE,
    SOLE,
    TERM,
    SharedCounters,
)
from kvnode._core.storage.storetxn import TREE_META, TREE_SESSIONS
from kvnode.api.node import Changed, Done, Facts
from kvnode.base.codes import Code, Kind
from kvnode.base.versions import FORMAT_OF_USERS
from kvnode.net.frames import ONE, Frame
from kvnode.net.members import Member as MemberRow
from kvnode.net.members import MemberOp, decode_backup, decode_downgrade, decode_members
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.cluster import Cluster
from kvnode.server.gateway.exports import Export, Exports
from kvnode.server.gateway.gate import Gate
from kvnode.server.gateway.hashing import HashDone, Hashes
from kvnode.server.gateway.links import Wire
from kvnode.server.gateway.mapview import MapView
from kvnode.server.gateway.memberchanges import MemberChanges
from kvnode.server.gateway.ownrequests import OwnRequests
from kvnode.server.gateway.turns import Turns
from kvnode.server.gateway.users import Users
from kvnode.server.process import Start
from kvnode.state.quota import ALARM_CORRUPT
from kvnode.storage.diskspace import DiskSpace
from kvnode.storage.quarantine import read_mark

BEHIND_US = 2_000
VERSION_SECONDS = 0.05
_ALARM = struct.Struct("<QiI")
_ANY_KEY = rpcpb.RangeRequest(key=b"\0", count_only=True).SerializeToString()


class Member:
    """The `Node` of one gateway."""

    def __init__(
        self, start: Start, words: SharedCounters, cluster: Cluster, gate: Gate, view: MapView,
        turns: Turns, requests: OwnRequests, applier: Wire, hashes: Hashes, exports: Exports,
        changes: MemberChanges, users: Users,
    ) -> None:
        self.config = start.config
        self.member_id = start.member
        self.cluster_id = start.cluster
        self.founders = start.founders
        self.words = words
        self.cluster = cluster
        self.gate = gate
        self.view = view
        self.turns = turns
        self.requests = requests
        self.applier = applier
        self.hashes = hashes
        self.exports = exports
        self.changes = changes
        self.users = users
        self.defrags: dict[int, Done] = {}
        self.defrag_id = 0
        self.room = DiskSpace(start.layout.state)

    def members(self) -> list[MemberRow]:
        """All members, as this member's map has them."""
        stored = b""
        if self.view.store is not None:
            with self.view.begin_read() as txn:
                stored = bytes(txn.get(TREE_META, b"members") or b"")
        if not stored:
            return [MemberRow(*founder) for founder in self.founders]
        return decode_members(stored)

    def has_session(self, session: int, user: int) -> bool:
        """Whether this member's map has the session, as this user's; a member that lags may not
        have it yet."""
        store = self.view.store
        if store is None:
            return False
        with self.view.begin_read() as txn:
            found = txn.get(TREE_SESSIONS, session.to_bytes(8, "big"))
        return found is not None and int.from_bytes(found[4:8], "little") == user

    # --- what is known here ---------------------------------------------------------------------

    def header(self) -> rpcpb.ResponseHeader:
        """A response header as of now."""
        view, revision = self.view, 0
        if view.reader is not None and not self.words.get(QUARANTINE):
            reader = view.snapshot(newest=True, wait=False)
            if view.behind:
                # What was answered before this was asked is in the header, too.
                view.wait_commit(self.words.get(ANSWERED), BEHIND_US)
                reader = view.snapshot(newest=True, wait=False)
            revision = reader.revision
            # The turn's end lets go of the snapshot.
            self.turns.soon()
        return rpcpb.ResponseHeader(
            cluster_id=self.cluster_id,
            member_id=self.member_id,
            revision=revision,
            raft_term=self.words.get(TERM),
        )

    def facts(self) -> Facts:
        """What Status tells."""
        view, words = self.view, self.words
        size = used = backup = 0
        alarms: tuple[tuple[int, int], ...] = ()
        elsewhere: frozenset[int] = frozenset()
        quarantine = downgrade = ""
        if words.get(QUARANTINE):
            # The map is not to be read.
            alarms = ((ALARM_CORRUPT, self.member_id),)
            mark = read_mark(view.layout.state)
            quarantine = mark.why if mark is not None else "it ends soon"
        elif view.store is not None and view.reader is not None:
            # A map that has grown is adopted only while nothing is read.
            view.end_snapshot()
            info = view.store.info()
            size = (info["last_page"] + 1) * view.store.page_bytes
            with view.begin_read() as txn:
                used = txn.used_bytes()
                stored = txn.get(TREE_META, b"alarms") or b""
                table = bytes(txn.get(TREE_META, b"members") or b"")
            downgrade, backup = decode_downgrade(table) or "", decode_backup(table)
            rows = list(_ALARM.iter_unpack(stored))
            alarms = tuple((alarm, member) for member, alarm, _ in rows)
            elsewhere = frozenset(
                member for member, alarm, flags in rows
                if alarm == ALARM_CORRUPT and flags and member != self.member_id
            )
        troubles = []
        if damage := words.get(DAMAGE):
            troubles.append(f"{damage} findings of damaged data, see the log")
        if self.room.low():
            troubles.append(self.room.text())
        return Facts(
            db_bytes=size,
            db_used_bytes=used,
            quota_bytes=self.config.quota_backend_bytes,
            leader=self.cluster.leader(),
            learner=self.cluster.is_learner,
            auth_revision=self.users.state()[1],
            committed_index=words.get(COMMIT) & ~SOLE,
            applied_index=words.get(APPLIED),
            term=words.get(TERM),
            alarms=alarms,
            troubles=tuple(troubles),
            quarantine=quarantine,
            elsewhere=elsewhere,
            downgrade=downgrade,
            backup=backup,
        )

    # --- through the node's other processes -----------------------------------------------------

    def propose(
        self, kind: int, body: bytes, done: Done, user: int, until: float = math.inf
    ) -> None:
        """Executes a user's request through the log. until: when it has waited long enough."""
        if self.gate.closed:
            done(Code.QUARANTINED, b"")
            return
        if kind >= Kind.AUTH_ENABLE and self.cluster.format < FORMAT_OF_USERS:
            # Members that have just started tell their version within a moment.
            loop = self.turns.loop
            if loop.time() >= until:
                done(Code.UNAVAILABLE, b"a member's version knows no users yet")
            else:
                until = min(until, loop.time() + self.cluster.timeout)
                loop.call_later(VERSION_SECONDS, self.propose, kind, body, done, user, until)
            self.turns.soon()
            return
        if not self.cluster.several:
            self.requests.propose(kind, body, done, user)
            return
        waiting = [done]

        def once(code: int, answer: bytes) -> None:
            if waiting:
                waiting.pop()(code, answer)

        self.requests.propose(kind, body, once, user)
        self.turns.loop.call_later(self.cluster.timeout, once, Code.TIMEOUT, b"")

    def barrier(self, done: Callable[[int], None]) -> None:
        """done(code) once everything acknowledged before this call is applied here."""
        self.requests.read(_ANY_KEY, lambda code, _: done(code))

    def defragment(self, done: Done) -> None:
        """done(code, detail) when a compact map is in use."""
        self.defrag_id += 1
        self.defrags[self.defrag_id] = done
        if not self.applier.send(Frame.DEFRAG, ONE.pack(self.defrag_id)):
            del self.defrags[self.defrag_id]
            done(Code.UNAVAILABLE, b"")

    def on_defragmented(self, payload: bytes) -> None:
        """DEFRAGGED of the applier."""
        (number,) = ONE.unpack_from(payload)
        done = self.defrags.pop(number, None)
        if done is not None:
            done(int.from_bytes(payload[8:12], "little"), bytes(payload[12:]))

    def on_applier_down(self) -> None:
        """A defragmentation ended with its applier: who waits hears it."""
        waiting, self.defrags = self.defrags, {}
        for done in waiting.values():
            done(Code.UNAVAILABLE, b"the process that defragments ended: try again")
        self.turns.soon()

    def change_member(
        self, op: MemberOp, member: int, row: MemberRow | None, done: Changed
    ) -> None:
        """Asks the leader for a change; done(code, member id) when this member has applied it."""
        self.changes.ask(op, member, row, done)

    def move_leader(self, member: int, done: Changed) -> None:
        """Hands leadership to a voter; only the leader does it. done(code, _)."""
        self.changes.ask(MemberOp.MOVE_LEADER, member, None, done)

    def export(self, news: Callable[[], None]) -> Export | None:
        """This member's state as etcd's database file."""
        if self.words.get(QUARANTINE):
            return None
        self.header()     # what was answered before is in the map
        return self.exports.begin((MemberRow(*founder) for founder in self.founders), news)

    def hash_keys(self, revision: int, whole: bool, done: HashDone) -> None:
        """HashKV at `revision` (0: now), or with `whole` over the other trees too."""
        if self.words.get(QUARANTINE):
            done(Code.QUARANTINED, None)
        else:
            self.hashes.begin(revision, whole, done)
