"""The real gateway, with simulated links and clients.

Its turns, its handling of frames and the whole path of reads and writes are the product's. It has
no ports. Its invariants are checked after every turn.

A member has one to four. Each can be killed, paused or slowed alone, and outlives a crash of
consensus or of the applier.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from kvnode._core.mvcc.range_reader import RangeReader
from kvnode._core.shared.counters import COMMIT, QUARANTINE, SOLE, STORED_MAX
from kvnode._core.shared.work import replace_time
from kvnode.base import failpoint
from kvnode.base.codes import Code, Kind
from kvnode.net.frames import (
    Frame,
    LeaseAnswer,
    LeaseQuery,
    ProcessHello,
    ProcessRole,
    ProposalRefusal,
    ReadIndex,
    ReadIndexOk,
    split_deadline,
)
from kvnode.net.link import GONE, LinkMessage
from kvnode.proto.rpc_pb2 import RangeRequest
from kvnode.server.consensus.leases.routing import ANSWER_FRAMES
from kvnode.server.gateway import gateway as real
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.leases.lease_service import LEASE_RESPONSES
from kvnode.server.gateway.member.paths import create_paths
from kvnode.server.gateway.member.readiness import Readiness
from kvnode.server.gateway.shutdown import Shutdown
from kvnode.server.process import ProcessContext
from tests.ext.local_clients import LocalClients
from tests.oracle.requests import UserChange
from tests.sim import compactions
from tests.sim.clients import LOG_IN_AGAIN, TRY_AGAIN, Operation
from tests.sim.effects import Effect
from tests.sim.gateway_loop import GatewayLoop
from tests.sim.links import Party, Server
from tests.sim.readers import View
from tests.sim.users import Users
from tests.sim.watchers import Hub
from tests.sim.world import MS, SECOND, Crashed
from tests.support.checkers.wakeups import unscheduled_work

if TYPE_CHECKING:
    from tests.sim.member import Member

TIMEOUT_SECONDS = 2.0  # of a request; lowered, so that many faults outlast it
NEARLY_FULL_EVERY = 16  # these writes have a quota that only small puts fit into
NEARLY_FULL_BYTES = 200
NOT_DONE = (Code.NO_SPACE, Code.QUARANTINED, Code.NOT_FOR_LEARNER, Code.REMOVED)
"""A refusal with one of these codes promises that the request is never executed."""
NO_ANSWER = (Code.UNAVAILABLE, Code.TIMEOUT, Code.NO_LEADER, Code.STOPPED)
SERIALIZABLE = RangeRequest(serializable=True).SerializeToString()  # appended to a Range

Reply = Callable[[int, bytes], None]


class Connection(Party):
    """One connection of a `Link`, as the server at its other end sees it."""

    def __init__(self, link: Link, server: Server) -> None:
        super().__init__("gateway")
        self.link = link
        self.server = server

    def take(self, kind: int, payload: bytes) -> None:
        if self.link.connection is self:
            self.link.take(LinkMessage(self, kind, payload))


class Link:
    """Replaces a `ReconnectingLink`. Frames arrive in order, and wait while it is `stalled`.

    `find_server` returns None while the other process is down.
    """

    def __init__(self, gateway: Gateway, find_server: Callable[[], Server | None]) -> None:
        self.gateway = gateway
        self.find_server = find_server
        self.connection: Connection | None = None
        self.inbox: list[LinkMessage] = []
        self.stalled = False
        self.applied_at_request: dict[int, int] = {}
        """For each request of a read index, the last index that any member had applied."""
        self.applied_at_lease_request: dict[int, int] = {}  # the same, by token

    def connect(
        self,
        on_message: Callable[[LinkMessage], None],
        on_up: Callable[[], None],
        on_down: Callable[[], None],
    ) -> None:
        self.on_message, self.on_up, self.on_down = on_message, on_up, on_down
        self._try_to_connect()

    def _try_to_connect(self) -> None:
        server = self.find_server()
        if self.connection is None and server is not None:
            self.connection = Connection(self, server)
            self.send(Frame.HELLO, self.gateway.hello.encode())
            self.on_up()
            self.gateway.turns.now()

    def send(self, kind: int, *parts: bytes) -> bool:
        if self.connection is None:
            return False
        payload = b"".join(parts)
        if kind == Frame.READ_INDEX:
            (number,) = ReadIndex.numbers.unpack(payload)
            self.applied_at_request[number] = self.gateway.host.sim.checks.last_applied
        elif kind in ANSWER_FRAMES:
            sim, (_, query) = self.gateway.host.sim, split_deadline(payload)
            token = LeaseQuery.decode(query).token
            self.applied_at_lease_request.setdefault(token, sim.checks.last_applied)
            sim.leases.on_request(self.gateway.host, kind, query)
        elif kind == Frame.PROPOSE:
            self.gateway.host.sim.late_writes.on_proposed(self.gateway, split_deadline(payload)[1])
        self.connection.server.arrive(self.connection, kind, payload)
        return True

    def take(self, message: LinkMessage) -> None:
        host = self.gateway.host
        if message.kind == Frame.READ_INDEX_OK:
            number, index = ReadIndexOk.numbers.unpack(message.payload)
            host.sim.checks.on_read_index(host, index, self.applied_at_request[number])
        elif message.kind in LEASE_RESPONSES:
            answer = LeaseAnswer.decode(message.payload)
            host.sim.leases.check_lessor(answer.index, self.applied_at_lease_request[answer.token])
        elif message.kind == Frame.REFUSED:
            is_late = ProposalRefusal.decode(message.payload).code == Code.TIMEOUT
            host.sim.world.count(Effect.EXPIRED_PROPOSAL if is_late else Effect.REFUSED_PROPOSAL)
        if not self.inbox:
            self.gateway.loop.on_input(self.on_readable)
        elif self.gateway.loop.is_slow:
            host.sim.world.count(Effect.GATEWAY_QUEUE)
        self.inbox.append(message)

    def resume(self) -> None:
        self.stalled = False
        self.gateway.loop.on_input(self.on_readable)

    def on_readable(self) -> None:
        if self.stalled:
            return
        messages, self.inbox = self.inbox, []
        for message in messages:
            if message.kind == GONE:
                self.connection = None
                self.on_down()
                self.gateway.loop.call_soon(self._try_to_connect)
                return
            if message.kind == Frame.READ_INDEX_OK:
                number, _ = ReadIndexOk.numbers.unpack(message.payload)
                if number < self.gateway.paths.reads.request_number:
                    self.gateway.world.count(Effect.LATE_READ_INDEX)
            elif message.kind == Frame.RESULTS:
                self.gateway.host.sim.late_writes.on_results(self.gateway)
            self.on_message(message)
        self.gateway.turns.now()

    def on_server_start(self) -> None:
        """Makes the next attempt to connect. A real link polls, which would only slow the run."""
        self.gateway.loop.call_soon(self._try_to_connect)

    def on_server_exit(self) -> None:
        """Reports the exit of the other process. Its last frames may be lost."""
        if self.connection is not None and all(message.kind != GONE for message in self.inbox):
            del self.inbox[self.gateway.world.between(0, len(self.inbox) + 1) :]
            self.connection.take(GONE, b"")

    def lose_frames(self) -> None:
        self.inbox = [message for message in self.inbox if message.kind == GONE]

    def close(self) -> None:
        if self.connection is not None:
            self.connection.server.gone(self.connection)
            self.connection = None


class KnownCluster(ClusterView):
    """The real view of the cluster, without its look at the machine's clock."""

    def leader(self) -> int:
        return self.reported_leader


class CheckedGateway(real.Gateway):
    host: Member
    applier: Link

    def turn(self) -> None:
        has_earlier_snapshot = self.view.has_snapshot
        super().turn()
        self.check_invariants(has_earlier_snapshot)

    def check_invariants(self, had_earlier_snapshot: bool) -> None:
        """Unlike the compiled `check`, this shows in a stack, so profiles can leave it out."""
        self.check()
        # A snapshot from before the turn, such as that of a Status call, may lack a step of GC.
        # The gateway won't sleep if the HEAD frame for that step has arrived (its invariant 3).
        if had_earlier_snapshot and any(frame.kind == Frame.HEAD for frame in self.applier.inbox):
            return
        if self.turns.due is None and self.turns.timer is None:
            self.host.sim.world.check_no_work(f"the gateway of {self.host.id}", self.pump)


class Gateway:
    """Replaces `GatewayProcess`, for one run of a gateway of the member `host`."""

    def __init__(self, host: Member, context: ProcessContext) -> None:
        self.host = host
        self.world = host.sim.world
        self.context = context
        self.number = context.number
        self.loop: Any = GatewayLoop(host, self.guard, stall_seconds=TIMEOUT_SECONDS + 0.01)
        self.incarnation = next(host.sim.gateway_incarnations)
        self.hello = ProcessHello(ProcessRole.GATEWAY, 1, self.incarnation, number=self.number)
        self.counters = host.counters
        self.turns = TurnScheduler(self.loop, lambda: self.real.turn())
        self.cluster = KnownCluster(context, host.counters)
        self.cluster.timeout = TIMEOUT_SECONDS
        self.consensus: Any = Link(self, lambda: host.server if host.up else None)
        self.applier: Any = Link(self, host.applier_server)
        self.view = View(host, self.number)
        self.hub: Any = Hub(self)
        self.paths = create_paths(
            context,
            incarnation=self.incarnation,
            turns=self.turns,
            cluster=self.cluster,
            view=self.view,
            consensus=self.consensus,
            applier=self.applier,
        )
        self.paths.admission.newest = self.newest
        readiness = Readiness(
            context, self.incarnation, self.turns, self.cluster, self.paths, on_ready=lambda: None
        )
        self.real = CheckedGateway(
            turns=self.turns,
            cluster=self.cluster,
            view=self.view,
            paths=self.paths,
            watches=self.hub,
            ports=None,
            readiness=readiness,
            on_session_lost=self.on_session_lost,
            on_removed=lambda: self.shutdown.drain(),
        )
        self.real.host, self.real.applier = host, self.applier
        self.clients = LocalClients()
        self.paths.writers.add(self.clients)
        self.users: Any = Users(self) if host.sim.accounts is not None else None
        self.writes = 0
        self.served_index = 0  # in a read's `reply`: the applied index at which the read began
        self.shutdown = Shutdown(self.turns, on_drained=lambda: None)
        self.turns.drain_while(self.paths.has_open_requests)

    @property
    def has_database(self) -> bool:
        """False from the start of a quarantine until an applier has opened the new database."""
        return self.view.store is not None

    @property
    def is_serving(self) -> bool:
        return self.paths.availability.session_ready and not self.shutdown.draining

    def run(self) -> None:
        """Connects to consensus and to the applier."""
        gateway = self.real
        self.consensus.connect(
            gateway.on_consensus, gateway.on_consensus_up, gateway.on_consensus_down
        )
        self.applier.connect(gateway.on_applier, gateway.on_applier_up, gateway.on_applier_down)
        self.turns.every(real.TICK_SECONDS, self.tick)

    def guard(self, call: Callable[[], object]) -> None:
        """Runs `call` with the member's failpoint armed, and ends a gateway that has drained."""
        crash_at = self.host.crash_at
        if crash_at is not None:
            failpoint.put(crash_at[0], partial(self.crash, crash_at[0], alone=crash_at[2]))
        if self.host.has_cold_cache:
            replace_time(self.host.sim.slow_work_clock)
        try:
            call()
        finally:
            failpoint.armed.clear()
            replace_time(None)
        if self.loop.is_stopped:
            self.host.lose_gateway(self)
        elif self.host.has_cold_cache and self.paths.reads.queue.long_reads:
            self.host.has_cold_cache = False
            hangs = self.world.chance(0.1)  # for longer than garbage collection waits
            self.loop.pause_now(45 * SECOND if hangs else self.world.between(MS, 2 * SECOND))

    def crash(self, point: str, alone: bool) -> bool:
        """Kills this gateway, or its whole member, at a failpoint."""
        if not alone:
            return self.host.point(point)
        self.host.crash_at = None
        self.world.faults[f"crash of a gateway at {point}"] += 1
        raise Crashed(partial(self.host.lose_gateway, self))

    def on_session_lost(self) -> None:
        self.world.faults["exit of a gateway without its session"] += 1
        raise Crashed(partial(self.host.lose_gateway, self))

    def exit(self) -> None:
        """Ends the process, without any cleanup in shared memory."""
        self.loop.stop()
        self.consensus.close()
        self.applier.close()
        self.hub.close()
        self.view.close()

    def tick(self) -> None:
        self.real.tick()
        if work := unscheduled_work(self.real):
            raise self.host.sim.violated(f"a gateway sleeps although it has {work[0]}")
        self.hub.has_work = True  # for progress notifications and slow watchers
        self.turns.soon()

    # --- clients --------------------------------------------------------------------------------

    def request(self, operation: Operation, reply: Reply, token: bytes) -> None:
        """Handles one attempt of a client's operation, as the native port would."""
        self.admit(token, partial(self.execute, operation, reply), reply)

    def ask_lessor(self, kind: Kind, body: bytes, reply: Reply, token: bytes) -> None:
        def submit(user: int) -> None:
            on_answer = self.expect_answer(kind)

            def done(code: int, response: bytes) -> None:
                on_answer(code)
                reply(code, response)

            self.paths.leases.calls.submit(kind, body, done, user)

        self.admit(token, submit, reply)

    def expect_answer(self, kind: int) -> Callable[[int], None]:
        """Returns what to call with the code of an accepted request's answer."""
        planned = self.host.sim.planned
        return planned.on_accepted(self, Kind(kind)) if planned else lambda code: None

    def status(self, sent_at_arrival: int) -> None:
        """Opens the turn's snapshot, as `LocalMember.header` does for Status and other calls."""
        reader = self.newest()
        if not isinstance(reader, Code):
            self.host.sim.member_order.on_read(
                self.host, "Status", reader.revision, sent_at_arrival
            )

    def newest(self) -> RangeReader | Code:
        """Replaces `Authenticator.newest`."""
        if self.counters.get(QUARANTINE) or not self.has_database:
            return Code.UNAVAILABLE
        self.turns.soon()
        return self.view.snapshot()

    def admit(self, token: bytes, proceed: Callable[[int], None], reply: Reply) -> None:
        """Calls `proceed` with the token's user, or replies with a refusal."""
        if self.paths.availability.closed:
            reply(TRY_AGAIN, b"")
        elif self.users is None:
            proceed(0)
        else:
            self.users.admit(token, proceed, reply)

    def execute(self, operation: Operation, reply: Reply, user: int) -> None:
        request, counters, checks = operation.request, self.counters, self.host.sim.checks
        attempt = (self.incarnation, operation.session, operation.sequence)
        read_at: list[int] = []
        on_answer = self.expect_answer(request.kind)

        def done(code: int, refused: bool, body: bytes) -> None:
            on_answer(code)
            compactions.check_response(self.host, operation, code, body)
            if operation.sequence:
                self.count_write(operation, code, refused)
            elif code == Code.COMPACTED:
                code = TRY_AGAIN
            else:
                self.served_index = read_at[0] if read_at else self.snapshot_index()
            if refused and code in NOT_DONE:
                checks.open_attempts[attempt] -= 1
            if code in NO_ANSWER or (refused and code in NOT_DONE):
                code = TRY_AGAIN
            elif refused and code == Code.INVALID_AUTH_TOKEN and operation.sequence:
                code = LOG_IN_AGAIN  # the session has ended with its user's login
            reply(code, body)

        if operation.opens_session:
            self.paths.own.propose(
                request.kind, request.encode(), lambda code, body: done(code, True, body), user
            )
            return
        stored_max = counters.get(STORED_MAX)
        is_nearly_full = False
        if operation.sequence:
            checks.open_attempts[attempt] += 1
            self.host.sim.late_writes.on_read(self, operation)
            self.writes += 1
            is_nearly_full = self.writes % NEARLY_FULL_EVERY == 0 and not self.host.sim.planned
            if is_nearly_full:
                counters.set(STORED_MAX, self.host.machine.stored_bytes + NEARLY_FULL_BYTES)
        elif not operation.serializable and counters.get(COMMIT) & SOLE:
            self.world.count(Effect.SOLE_VOTER_READ)
        self.clients.send(
            self.paths.dispatcher,
            request.kind,
            request.encode() + (SERIALIZABLE if operation.serializable else b""),
            user,
            operation.session,
            operation.sequence,
            done,
            is_wanted=lambda: not operation.is_cancelled,
            on_read=lambda: read_at.append(self.snapshot_index()),
        )
        counters.set(STORED_MAX, stored_max)
        if is_nearly_full and (leader := self.host.sim.leader()):
            leader.counters.set(STORED_MAX, 0)  # until its next report, it raises no write's quota
        self.turns.soon()

    def count_write(self, operation: Operation, code: int, refused: bool) -> None:
        if self.clients.has_waited:
            self.world.count(Effect.QUEUED_WRITE)
        if code == Code.TIMEOUT:
            self.world.count(Effect.WRITE_TIMEOUT)
        elif code == Code.NO_SPACE and refused:
            self.world.count(Effect.DISK_FULL_REFUSAL)
        elif code == Code.NO_SPACE and self.host.consensus.quota.raised:
            self.world.count(Effect.NOSPACE_REFUSAL)
        elif not code and isinstance(operation.request, UserChange):
            self.world.count(Effect.USER_CHANGE)

    def snapshot_index(self) -> int:
        """Returns the applied index of the snapshot that is answering reads."""
        reader = self.view.reader
        return reader.applied_index if reader is not None else 0
