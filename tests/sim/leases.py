"""Checks when leases end, as the Raft log shows it. `lease_holders` checks the responses.

The replay in `checks` verifies which keys a revoke deletes. This module checks when the leader
revokes, always on that leader's own clock:

 - A lease never expires before its TTL has passed since a client sent a request that was answered
   with that TTL (invariant 10 of ARCHITECTURE.md). The time in which the leader could not read
   keep-alives does not count.
 - No checkpoint would let the next leader end it before then.
 - A lease without keep-alives expires within its TTL plus LATE_US_MAX, once the leader is stable
   and commits, and all its gateways run.
"""

import struct
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from kvnode.base.codes import Kind
from kvnode.net.frames import Frame, LeaseQuery
from kvnode.proto import rpc_pb2 as pb
from kvnode.raft.types import Entry
from tests.ext.codec_probe import parse_batch
from tests.oracle.requests import LeaseGrant
from tests.sim.effects import Effect
from tests.sim.lease_holders import Holder
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.clients import Client
    from tests.sim.gateway import Gateway
    from tests.sim.member import Member
    from tests.sim.simulation import Simulation

TTLS = (2, 3, 5)
CONSENSUS_STALL_SECONDS = 0.5  # lease time must pause when consensus has not run for this long
GATEWAY_STALL_SECONDS = 1.5  # the same for a gateway that has carried keep-alives
GATEWAY_STALL_SECONDS_MAX = 59  # the lessor may ignore a gateway after this
LATE_US_MAX = 5 * SECOND
POLL_US = 100 * MS  # shorter than any freeze, so that each one is noticed
COMMITTING_US = SECOND  # a stable leader has shown within this time that it commits

Clocks = dict[int, int]
"""A moment, as the microseconds on each member's own clock."""


class Deadline(NamedTuple):
    """A leader's entry that leaves a lease `left_us`: a checkpoint, or a revoke with 0."""

    leader: int
    applied_at: Clocks  # in lease time
    left_us: int


@dataclass
class Lease:
    ttl_us: int
    promised_at: Clocks = field(default_factory=dict)
    """In lease time: when the latest request was sent that got the full TTL as its response."""
    renewed_at: Clocks = field(default_factory=dict)
    """When it was granted, or a consensus process last received a keep-alive for it."""
    deadlines: list[Deadline] = field(default_factory=list)
    """Those since its checkpoint was last cleared."""

    @property
    def has_expired(self) -> bool:
        return bool(self.deadlines) and not self.deadlines[-1].left_us


class LeaseChecks:
    """The leases of one run."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.leases: dict[int, Lease] = {}
        self.holders: dict[int, Holder] = {}
        self.stored: set[int] = set()  # the log has their grants, and they may still exist
        self.leadership: object = None
        self.stable_since = 0  # on the leader's clock
        self.committed_at = 0  # when the leader's whole log was committed, once clients had ended
        self.read_at: Clocks = {}  # when `lease_times` was last called
        self.paused_us: Counter[int] = Counter()  # by member
        self.answering: set[int] = set()  # the members that have answered a `probe`

    def add_holder(self, client: Client) -> Holder:
        """Returns the holder of a new lease, whose grant the client has yet to send."""
        grant = LeaseGrant(len(self.leases) + 1, self.sim.world.random.choice(TTLS))
        self.leases[grant.lease] = Lease(grant.ttl * SECOND)
        self.holders[grant.lease] = holder = Holder(client, grant)
        return holder

    def renew_within(self, period_us: int) -> None:
        """Makes about half of the holders send a keep-alive, including those that seemed dead."""
        world = self.sim.world
        for holder in self.holders.values():
            if holder.is_recent and world.chance(0.5):
                world.after(world.between(0, period_us), holder.send_keep_alive)

    def probe(self) -> None:
        """Sends a keep-alive through each member. Holders can't tell a fault from a broken path."""
        request = pb.LeaseKeepAliveRequest(ID=-1).SerializeToString()

        def read(gateway: Gateway, _: int) -> None:
            def done(code: int, _: bytes) -> None:
                if not code:
                    self.answering.add(gateway.host.id)

            gateway.paths.leases.calls.submit(Kind.LEASE_KEEP_ALIVE, request, done)

        for member in self.sim.members.values():
            member.accept(self.sim.pick_gateway(), read)

    def clocks(self) -> Clocks:
        return {member.id: member.own_clock() for member in self.sim.members.values()}

    def lease_times(self) -> Clocks:
        """Returns the members' clocks, less the stalls that were in progress during any call.

        The lessor's time must never advance faster than these.
        """
        clocks = self.clocks()
        for member in self.sim.members.values():
            if member.up:
                paused_from = max(_stalls_at(member), self.read_at.get(member.id, 0))
                self.paused_us[member.id] += max(0, clocks[member.id] - paused_from)
        self.read_at = clocks
        return {member: clock - self.paused_us[member] for member, clock in clocks.items()}

    def on_promise(self, lease_id: int, asked_at: Clocks) -> None:
        """Records a response with the full TTL. It may be sent after the lease has expired."""
        lease = self.leases[lease_id]
        for member, clock in asked_at.items():
            lease.promised_at[member] = max(clock, lease.promised_at.get(member, 0))
        self._check_not_early(lease_id)

    def on_request(self, member: Member, kind: int, query: bytes) -> None:
        """Records a LeaseQuery that a member's consensus receives."""
        if kind != Frame.KEEP_ALIVE:
            return
        if member.is_stopping and member.consensus.leadership_transfer.attempt:
            self.sim.world.count(Effect.KEEP_ALIVE_AT_STOP)
        for (lease_id,) in struct.iter_unpack("<q", LeaseQuery.decode(query).ids):
            if lease_id in self.stored:
                self.leases[lease_id].renewed_at = self.clocks()

    def check_lessor(self, index: int, applied_at_request: int) -> None:
        """Checks that an answer at `index` comes from a leader that had not been replaced.

        A deposed leader's answer rarely shows as an early expiry, because its successor starts
        each lease afresh, and the next keep-alive soon follows.
        """
        if index < applied_at_request:
            raise self.sim.violated(
                f"a lessor answers at index {index} after entry {applied_at_request} was applied"
            )

    def on_first_apply(self, entry: Entry) -> None:
        """Records the grants, checkpoints and revokes in an entry of requests."""
        for group in parse_batch(entry.data) if self.leases else ():
            for kind, body in group["requests"]:
                if kind == Kind.LEASE_GRANT:
                    self._on_grant(pb.LeaseGrantRequest.FromString(body).ID)
                elif kind == Kind.LEASE_REVOKE and not group["session"]:
                    self.sim.world.count(Effect.LEASE_EXPIRY)
                    self._add_deadline(pb.LeaseRevokeRequest.FromString(body).ID, 0, entry.term)
                elif kind == Kind.LEASE_CHECKPOINT:
                    for point in pb.LeaseCheckpointRequest.FromString(body).checkpoints:
                        self._on_checkpoint(point.ID, point.remaining_TTL, entry.term)

    def _on_grant(self, lease_id: int) -> None:
        self.stored.add(lease_id)
        self.leases[lease_id].renewed_at = self.clocks()

    def _on_checkpoint(self, lease_id: int, seconds: int, term: int) -> None:
        self.sim.world.count(Effect.CHECKPOINT if seconds else Effect.CLEARED_CHECKPOINT)
        if seconds:
            self._add_deadline(lease_id, seconds, term)
        elif not self.leases[lease_id].has_expired:
            self.leases[lease_id].deadlines.clear()

    def _add_deadline(self, lease_id: int, seconds: int, term: int) -> None:
        lease = self.leases[lease_id]
        if not lease.has_expired:
            leader = self.sim.checks.leaders[term]
            lease.deadlines.append(Deadline(leader, self.lease_times(), seconds * SECOND))
            self._check_not_early(lease_id)

    def _check_not_early(self, lease_id: int) -> None:
        lease = self.leases[lease_id]
        ends = {member: at + lease.ttl_us for member, at in lease.promised_at.items()}
        for leader, applied_at, left_us in lease.deadlines:
            early_us = ends.get(leader, 0) - (applied_at[leader] + left_us)
            if early_us > 0:
                raise self.sim.violated(
                    f"lease {lease_id} of {lease.ttl_us // SECOND} s "
                    f"{'is checkpointed to end' if left_us else 'expired'} "
                    f"{early_us / SECOND:.3f} s early on {leader}"
                )
            # The next leader goes by this checkpoint, even if its own clock has been slower.
            ends = {m: min(end, applied_at.get(m, 0) + left_us) for m, end in ends.items()}

    def poll(self) -> None:
        """Looks for leases that should have expired. It repeats itself."""
        self.sim.world.after(POLL_US, self.poll)
        self.lease_times()  # so that it sees each stall
        leader = self.sim.leader()
        leadership = self._stable_leadership()
        if leader is None or leadership is None or leadership != self.leadership:
            self.leadership = leadership
            self.stable_since = leader.own_clock() if leader else 0
            return
        for lease_id in sorted(self.stored):
            lease = self.leases[lease_id]
            since = max(self.stable_since, lease.renewed_at.get(leader.id, 0))
            unused_us = leader.own_clock() - since
            if unused_us > lease.ttl_us + LATE_US_MAX:
                if not leader.has_lease(lease_id):  # it was revoked, or its grant was refused
                    self.stored.remove(lease_id)
                    continue
                raise self.sim.violated(
                    f"lease {lease_id} of {lease.ttl_us // SECOND} s has not expired on "
                    f"{leader.id}, {unused_us / SECOND:.1f} s after its last keep-alive"
                )

    def _stable_leadership(self) -> object:
        """Returns a value that changes whenever the leader must give its leases more time, or
        None while it can't be expected to revoke them."""
        sim, leader = self.sim, self.sim.leader()
        if leader is None or leader.link is None or not leader.link.on_time():
            return None
        running = [g for g in leader.gateways.values() if g.loop.is_running and g.is_serving]
        # Even after the last fault, a quorum may have to wait for a snapshot.
        if sim.ended and leader.node.log.committed == leader.node.log.last_index:
            self.committed_at = sim.world.now
        is_committing = sim.world.now - max(sim.written_at, self.committed_at) < COMMITTING_US
        if len(running) < leader.gateway_count or not is_committing or leader.lacks_space:
            return None
        return leader.node, leader.node.term, leader.link, running


def _stalls_at(member: Member) -> int:
    """Returns from when a member counts as stalled, on its clock, if no process runs again."""
    times = [
        gateway.loop.ran_at + GATEWAY_STALL_SECONDS
        for gateway in member.gateways.values()
        if gateway.paths.leases.sends_heartbeats
        and gateway.loop.time() - gateway.loop.ran_at < GATEWAY_STALL_SECONDS_MAX
    ]
    return int(min([member.loop.now + CONSENSUS_STALL_SECONDS, *times]) * SECOND)
