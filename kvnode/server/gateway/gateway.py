"""The gateway process, which serves clients. The supervisor starts it. It only reads the database.

The work for each request is compiled. `listener` (gRPC and HTTP) and `native_port` (ZeroMQ) read
the requests, `_core/gateway/proposer` batches writes and matches their results, and
`_core/gateway/read_queue` serves reads. This module connects the parts and runs the turns.

`pump` sends a turn's writes to consensus as one proposal (`open_proposals`), and the applier sends
back the results. For reads, `pump` requests a read index and serves them once this member has
applied its index (`reading`).

Invariants:
  1. An incarnation's session is registered before the first write of a client is accepted.
  2. Responses are sent at the end of each turn, after the watch events that precede them.
  3. No client is read while the proposer is overloaded.
  4. The gateway's bit in WAITING is set before a turn serves from the database, and stays set
     while a client waits for it to change. The applier looks at the bit after each commit. So the
     turn's snapshot has that commit, or a HEAD frame follows.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
from functools import partial
from math import ceil
from typing import Any

import uvloop

from kvnode._core.admission.admission import Admission
from kvnode._core.gateway.compaction_waiters import CompactionWaiters
from kvnode._core.gateway.grpc_kv import GrpcResponseWriter
from kvnode._core.gateway.proposer import Proposer
from kvnode._core.gateway.read_queue import ReadQueue
from kvnode._core.gateway.responses import OwnResponses, ResponseWriter, ResponseWriters
from kvnode._core.shared import connection_errors
from kvnode._core.shared.counters import QUARANTINE, READING, WAITING, WRITING, SharedCounters
from kvnode.base.codes import Code, Kind
from kvnode.base.failpoint import armed, hit
from kvnode.base.limits import ENTRY_BYTES_MAX, MIB, QUORUM_WAIT_SECONDS
from kvnode.base.system.clock import random_u64
from kvnode.net.frames import Frame, Head, Hello, Leader, MemberChanged, Role
from kvnode.net.link import Message
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway import memory_guard
from kvnode.server.gateway.auth.authenticator import Authenticator
from kvnode.server.gateway.availability import Availability
from kvnode.server.gateway.cluster_view import ClusterView
from kvnode.server.gateway.database_view import DatabaseView
from kvnode.server.gateway.etcd_port.grpc_services import GrpcServices, create_http2
from kvnode.server.gateway.etcd_port.http_site import HttpSite
from kvnode.server.gateway.etcd_port.listener import ClientListener
from kvnode.server.gateway.links import ReconnectingLink
from kvnode.server.gateway.maintenance.auto_compaction import compact_periodically
from kvnode.server.gateway.maintenance.hash_queue import HashQueue
from kvnode.server.gateway.member import LocalMember
from kvnode.server.gateway.native.admin import NativeAdmin
from kvnode.server.gateway.native.curve_auth import CurveAuthenticator
from kvnode.server.gateway.native.port import NativePort
from kvnode.server.gateway.requests.lease_service import LEASE_RESPONSES, LeaseService
from kvnode.server.gateway.requests.linearizable_reads import LinearizableReads
from kvnode.server.gateway.requests.open_proposals import FULL_SECONDS, OpenProposals
from kvnode.server.gateway.requests.own_requests import OwnRequests
from kvnode.server.gateway.requests.slow_log import SlowLog, StageSampler
from kvnode.server.gateway.requests.watch_service import WatchService
from kvnode.server.gateway.turns import TurnScheduler
from kvnode.server.process import Start, set_up_child

log = logging.getLogger("gateway")

TICK_SECONDS = 1.0
BLOCKED_SECONDS = 0.001
DRAIN_SECONDS = 1.5
LOG_AGAIN_SECONDS = 30.0
_READ_INDEX_OK, _RESULTS = Frame.READ_INDEX_OK, Frame.RESULTS  # looking them up is slow


class Gateway:
    """One gateway process."""

    def __init__(self, start: Start, loop: asyncio.AbstractEventLoop) -> None:
        config = start.config
        self.set_initial_state()
        self.start = start
        self.loop = loop
        self.incarnation = random_u64()
        self.counters = counters = SharedCounters(start.layout.counters)
        self.turns = turns = TurnScheduler(loop, self.turn)
        self.cluster = cluster = ClusterView(start, counters)

        hello = Hello(Role.GATEWAY, os.getpid(), self.incarnation, number=start.number).encode()
        self.consensus = consensus = ReconnectingLink(
            loop,
            start.layout.consensus_socket,
            hello,
            self.on_consensus,
            self.on_consensus_up,
            self.on_consensus_down,
            turns.now,
        )
        self.applier = applier = ReconnectingLink(
            loop,
            start.layout.applier_socket,
            hello,
            self.on_applier,
            self.on_applier_up,
            self.on_applier_down,
            turns.now,
        )
        self.view = view = DatabaseView(
            start.layout, config.quota_backend_bytes, counters, start.number
        )

        self.create_queues()
        accounts, writers, admission = self.accounts, self.writers, self.admission
        proposer, requests = self.proposer, self.requests
        self.http2 = http2 = create_http2(config, accounts, admission)
        http2.on_work = self.on_work
        http2.on_unblocked = turns.soon
        grpc = GrpcResponseWriter(http2)
        self.create_request_paths(grpc)
        self.hashes = HashQueue(view, turns)
        self.users = users = Authenticator(
            admission, view, counters, cluster, requests, turns, config, start.number
        )
        self.member = member = LocalMember(
            start,
            counters,
            cluster,
            self.availability,
            view,
            turns,
            requests,
            consensus,
            applier,
            self.hashes,
            users,
        )
        http2.on_parked = lambda number, generation: member.wait_read_index(
            lambda code: http2.unpark(number, generation, code)
        )

        self.services = GrpcServices(config, http2, grpc, proposer, turns, cluster, member)
        self.keep_alives = LeaseService(http2, turns, view, counters, consensus, cluster, admission)
        self.watching = WatchService(
            config, http2, turns, view, counters, start.cluster, start.member, admission
        )
        self.native = NativePort(
            start.listeners,
            turns,
            self.pump,
            writers,
            proposer,
            http2,
            config.max_request_bytes,
            CurveAuthenticator(config.zmq_key_file, config.zmq_allowed_keys_file)
            if config.zmq_key_file
            else None,
            cluster.leader,
            self.proposals.is_moving,
        )
        self.create_slow_log()
        self.admin = NativeAdmin(
            self.native.conns,
            member,
            self.keep_alives.calls,
            admission,
            accounts,
            self.batch_max,
            self.slow_log,
        )
        certificates = None
        if config.client_tls.used:
            from kvnode.net.tls.certificates import Certificates, wait_for  # this loads OpenSSL

            certificates = wait_for(Certificates, config.client_tls)
        listener = ClientListener(loop, http2, certificates=certificates)
        turns.while_serving(lambda: listener.listen_all(start.client_listeners))
        turns.on_serving += [listener.start, self.services.start]
        turns.on_drain.append(listener.drain)
        self.http = HttpSite(start, turns, member, proposer, self.watching.hub, listener)
        mode, kept = config.compaction()
        if kept and start.number == 0:
            turns.while_serving(lambda: compact_periodically(mode, kept, member))

    def set_initial_state(self) -> None:
        self.session_requested = False
        self.quarantined = False
        self.is_ready = False
        self.stopping = False
        self.failed = False
        self.applier_ready = False  # the current applier has sent its first HEAD
        self.leader_known = False  # the current consensus has sent its first LEADER
        self.last_leader = Leader(0, 0)
        self.waiting = False  # its bit in WAITING
        self.will_flush = False  # a turn is running and has not flushed HTTP/2 yet

    def create_queues(self) -> None:
        """Create the compiled parts that hold requests and responses."""
        start, config = self.start, self.start.config
        self.accounts = memory_guard.create_accounts(config)
        self.writers = writers = ResponseWriters(self.accounts)
        own = OwnResponses()
        self.compactions = CompactionWaiters(writers)
        writers.add(own)
        writers.add(self.compactions)
        self.admission = Admission()
        self.reads = ReadQueue(
            writers,
            self.admission,
            member=start.member,
            cluster=start.cluster,
            stream_bytes=config.max_request_bytes,
        )
        self.batch_max = min(ENTRY_BYTES_MAX, max(config.max_request_bytes, 16 * MIB))
        self.proposer = Proposer(
            writers,
            own,
            self.compactions,
            self.reads,
            self.admission,
            member=start.member,
            incarnation=self.incarnation,
            max_request_bytes=config.max_request_bytes,
            max_batch_bytes=self.batch_max,
            max_txn_ops=config.max_txn_ops,
            counters=self.counters,
            delete_bytes_max=config.delete_bytes_max,
        )
        self.requests = OwnRequests(self.proposer, own, self.turns)

    def create_request_paths(self, grpc: ResponseWriter) -> None:
        """Create the parts that decide when a request is admitted, resent and served."""
        cluster, turns = self.cluster, self.turns
        self.writers.add(grpc)
        self.availability = Availability(self.counters, cluster, self.proposer, self.http2)
        self.proposals = OpenProposals(
            self.proposer,
            grpc,
            self.consensus,
            cluster,
            turns,
            self.start.layout.member,
            partial(self.counters.set_bit, WRITING, self.start.number),
        )
        self.reading = LinearizableReads(
            self.reads, self.view, self.counters, self.consensus, cluster, turns
        )
        self.view.reading.append(self.reads.lowest_reading)

    def create_slow_log(self) -> None:
        limit_us = ceil(self.start.config.warning_unary_request_duration * 1e6)
        self.stages = StageSampler(
            self.loop,
            self.counters,
            limit_us,
            lambda: self.proposals.open or self.reads.reads_waiting,
        )
        self.slow_log = SlowLog(
            limit_us, self.writers.slow, self.http2, self.stages, self.users.name_of
        )

    # --- start-up -------------------------------------------------------------------------------

    def run(self) -> None:
        """Connect to the node's other processes. The session is opened once consensus is up."""
        self.consensus.connect()
        self.applier.connect()
        self.native.run()
        limit = self.start.config.gateway_clients_bytes
        guard = memory_guard.MemoryGuard(
            self.accounts,
            limit,
            self.native.sockets,
            self.native.discard,
            self.turns.soon,
            memory_guard.ProcessMemory(spare=limit // 16),
        )
        guard.run(self.loop)
        self.native.on_connections = guard.hurry
        self.start.heartbeats.keep_beating(f"gateway-{self.start.number}", self.loop.call_later)
        self.turns.every(TICK_SECONDS, self.tick)
        if self.start.number == 0:
            self.loop.call_later(QUORUM_WAIT_SECONDS, self.explain_wait)

    def open_session(self) -> None:
        """Register this incarnation's session through the log."""
        self.session_requested = True
        session = self.incarnation

        def opened(code: int, body: bytes) -> None:
            if code == Code.NO_SPACE:
                self.loop.call_later(FULL_SECONDS, self.open_session)
                return
            if code != Code.OK:
                raise RuntimeError(f"the gateway's session was refused: {Code(code).name}")
            self.proposer.set_session(session)
            self.availability.session_ready = True
            self.availability.update()
            self.serve()
            fields = {"listen-zmq-urls": list(self.start.listeners)}
            log.info("gateway is ready", extra={"fields": fields})
            self.maybe_ready()

        request = kvnodepb.SessionOpen(session=session, gateway=True)
        self.requests.propose(Kind.SESSION_OPEN, request.SerializeToString(), opened)

    def serve(self) -> None:
        """Start reading clients. Only the first call has an effect."""
        hooks, self.turns.on_serving = self.turns.on_serving, []
        for hook in hooks:
            hook()

    def maybe_ready(self) -> None:
        """Report readiness once the session is open and this member has its final role."""
        if self.availability.session_ready and not self.cluster.is_joining and not self.is_ready:
            self.is_ready = True
            self.start.ready(users=self.users.state()[0])

    def explain_wait(self) -> None:
        """Log why this member is not ready, again and again until it is."""
        if self.is_ready:
            return
        if not self.leader_known:
            why = "it is opening its database and its log"
        elif self.cluster.reported_leader:
            why = "it has a leader, and has yet to catch up"
        else:
            why = (
                "it waits for a quorum. Start the other members, and check that they reach each "
                "other's peer URLs. If a majority is lost for good, see `kvnode recover --help`"
            )
            self.start.report_no_leader()
        log.warning(f"this member is not ready: {why}")
        self.loop.call_later(LOG_AGAIN_SECONDS, self.explain_wait)

    # --- turns ----------------------------------------------------------------------------------

    def on_work(self) -> None:
        """Make sure that HTTP/2's pending output is flushed."""
        if not self.will_flush:
            self.turns.soon()

    def turn(self) -> None:
        """Run `pump`, then read the native socket if a send may have consumed its edge."""
        self.pump()
        if self.native.emptied != self.native.conns.sends:
            self.native.on_socket(pumped=True)

    def pump(self) -> None:
        """Do the work of a turn: handle events, send proposals, serve reads, flush responses.

        A single put runs this twice, so it calls a Python helper only if that has work to do.
        """
        view, requests, proposer = self.view, self.requests, self.proposer
        self.will_flush = True
        while events := self.native.conns.take_events():
            self.admin.on_events(events)
        if self.admin.waiting and self.admin.turn():
            self.turns.soon()
        while requests.pending and requests.deliver():
            pass
        self.proposals.send_queued()
        if not self.waiting:
            self.set_waiting(True)
            self.on_database_changed()  # it may have, without a HEAD frame
        if self.quarantined != bool(self.counters.get(QUARANTINE)):
            self.update_quarantine()
        if self.quarantined:
            self.refuse_reads()
        elif view.reader is not None:
            self.serve_from_database()
        if requests.pending and requests.deliver():
            self.turns.soon()
        if not self.has_waiting_clients():
            self.set_waiting(False)
        blocked = self.writers.flush()
        self.will_flush = False
        self.http2.flush()
        if self.stages.asleep and (self.proposals.open or self.reads.reads_waiting):
            self.stages.wake()
        if proposer.overloaded != self.accounts.overloaded:
            self.http2.hold(proposer.overloaded)
        if proposer.release_waiting():
            self.turns.soon()
        elif blocked:
            self.turns.later(BLOCKED_SECONDS)
        if armed:
            hit("flushed")

    def has_waiting_clients(self) -> bool:
        """Return whether any commit may let this gateway send something. A write needs only its
        own commit, which brings a RESULTS frame."""
        return bool(
            self.reads.reads_waiting
            or not self.watching.watches.idle
            or self.keep_alives.calls.open_count
            or len(self.compactions)
        )

    def set_waiting(self, waiting: bool) -> None:
        """Tell the applier, and through consensus the leader, whether commits are urgent here."""
        self.waiting = waiting
        self.counters.set_bit(WAITING, self.start.number, waiting)

    def serve_from_database(self) -> None:
        """Do the part of a turn that needs a snapshot of the database."""
        view = self.view
        self.reading.serve()
        if len(self.compactions):
            self.compactions.turn(view.snapshot())
        if self.hashes.queue:
            self.hashes.turn()
        if self.keep_alives.calls.wants_turn:
            self.keep_alives.turn()
        if not self.watching.watches.idle:
            self.watching.turn()
        if view.is_open:
            view.end_snapshot()

    # --- quarantine -----------------------------------------------------------------------------

    def update_quarantine(self) -> None:
        """Enter or leave quarantine. Open proposals get their results from the new database."""
        if self.quarantined == bool(self.counters.get(QUARANTINE)):
            return
        self.quarantined = not self.quarantined
        self.availability.update()
        if self.quarantined:
            self.proposals.give_up(Code.UNAVAILABLE)
            self.view.close()
            self.serve()  # don't wait for the session, which can't open before the repair
            log.warning("clients are refused: this member is in quarantine")
        else:
            log.warning("clients are served again: the database has been replaced")

    def refuse_reads(self) -> None:
        """Fail all requests that need the database, including those served in part."""
        self.compactions.refuse_all(Code.UNAVAILABLE)
        self.hashes.refuse_all(Code.QUARANTINED)
        self.keep_alives.calls.refuse_all(Code.QUARANTINED)
        self.reading.refuse_all(Code.QUARANTINED)

    # --- consensus ------------------------------------------------------------------------------

    def on_consensus_up(self) -> None:
        """Resend what the previous consensus may have lost. The next turn resends READ_INDEX."""
        self.proposals.send_again()
        self.keep_alives.send_again()
        if not self.session_requested:
            self.open_session()

    def on_consensus_down(self) -> None:
        self.reading.requested = self.leader_known = False
        self.cluster.reported_leader = 0
        self.member.changes.finish_all(Code.UNAVAILABLE, 0)
        self.turns.soon()

    def on_consensus(self, message: Message) -> None:
        kind, payload = message.kind, message.payload
        if kind == _READ_INDEX_OK:
            self.reading.on_read_index(payload)
        elif kind == Frame.REFUSED:
            self.proposals.on_refused(payload)
        elif kind == Frame.LEADER:
            self.on_leader(Leader.decode(payload))
        elif kind == Frame.MEMBERS:
            self.cluster.on_members(payload)
            self.proposer.write_format(self.cluster.format)
            self.availability.update()
            self.maybe_ready()
        elif kind == Frame.MEMBER_CHANGED:
            self.member.on_changed(MemberChanged.decode(payload))
        elif kind in LEASE_RESPONSES:
            self.keep_alives.calls.on_response(payload)

    def on_leader(self, leader: Leader) -> None:
        """Record the leader, and resend the requests that the previous one may have lost."""
        self.cluster.reported_leader = leader.member
        if leader.member:
            self.http2.set_leader(True)  # accept watches again immediately
            if self.leader_known:
                self.proposals.on_leader(is_new=leader != self.last_leader)
                self.keep_alives.send_again()
            self.last_leader = leader
        self.leader_known = True

    # --- the applier ----------------------------------------------------------------------------

    def on_applier_up(self) -> None:
        """Open the new applier's database.

        The applier may not know this gateway yet, so proposals are resent later: in `on_applier`,
        when the first HEAD frame arrives.
        """
        self.update_quarantine()
        if not self.quarantined:
            self.view.open()
        self.applier_ready = False

    def on_applier_down(self) -> None:
        detail = b"the applier exited during the defragmentation: try again"
        self.member.defrags.finish_all(Code.UNAVAILABLE, detail)
        self.turns.soon()

    def on_applier(self, message: Message) -> None:
        if message.kind == _RESULTS:
            self.will_flush = True  # the link runs a turn after its frames
            self.on_database_changed()
            self.proposals.on_results(message.payload)
            if self.proposer.session_ended:
                log.warning("the gateway is restarting: its session or outcomes were evicted")
                self.failed = True
                self.loop.stop()
            if self.watching.watches.idle:
                # No watch events have to go first, so the responses can be sent now.
                self.writers.flush()
                self.http2.flush()
            self.proposals.forget_finished()
            if armed:
                hit("results")
        elif message.kind == Frame.HEAD:
            self.on_database_changed()
            _, _, _, generation = Head.numbers.unpack(message.payload)
            if generation != self.view.generation:
                self.view.open()
            self.view.drop_flushed_tables()
            if not self.applier_ready:
                # From now on the applier sends results to this gateway. Resending recovers any
                # earlier results from the sessions' windows.
                self.applier_ready = True
                self.proposals.send_again()
        elif message.kind == Frame.INSTALLED:
            # The snapshot may cover open proposals, whose entries this member will never apply.
            self.proposals.send_again()
        elif message.kind == Frame.DEFRAGGED:
            self.member.on_defragmented(message.payload)

    def on_database_changed(self) -> None:
        """Make sure that this turn sees the change."""
        self.watching.has_work = True
        if self.view.is_open:
            self.view.end_snapshot()

    # --- housekeeping ---------------------------------------------------------------------------

    def tick(self) -> None:
        """Handle timeouts. Called once a second."""
        self.proposals.tick(self.availability.session_ready)
        self.reading.tick()
        self.keep_alives.tick()
        self.slow_log.flush()
        if self.counters.get(QUARANTINE) and not self.quarantined:
            self.turns.soon()  # an applier that can't write its quarantine file sends no frame

    def on_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Close the connection whose callback has failed. After any other error, shared state may
        be broken, so the gateway exits and the supervisor starts a new one."""
        error = context.get("exception") or RuntimeError(context["message"])
        if "transport" in context:
            connection_errors.report(error)
            if context["transport"] is not None:
                context["transport"].abort()
            return
        log.critical("the gateway is exiting after an unexpected error", exc_info=error)
        self.failed = True
        loop.stop()

    def stop(self) -> None:
        """Finish the accepted requests, for at most DRAIN_SECONDS, and then stop the loop."""
        if self.stopping:
            return
        self.stopping = True
        for hook in self.turns.on_drain:
            hook()
        deadline = self.loop.time() + DRAIN_SECONDS

        def drained() -> None:
            self.pump()
            busy = any(is_busy() for is_busy in self.turns.busy)
            pending = self.proposals.open or self.reading.queue.reads_waiting
            if (busy or pending) and self.loop.time() < deadline:
                self.loop.call_later(0.005, drained)
                return
            self.counters.set(READING + self.start.number, 0)
            self.slow_log.flush()
            self.native.stop()
            self.loop.stop()

        drained()


def main(start: Start) -> None:
    """Run a gateway process until it stops."""
    set_up_child("gateway", start)
    loop = uvloop.new_event_loop()
    asyncio.set_event_loop(loop)
    gateway = Gateway(start, loop)
    loop.add_signal_handler(signal.SIGTERM, gateway.stop)
    loop.set_exception_handler(gateway.on_exception)
    gateway.run()
    loop.run_forever()
    if gateway.failed:
        sys.exit(1)
    gateway.consensus.close()
    gateway.applier.close()
    gateway.native.close()
