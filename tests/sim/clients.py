"""Simulated clients, which record their requests and responses in a history.

A client has a session and runs one operation at a time. A write that times out or is refused is
retried at a random member with the same (session, sequence), and must be executed only once. Such a
read is abandoned. Sometimes a client abandons a write too, and goes on in a new session, like a
program that is run again. The old session's deduplication window then can't stop that write.

Between two requests, a client often moves to another gateway of its member, as one with a pool of
connections does.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from kvnode.base.codes import Code
from tests.oracle.requests import (
    Compact,
    Compare,
    Delete,
    LeaseGrant,
    LeaseRevoke,
    Put,
    Range,
    Request,
    SessionOpen,
    Txn,
)
from tests.sim.lease_holders import Holder
from tests.sim.member_order import revision_of
from tests.sim.world import MS, SECOND
from tests.support.crc_collisions import with_same_crc

if TYPE_CHECKING:
    from tests.sim.gateway import Gateway
    from tests.sim.member import Member
    from tests.sim.simulation import Simulation

KEYS = [b"a", b"b", b"c", b"p/1", b"p/2", b"p/3", b"q" * 600]
COUNTERS = [b"n/1", b"n/2"]
CREATE, VALUE, EQUAL = 2, 4, 0  # Compare.target, Compare.result
LARGE_BYTES = 12 << 10  # more than the smallest memtable holds
TIMEOUT_US = 900 * MS
RETRY_US = 100 * MS
STATUS_CHANCE = 0.3  # before each operation
MOVE_CHANCE = 0.5  # of each attempt, that it may go to another gateway
LOG_IN_AGAIN = -1
"""The response code for a request that the gateway dropped because it did not know the user."""
TRY_AGAIN = -2
"""The response code for a request that this member can't serve now."""


@dataclass
class Operation:
    """One operation in the history.

    `end` is None if no response arrived. `revision` comes from the response header. `index` is the
    log index that executed a write, or the applied index at which a read was served.
    """

    client: int
    sequence: int  # 0 for a read
    request: Request
    serializable: bool
    start: int
    end: int | None = None
    code: int = 0
    body: bytes = b""
    member: int = 0
    revision: int = 0
    session: int = 0
    user: int = 0
    index: int = 0
    last_arrival: int = 0
    """When its last attempt reached a member, which may have been frozen."""
    has_deadline: bool = True
    """False if it reached a single member, which has no request timeout."""
    is_abandoned: bool = False
    is_cancelled: bool = False
    """It is abandoned, and the members can see that, as with gRPC."""

    @property
    def opens_session(self) -> bool:
        return isinstance(self.request, SessionOpen)


class Client:
    """A closed-loop client that pauses between operations."""

    give_up_chance = 0.2  # after each attempt of a write that fails

    def __init__(self, sim: Simulation, number: int) -> None:
        self.sim = sim
        self.number = number
        self.name = f"client {number}"
        self.session = 1000 + number
        self.ready = False
        self.sequence = 0
        self.attempt = 0
        self.known: dict[bytes, bytes] = {}
        self.current: Operation | None = None
        self.member = sim.pick()
        self.gateway_number = sim.pick_gateway()
        self.stays_until = 0
        self.token = b""
        self.user = 0
        self.holder: Holder | None = None  # of its latest lease
        self.burst: list[tuple[Member, Request]] = []
        self.burst_at = 0

    def plan_burst(self, member: Member, at: int, requests: list[Request]) -> None:
        """Makes the client send `requests` to `member` without pauses, from the time `at` on."""
        if not self.burst:
            self.burst_at = at
        self.burst += [(member, request) for request in requests]

    def stay(self, member: Member, until: int) -> None:
        """Makes the client send only reads, all to `member`, until the given time."""
        self.member, self.stays_until = member, until

    @property
    def stays(self) -> bool:
        return self.sim.world.now < self.stays_until

    def begin(self) -> None:
        """Starts the next operation. The first one opens the session."""
        if not self.ready:
            self.run(SessionOpen(self.session))
            return
        if self.burst:
            self.continue_burst()
            return
        random = self.sim.world.random
        if random.random() < STATUS_CHANCE:
            self.send_beside(lambda gateway, sent_at_arrival: gateway.status(sent_at_arrival))
        roll = random.random()
        if roll < 0.35 or self.stays:
            key = random.choice([*KEYS, *COUNTERS])
            end = b"q" if key == b"p/1" and random.random() < 0.5 else b""
            self.run(Range(key, end, stamps=bool(end)), serializable=random.random() < 0.3)
            return
        self.sequence += 1
        self.run(self.write(roll), sequence=self.sequence)

    def continue_burst(self) -> None:
        if self.sim.world.now < self.burst_at:
            self.sim.world.after(self.burst_at - self.sim.world.now, self.begin)
            return
        member, request = self.burst.pop(0)
        if member.serving_gateways():
            self.member = member
        if isinstance(request, Range):
            self.run(request)
        else:
            self.sequence += 1
            self.run(request, sequence=self.sequence)

    def compaction(self) -> Compact:
        """Returns the compaction of etcd's recipe for maintenance."""
        return Compact(self.sim.revision, physical=self.sim.world.chance(0.7))

    def new_lease(self) -> LeaseGrant:
        """Returns a grant. If it succeeds, this client keeps the lease alive for some time."""
        return self.sim.leases.add_holder(self).grant

    def write(self, roll: float) -> Request:
        random = self.sim.world.random
        if roll < 0.352:
            return Put(random.choice(KEYS), with_same_crc(random.randbytes(LARGE_BYTES)))
        if roll < 0.4:
            return self.use_lease()
        if roll < 0.6:
            key, size = random.choice(KEYS), random.choice([0, 3, 30, 900])
            return Put(key, with_same_crc(random.randbytes(size)))
        if roll < 0.68:
            return Delete(random.choice(KEYS[:4]), b"")
        if roll < 0.70:
            return Delete(b"p/", b"p0")
        if roll < 0.72 and self.sim.revision > 60:
            return (
                self.compaction()
                if roll < 0.71
                else Compact(self.sim.revision - random.randrange(1, 40))
            )
        if roll < 0.9:
            key = random.choice(COUNTERS)
            old = self.known.get(key)
            if old is None:
                compare = Compare(key, CREATE, EQUAL, number=0)
                new = b"1"
            else:
                compare = Compare(key, VALUE, EQUAL, value=old)
                new = str(int(old) + 1).encode()
            return Txn((compare,), (Put(key, new),), (Range(key),))
        key = random.choice(KEYS)
        return Txn(
            (Compare(key, CREATE, EQUAL, number=0),),
            (Put(key, b"created"), Range(key)),
            (Delete(key),),
        )

    def use_lease(self) -> Request:
        """Returns the grant of a lease, a put that attaches a key to it, or its revoke."""
        random, holder = self.sim.world.random, self.holder
        if holder is None or not holder.is_alive:
            return self.new_lease()
        if random.random() < 0.8:
            return Put(random.choice(KEYS), b"leased", holder.grant.lease)
        return holder.revoke()

    def run(self, request: Request, sequence: int = 0, serializable: bool = False) -> None:
        self.current = operation = Operation(
            self.number,
            sequence,
            request,
            serializable,
            self.sim.world.now,
            session=self.session,
            user=self.user,
        )
        if isinstance(request, LeaseGrant):
            self.sim.leases.holders[request.lease].on_grant_sent()
        if not operation.opens_session:
            self.sim.history.append(operation)
        if self.sim.world.chance(0.2) and not self.stays:
            self.member = self.sim.pick()
        self.send(operation)

    def send(self, operation: Operation) -> None:
        sim = self.sim
        self.attempt += 1
        if sim.world.chance(MOVE_CHANCE):
            self.gateway_number = sim.pick_gateway()
        attempt, member, number, token = self.attempt, self.member, self.gateway_number, self.token

        def respond(gateway: Gateway, sent_at_arrival: int, code: int, body: bytes) -> None:
            if not code and isinstance(operation.request, Range):
                sim.member_order.on_read(member, "a read", revision_of(body), sent_at_arrival)
            elif not code:
                sim.member_order.on_response(member, revision_of(body))
            index = 0 if operation.sequence else gateway.served_index
            sim.network.send(
                member.id,
                self.name,
                lambda: self.on_response(operation, attempt, code, body, member.id, index),
            )

        def read(gateway: Gateway, sent_at_arrival: int) -> None:
            gateway.request(operation, partial(respond, gateway, sent_at_arrival), token)

        def arrive() -> None:
            operation.last_arrival = sim.world.now
            member.accept(number, read)

        sim.checks.record(operation.request)
        sim.network.send(self.name, member.id, arrive)
        sim.world.after(TIMEOUT_US, lambda: self.on_timeout(operation, attempt))

    def send_beside(self, read: Callable[[Gateway, int], None]) -> None:
        """Sends a request that is no operation in the history. It is never repeated."""
        member, number = self.member, self.gateway_number
        self.sim.network.send(self.name, member.id, lambda: member.accept(number, read))

    def on_timeout(self, operation: Operation, attempt: int) -> None:
        if self.current is not operation or attempt != self.attempt:
            return
        if not self.stays:
            self.member = self.sim.pick()
        world = self.sim.world
        if operation.sequence and world.chance(self.give_up_chance):
            world.faults["abandoned write"] += 1
            operation.is_abandoned, operation.is_cancelled = True, world.chance(0.5)
            self.leave_session()
        if operation.opens_session or (operation.sequence and not operation.is_abandoned):
            self.sim.retries += 1
            self.send(operation)
        else:
            self.current = None
            if not self.sim.ended:
                self.begin()

    def leave_session(self) -> None:
        """Makes the next operation open a new session."""
        self.session += 100
        self.ready = False

    def on_response(
        self, operation: Operation, attempt: int, code: int, body: bytes, member: int, index: int
    ) -> None:
        if self.current is not operation:
            return
        if code == TRY_AGAIN:
            self.sim.world.after(RETRY_US, lambda: self.on_timeout(operation, attempt))
            return
        if code == Code.OUTCOME_UNKNOWN:
            raise self.sim.violated(
                f"client {self.number}: the outcome of write {operation.sequence} is unknown, "
                "although the client never abandoned it"
            )
        if operation.sequence == 0 and attempt != self.attempt:
            return
        self.current = None
        operation.end, operation.code, operation.body = self.sim.world.now, code, body
        operation.member, operation.index = member, index
        if operation.sequence:
            self.sim.written_at = self.sim.world.now
        if operation.opens_session:
            self.ready = True
        else:
            self.sim.checks.on_response(operation, self.known)
        if isinstance(operation.request, LeaseGrant) and not code:
            self.holder = self.sim.leases.holders[operation.request.lease]
            self.holder.on_granted()
        elif isinstance(operation.request, LeaseRevoke) and not code:
            self.sim.leases.holders[operation.request.lease].on_revoked()
        random = self.sim.world.random
        pause = random.randrange(1, 250) * MS if random.random() < 0.9 else SECOND // 2
        if not self.sim.ended:
            self.sim.world.after(0 if self.burst else pause, self.begin)
