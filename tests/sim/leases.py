"""The holders of leases, and the checks of their expiry.

A client grants a lease, attaches keys to it, and sends keep-alives beside its other requests.
After some time it revokes the lease, or dies. The replay in `checks` verifies which keys a revoke
deletes. This module checks when the leader revokes, always on that leader's own clock:

 - A lease never expires before its TTL has passed since a client sent a request that was answered
   with that TTL (invariant 10 of ARCHITECTURE.md).
 - A lease without keep-alives expires within its TTL plus LATE_US_MAX, once the leader is stable
   and all its gateways run.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvnode.base.codes import Kind
from kvnode.net.frames import LeaseQuery
from kvnode.proto import rpc_pb2 as pb
from kvnode.raft.types import Entry
from tests.ext.codec_probe import parse_batch
from tests.oracle.requests import LeaseGrant
from tests.sim.member_order import revision_of
from tests.sim.world import MS, SECOND

if TYPE_CHECKING:
    from tests.sim.clients import Client
    from tests.sim.gateway import Gateway
    from tests.sim.simulation import Simulation

TTLS = (2, 3, 5)
DEATH_CHANCE = 0.15  # before each keep-alive
LATE_US_MAX = 5 * SECOND
POLL_US = 100 * MS  # shorter than any freeze, so that each one is noticed
COMMITTING_US = SECOND  # a stable leader has had a write acknowledged within this time

Clocks = dict[int, int]
"""A moment, as the microseconds on each member's own clock."""


@dataclass
class Lease:
    ttl_us: int
    promised_at: Clocks = field(default_factory=dict)
    """When the latest request was sent that got the full TTL as its response."""
    renewed_at: Clocks = field(default_factory=dict)
    """When it was granted, or a consensus process last received a keep-alive for it."""
    expired_at: tuple[int, int] | None = None
    """The leader that has revoked it, and its clock when that was first applied."""


class Holder:
    """Sends the keep-alives of one lease, through its client's current member and gateway."""

    def __init__(self, client: Client, grant: LeaseGrant) -> None:
        self.client = client
        self.sim = client.sim
        self.grant = grant
        self.is_alive = False  # until the grant has succeeded
        self.sim.leases.leases[grant.lease] = Lease(grant.ttl * SECOND)
        self.asked_at = self.sim.leases.clocks()

    def on_granted(self) -> None:
        self.sim.leases.on_promise(self.grant.lease, self.asked_at)
        self.is_alive = True
        self.keep_alive()

    def keep_alive(self) -> None:
        sim, member, token = self.sim, self.client.member, self.client.token
        if not self.is_alive or sim.ended or sim.world.chance(DEATH_CHANCE):
            self.is_alive = False
            return
        sim.world.after(self.grant.ttl * SECOND // 3, self.keep_alive)
        asked_at = sim.leases.clocks()

        def read(gateway: Gateway, sent_at_arrival: int) -> None:
            def done(code: int, body: bytes) -> None:
                if not code:
                    revision = revision_of(body)
                    sim.member_order.on_read(member, "a keep-alive", revision, sent_at_arrival)
                    if pb.LeaseKeepAliveResponse.FromString(body).TTL > 0:
                        sim.leases.on_promise(self.grant.lease, asked_at)

            gateway.keep_alive(self.grant.lease, done, token)

        self.client.send_beside(read)


class LeaseChecks:
    """The leases of one run."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.leases: dict[int, Lease] = {}
        self.stored: set[int] = set()  # the log has their grants, and they may still exist
        self.leadership: object = None
        self.stable_since = 0  # on the leader's clock
        self.expiries = 0

    def clocks(self) -> Clocks:
        return {member.id: member.own_clock() for member in self.sim.members.values()}

    def on_promise(self, lease_id: int, asked_at: Clocks) -> None:
        """Records a response with the full TTL. It may be sent after the lease has expired."""
        lease = self.leases[lease_id]
        for member, clock in asked_at.items():
            lease.promised_at[member] = max(clock, lease.promised_at.get(member, 0))
        self._check_not_early(lease_id)

    def on_keep_alives(self, query: bytes) -> None:
        """Records a LeaseQuery that a consensus process receives."""
        for (lease_id,) in struct.iter_unpack("<q", LeaseQuery.decode(query).ids):
            if lease_id in self.stored:
                self.leases[lease_id].renewed_at = self.clocks()

    def on_first_apply(self, entry: Entry) -> None:
        """Records the grants and revokes in an entry of requests."""
        for group in parse_batch(entry.data) if self.leases else ():
            for kind, body in group["requests"]:
                if kind == Kind.LEASE_GRANT:
                    self._on_grant(pb.LeaseGrantRequest.FromString(body).ID)
                elif kind == Kind.LEASE_REVOKE and not group["session"]:
                    self._on_expiry(pb.LeaseRevokeRequest.FromString(body).ID, entry.term)

    def _on_grant(self, lease_id: int) -> None:
        self.stored.add(lease_id)
        self.leases[lease_id].renewed_at = self.clocks()

    def _on_expiry(self, lease_id: int, term: int) -> None:
        lease = self.leases[lease_id]
        if lease.expired_at is None:
            self.expiries += 1
            leader = self.sim.members[self.sim.checks.leaders[term]]
            lease.expired_at = leader.id, leader.own_clock()
            self._check_not_early(lease_id)

    def _check_not_early(self, lease_id: int) -> None:
        lease = self.leases[lease_id]
        if lease.expired_at is None:
            return
        leader, clock = lease.expired_at
        lived_us = clock - lease.promised_at.get(leader, 0)
        if lived_us < lease.ttl_us:
            raise self.sim.violated(
                f"lease {lease_id} of {lease.ttl_us // SECOND} s expired on {leader} "
                f"{lived_us / SECOND:.3f} s after it was renewed"
            )

    def poll(self) -> None:
        """Looks for leases that should have expired. It repeats itself."""
        self.sim.world.after(POLL_US, self.poll)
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
        is_committing = sim.ended or sim.world.now - sim.written_at < COMMITTING_US
        if len(running) < leader.gateway_count or not is_committing or leader.lacks_space:
            return None
        return leader.node, leader.node.term, leader.link, running
