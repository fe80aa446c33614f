"""Consensus: Raft over the log, as one process.

Role: puts the helpers of this folder together, and hands each frame to the one that it is for. What
each entry passes is in _core/consensus/entrypath. One voter is a configuration like any other here.
Started by: the supervisor. Owns: `member/wal`.

Invariants:
  1. The log is opened after the applier said how far it is: what is applied was durable (opening).
  2. The applier gets entries in order without a gap, and never applies what is not committed
     (_core/consensus/applyfeed).
  3. A failed log ends the process; nothing is acknowledged after it.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
from typing import cast

from kvnode._core.consensus.applyfeed import ApplierLink, ApplyFeed
from kvnode._core.consensus.entrypath import EntryPath
from kvnode._core.consensus.proposals import REMOTE, Proposal, Proposals
from kvnode._core.raft.codec import encode_entries
from kvnode._core.shared import meters
from kvnode._core.shared.counters import COMMIT, PULSE, TERM, SharedCounters
from kvnode.base.codes import Code
from kvnode.base.errors import CallerError, CorruptionError, DiskError
from kvnode.base.ids import Index, MemberID
from kvnode.base.limits import MIB
from kvnode.net.frames import (
    FIVE,
    NOSPACE_STANDS,
    ONE,
    PAIR,
    Frame,
    Hello,
    Role,
    decode_hello,
)
from kvnode.net.link import GONE, KINDS, Endpoint, Message, Peer
from kvnode.net.peers import PeerFrame
from kvnode.raft import Node, ReadState, SoftState
from kvnode.raft.pace import Pace
from kvnode.server.consensus.alarms import SpaceWatch
from kvnode.server.consensus.diskwatch import DiskWatch
from kvnode.server.consensus.handover import Handover
from kvnode.server.consensus.integrity import INTEGRITY_FRAMES, Integrity
from kvnode.server.consensus.keptlog import KeptLog
from kvnode.server.consensus.leasing import LEASE_FRAMES, LeaseKeeper
from kvnode.server.consensus.lifewatch import LifeWatch
from kvnode.server.consensus.memberlinks import MemberLinks
from kvnode.server.consensus.membership import Membership
from kvnode.server.consensus.opening import Outside, make_node, open_log, wait_for_applier
from kvnode.server.consensus.snapshots import SnapshotTransfers
from kvnode.server.loop import Loop
from kvnode.server.process import EXIT_FATAL, Start, begin
from kvnode.storage.log.disk import LogFailedError, NoSpaceError
from kvnode.storage.log.log import Log

log = logging.getLogger("consensus")

FETCH_BYTES = MIB // 8
SPARES_SECONDS = 1.0


class Consensus:
    """One member's consensus, from its applier's first word on."""

    def __init__(
        self, start: Start, loop: Loop, server: Endpoint, wal: Log, node: Node, outside: Outside
    ) -> None:
        """server: where gateways and the applier are connected."""
        config = start.config
        self.member = start.member
        self.loop = loop
        self.server = server
        self.wal = wal
        self.node = node
        self.words = words = SharedCounters(start.layout.words)
        self.gateways: list[Peer] = []
        self.proposals = Proposals()
        self.barriers: dict[int, tuple[Peer, int]] = {}
        self.barrier_count = 0
        self.leader = 0
        self.led = False
        self.pace = Pace(config.heartbeat_interval * 1000, loop.clock_us())
        self.space = SpaceWatch(config.quota_backend_bytes, start.member)
        self.applier = applier = ApplierLink(server, loop, ApplyFeed())
        self.members = members = MemberLinks(
            loop, outside.peers, lambda member: node.report_gone(MemberID(member))
        )
        self.handover = Handover(node, members, loop)
        self.disk = DiskWatch(wal, outside.space(), self.handover.on_full_disk)
        self.snapshots = SnapshotTransfers(
            start, loop, node, wal, members, applier, words, outside.snapshots()
        )
        self.life = LifeWatch(config, loop, node, members)
        self.kept = KeptLog(node, wal, members, self.snapshots, self.disk)
        self.leases = LeaseKeeper(start, loop, node, words, server, members, self.proposals)
        self.membership = Membership(
            start, loop, node, server, self.gateways, members, self.end_for_good
        )
        self.entries = EntryPath(
            node, wal, words, loop, self.proposals, members, applier, self.snapshots, self.kept,
            self.disk, self.leases, self.membership, self.before_entries, self.on_role,
            self.answer_reads, self.refuse,
        )
        members.handlers[PeerFrame.MESSAGE] = self.entries.on_message
        self.integrity = Integrity(
            start.member, loop, node, members, applier, self.proposals, self.handover,
            self.snapshots, words,
        )
        loop.add_source(server, self.on_server)
        loop.add(wal.fileno(), self.entries.on_log)
        loop.every(config.heartbeat_interval / 1000, self.on_tick)
        loop.every(SPARES_SECONDS, self.disk.retry_spares)
        loop.at_end(self.entries.turn)

    # --- this node's other processes ------------------------------------------------------------

    def on_server(self) -> None:
        """Frames of gateways and of the applier."""
        self.entries.on_server(self.server, self.on_message)

    def on_message(self, message: Message) -> None:
        """One of them."""
        kind, peer = message.kind, message.peer
        if kind == Frame.PROPOSE:
            self.proposals.add(peer, message.payload)
        elif kind == Frame.APPLIED:
            self.on_applied(*FIVE.unpack(message.payload))
        elif kind == Frame.FETCH:
            self.on_fetch(peer, *PAIR.unpack(message.payload))
        elif kind == Frame.READ_BARRIER:
            (number,) = ONE.unpack(message.payload)
            self.barrier_count += 1
            self.barriers[self.barrier_count] = (peer, number)
            self.node.read_index(self.barrier_count)
        elif kind == Frame.MEMBERS:
            self.membership.on_table(message.payload)
        elif kind == Frame.CHANGE_MEMBER:
            self.membership.on_change(peer, message.payload)
        elif kind == Frame.SNAPSHOT_MADE:
            self.snapshots.on_made(message.payload)
        elif kind == Frame.INSTALLED:
            self.snapshots.on_installed(message.payload)
            self.leases.on_link()     # what it says of leases begins anew with another map
        elif kind in INTEGRITY_FRAMES:
            self.integrity.on_frame(kind, message.payload)
        elif kind in LEASE_FRAMES:
            self.leases.on_frame(peer, kind, message.payload)
        elif kind == Frame.HELLO:
            self.on_hello(peer, decode_hello(message.payload))
        elif kind == GONE:
            self.on_gone(peer)

    def on_hello(self, peer: Peer, hello: Hello) -> None:
        """A gateway or the applier, which is sent everything after what it applied."""
        self.server.send(peer, Frame.HELLO, Hello(Role.CONSENSUS, os.getpid(), 1).encode())
        if hello.role != Role.APPLIER:
            self.gateways.append(peer)
            self.tell_leader(peer)
            self.membership.tell(peer)
            return
        self.applier.peer = peer
        self.leases.on_link()
        self.integrity.on_applier(hello)
        self.applier.ahead.begin(self.snapshots.greet(hello.applied_index))

    def on_gone(self, peer: Peer) -> None:
        """A process has ended; the supervisor starts another."""
        if peer is self.applier.peer:
            self.applier.peer = None
            self.leases.on_link()
            self.snapshots.on_applier_gone()
        self.leases.on_gone(peer)
        self.proposals.on_gone(peer)
        if peer in self.gateways:
            self.gateways.remove(peer)

    def on_applied(
        self, applied: int, used: int, checkpoint: int, state_hash: int, flags: int
    ) -> None:
        """The applier's progress: the log below its checkpoint is no longer needed."""
        self.node.on_applied(Index(applied))
        self.kept.cut(checkpoint)
        made = self.space.on_used(used, bool(flags & NOSPACE_STANDS), self.node.term)
        if made is not None:
            self.proposals.add(None, made)

    def on_fetch(self, peer: Peer, first: int, last: int) -> None:
        """Entries for a generation that catches up."""
        wal = self.wal
        entries: list[tuple[int, int, int, bytes]] = []
        if wal.first_index <= first <= last <= wal.last_index:
            entries = wal.entries(first, last + 1, FETCH_BYTES)
        self.server.send(peer, Frame.FETCHED, encode_entries(entries))

    def on_leader(self, leader: int) -> None:
        """Another leader, or none: gateways propose again what is open, after this word."""
        self.leader = leader
        meters.tell_leader(leader, self.member)
        if leader:
            if self.led:
                self.proposals.keep(lambda peer, _: peer is None)
            self.led = True
        for peer in self.gateways:
            self.tell_leader(peer)

    def tell_leader(self, peer: Peer) -> None:
        """LEADER to a gateway."""
        self.server.send(peer, Frame.LEADER, PAIR.pack(self.leader, self.node.term))

    # --- time -----------------------------------------------------------------------------------

    def on_tick(self) -> None:
        """One heartbeat's time has passed."""
        now = self.loop.clock_us()
        self.pace.on_timer(self.node, now)
        self.life.on_tick(self.words, self.applier)
        if not self.life.muted:
            self.words.set(PULSE, now)
        self.snapshots.on_tick()
        self.membership.on_tick()
        self.integrity.on_tick()
        self.leases.on_tick()
        self.disk.on_tick()

    def before_entries(self) -> None:
        """The end of a turn, with reads, or questions about leases or members."""
        if self.leases.asks.open:
            self.leases.turn()
        if self.membership.asks:
            self.membership.turn()
        if self.node.reads.waiting or self.node.reads.remote:
            self.pace.before_reads(self.node, self.loop.clock_us())

    # --- what entries lead to -------------------------------------------------------------------

    def refuse(self, proposals: list[Proposal]) -> None:
        """The disk has no room for these; they were executed nowhere."""
        for peer, batch in proposals:
            if peer is None:
                self.space.forget()
                self.leases.refused(batch)
            elif peer is not REMOTE:     # another member's gateway asks again
                code = int(Code.NO_SPACE).to_bytes(8, "little")
                self.server.send(peer, Frame.REFUSED, code, batch)

    def on_role(self, state: SoftState) -> None:
        """This member's role, or the leader, has changed."""
        self.words.set(TERM, self.node.term)
        self.leases.on_role()
        self.membership.on_role()
        if state.leader != self.leader:
            self.on_leader(state.leader)

    def answer_reads(self, states: list[ReadState]) -> None:
        """Quorum rounds are over: those who asked may read at these indexes."""
        for state in states:
            context = cast(int, state.context)
            if context < 0:
                self.leases.on_round(context, state.index)
            waiting = self.barriers.pop(context, None)
            if waiting is not None:
                peer, number = waiting
                self.server.send(peer, Frame.BARRIER_OK, PAIR.pack(number, state.index))

    # --- the end --------------------------------------------------------------------------------

    def stop(self) -> None:
        """Gives leadership away, then closes the log with its closing mark."""
        for _ in range(self.leases.stop()):
            self.entries.propose()
            self.entries.take_readies()
        self.handover.before_stop(self.close)

    def end_for_good(self, status: int) -> None:
        """Ends the node, too: a restart would not help."""
        self.close()
        sys.exit(status)

    def close(self) -> None:
        """Nobody needs this process any more."""
        self.snapshots.close()
        self.words.set(COMMIT, 0)
        self.wal.close()
        self.members.close()
        self.server.close()
        self.loop.stop()


def begin_with(
    start: Start, loop: Loop, server: Endpoint, hello: Hello, outside: Outside
) -> Consensus:
    """The log is opened; a sole voter leads at once. `hello`: the applier's."""
    wal = open_log(start, hello.applied_index, outside.disk)
    node = make_node(start, wal, hello, outside.random)
    consensus = Consensus(start, loop, server, wal, node, outside)
    consensus.snapshots.open(hello.applied_index)
    consensus.membership.connect()
    if consensus.node.sole:
        consensus.node.campaign()
    log.info(
        "log opened",
        extra={"fields": {"first": wal.first_index, "last": wal.last_index,
                          "term": wal.state.term, "applied": hello.applied_index}},
    )
    return consensus


def main(start: Start) -> None:
    """The process's life."""
    begin("consensus", start)
    loop = Loop()
    server: Endpoint = KINDS[start.config.link].listen(start.layout.consensus_socket)

    def stop() -> None:
        server.close()
        loop.stop()

    def go_on(hello: Hello, messages: list[Message]) -> None:
        nonlocal stop
        consensus = begin_with(start, loop, server, hello, Outside(start))
        stop = consensus.stop   # type: ignore[assignment]
        start.ready(loop.after)
        for message in messages:
            consensus.on_message(message)

    wait_for_applier(loop, server, go_on)
    loop.on_signal(lambda: stop(), signal.SIGTERM)
    try:
        loop.run()
    except LogFailedError as error:
        log.error(str(error))
        sys.exit(EXIT_FATAL)
    except (CallerError, CorruptionError, NoSpaceError, DiskError) as error:
        log.error(str(error))
        sys.exit(EXIT_FATAL)
