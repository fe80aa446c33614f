"""The real gateway, with simulated links and clients.

Its turns, its handling of frames and the whole path of reads and writes are the product's. It has
no ports. Its invariants are checked after every turn.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from kvnode._core.shared.counters import COMMIT, SOLE, STORED_MAX
from kvnode.base.codes import Code
from kvnode.net.frames import Defragged, Frame, ProcessHello, ProcessRole, ReadIndex, ReadIndexOk
from kvnode.net.link import LinkMessage
from kvnode.server.gateway import gateway as real
from kvnode.server.gateway.cluster_view import ClusterView
from kvnode.server.gateway.readiness import Readiness
from kvnode.server.gateway.requests.paths import create_paths
from kvnode.server.gateway.turns import TurnScheduler
from kvnode.server.process import ProcessContext
from tests.ext.local_clients import LocalClients
from tests.sim.clients import LOG_IN_AGAIN, TRY_AGAIN, Operation
from tests.sim.links import Party, Server
from tests.sim.readers import View
from tests.sim.users import Users
from tests.sim.watchers import Hub
from tests.sim.world import SECOND, Crashed
from tests.support.checkers.wakeups import unscheduled_work

if TYPE_CHECKING:
    from tests.sim.member import Member

TIMEOUT_SECONDS = 2.0  # of a request; lowered, so that many faults outlast it
NEARLY_FULL_EVERY = 16  # these writes have a quota that only small puts fit into
NEARLY_FULL_BYTES = 200
NOT_DONE = (Code.NO_SPACE, Code.QUARANTINED, Code.NOT_FOR_LEARNER)
"""A refusal with one of these codes promises that the request is never executed."""
NO_ANSWER = (Code.UNAVAILABLE, Code.TIMEOUT, Code.NO_LEADER)

Reply = Callable[[int, bytes], None]


@dataclass
class Timer:
    call: Callable[[], object] | None

    def cancel(self) -> None:
        self.call = None

    def fire(self) -> None:
        if self.call is not None:
            self.call()


class Loop:
    """The part of asyncio's loop that a gateway uses, on its member's clock."""

    def __init__(self, host: Member) -> None:
        self.host = host

    def time(self) -> float:
        return self.host.own_clock() / SECOND

    def call_soon(self, call: Callable[[], object]) -> Timer:
        return self.call_later(0, call)

    def call_later(self, seconds: float, call: Callable[..., object], *arguments: object) -> Timer:
        timer, host = Timer(partial(call, *arguments)), self.host
        host.later(int(seconds * SECOND / host.rate) + host.sim.world.between(10, 200), timer.fire)
        return timer

    def stop(self) -> None:
        """The gateway has lost its session, and the supervisor starts a new one."""

        def restart() -> None:
            self.host.crash(power=False, alone=True)
            self.host.sim.restart_later(self.host, power_lost=False)

        self.host.sim.world.faults["exit of a gateway without its session"] += 1
        raise Crashed(restart)


class Link(Party):
    """Replaces a `ReconnectingLink`. Frames arrive in order, and wait while it is `stalled`."""

    server: Server

    def __init__(self, gateway: Gateway, on_message: Callable[[LinkMessage], None]) -> None:
        super().__init__("gateway")
        self.gateway = gateway
        self.on_message = on_message
        self.inbox: list[LinkMessage] = []
        self.stalled = False
        self.applied_at_request: dict[int, int] = {}
        """For each request of a read index, the last index that any member had applied."""

    def connect(self, server: Server) -> None:
        self.server = server
        self.send(
            Frame.HELLO, ProcessHello(ProcessRole.GATEWAY, 1, self.gateway.incarnation).encode()
        )

    def send(self, kind: int, *parts: bytes) -> bool:
        payload = b"".join(parts)
        if kind == Frame.READ_INDEX:
            (number,) = ReadIndex.numbers.unpack(payload)
            self.applied_at_request[number] = self.gateway.host.sim.checks.last_applied
        self.server.arrive(self, kind, payload)
        return True

    def take(self, kind: int, payload: bytes) -> None:
        host = self.gateway.host
        if host.gateway is not self.gateway:
            return
        if kind == Frame.READ_INDEX_OK:
            number, index = ReadIndexOk.numbers.unpack(payload)
            host.sim.checks.on_read_index(host, index, self.applied_at_request[number])
        if kind == Frame.DEFRAGGED and not Defragged.decode(payload).code:
            host.sim.world.faults["defragmentation completed"] += 1
        if not self.inbox:
            self.gateway.loop.call_soon(self.on_readable)
        self.inbox.append(LinkMessage(self, kind, payload))

    def resume(self) -> None:
        self.stalled = False
        self.gateway.loop.call_soon(self.on_readable)

    def on_readable(self) -> None:
        # A frame can reach a killed gateway while its member restarts, so `take` can't drop it.
        if self.gateway.host.gateway is not self.gateway:
            return
        if not self.stalled:
            messages, self.inbox = self.inbox, []
            for message in messages:
                self.on_message(message)
            self.gateway.turns.now()


class KnownCluster(ClusterView):
    """The real view of the cluster, without its look at the machine's clock."""

    def leader(self) -> int:
        return self.reported_leader


class CheckedGateway(real.Gateway):
    host: Member

    def turn(self) -> None:
        super().turn()
        self.check_invariants()

    def check_invariants(self) -> None:
        """Unlike the compiled `check`, this shows in a stack, so profiles can leave it out."""
        self.check()
        if self.turns.due is None:
            self.host.sim.world.check_no_work(f"the gateway of {self.host.id}", self.pump)


class Gateway:
    """Replaces `GatewayProcess`. It starts and exits with the consensus of its member, `host`."""

    def __init__(self, host: Member, context: ProcessContext) -> None:
        self.host = host
        self.world = host.sim.world
        self.context = context
        self.loop: Any = Loop(host)
        self.incarnation = 1 << 40 | host.starts << 16 | host.id
        self.counters = host.counters
        self.turns = TurnScheduler(self.loop, lambda: self.real.turn())
        self.cluster = KnownCluster(context, host.counters)
        self.cluster.timeout = TIMEOUT_SECONDS
        self.consensus: Any = Link(self, lambda message: self.real.on_consensus(message))
        self.applier: Any = Link(self, lambda message: self.real.on_applier(message))
        self.view = View(host)
        self.hub: Any = Hub(host)
        self.paths = create_paths(
            context,
            incarnation=self.incarnation,
            turns=self.turns,
            cluster=self.cluster,
            view=self.view,
            consensus=self.consensus,
            applier=self.applier,
        )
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
            on_session_lost=self.loop.stop,
        )
        self.real.host = host
        self.clients = LocalClients()
        self.paths.writers.add(self.clients)
        self.users: Any = Users(self) if host.sim.accounts is not None else None
        self.writes = 0
        self.leader_since = self.world.now

    @property
    def has_database(self) -> bool:
        """False from the start of a quarantine until an applier has opened the new database."""
        return self.view.store is not None

    def run(self) -> None:
        """Connects to consensus and to the applier."""
        self.consensus.connect(self.host.server)
        self.real.on_consensus_up()
        self.connect_to_applier()
        self.turns.every(real.TICK_SECONDS, self.tick)

    def connect_to_applier(self) -> None:
        assert self.host.applier is not None
        self.applier.inbox.clear()  # the previous applier's last frames are lost
        self.applier.connect(self.host.applier.server)
        self.real.on_applier_up()

    def tick(self) -> None:
        self.real.tick()
        if work := unscheduled_work(self.real):
            raise self.host.sim.violated(f"a gateway sleeps although it has {work[0]}")
        self.hub.has_work = True  # for progress notifications and slow watchers
        self.turns.soon()

    # --- clients --------------------------------------------------------------------------------

    def request(self, operation: Operation, reply: Reply, token: bytes) -> None:
        """Handles one attempt of a client's operation, as the native port would."""
        if self.paths.availability.closed:
            reply(TRY_AGAIN, b"")
        elif self.users is None:
            self.execute(operation, reply, 0)
        else:
            self.users.admit(token, partial(self.execute, operation, reply), reply)

    def execute(self, operation: Operation, reply: Reply, user: int) -> None:
        request, counters, checks = operation.request, self.counters, self.host.sim.checks
        attempt = (self.incarnation, operation.session, operation.sequence)

        def done(code: int, refused: bool, body: bytes) -> None:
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
        if operation.sequence:
            checks.open_attempts[attempt] += 1
            self.host.sim.late_writes.on_read(self.host, operation)
            self.writes += 1
            if self.writes % NEARLY_FULL_EVERY == 0:
                counters.set(STORED_MAX, self.host.machine.stored_bytes + NEARLY_FULL_BYTES)
        elif not operation.serializable and counters.get(COMMIT) & SOLE:
            self.host.sim.sole_reads += 1
        self.clients.send(
            self.paths.dispatcher,
            request.kind,
            request.encode(),
            user,
            operation.session,
            operation.sequence,
            done,
            is_wanted=lambda: not operation.is_cancelled,
        )
        counters.set(STORED_MAX, stored_max)
        self.turns.soon()

    def served_index(self) -> int:
        """Returns the applied index of the snapshot that is answering reads."""
        reader = self.view.reader
        return reader.applied_index if reader is not None else 0
