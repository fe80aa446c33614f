"""Bursts of requests that reach a limit, which the clients' steady load of small ones never does.

The clients send them instead of their random requests, so they are checked like all others.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from kvnode.base.limits import OPEN_SCANS_MAX
from tests.oracle.requests import Compare, Delete, Put, Request, Txn
from tests.sim.clients import CREATE, EQUAL, LARGE_BYTES, Client
from tests.sim.readers import ALL_KEYS
from tests.sim.world import MS, SECOND, Steps

if TYPE_CHECKING:
    from tests.sim.faults import Faults
    from tests.sim.member import Member

LEAD_US = 500 * MS  # each client has ended its pause by then, so that all start together
BULK_KEYS = b"z/", b"z0"
PUT_MANY_KEYS = Txn((), tuple(Put(b"r/%d" % n) for n in range(16)), ())
MANY_SCANS = Txn(
    (Compare(b"p/", CREATE, EQUAL, number=0, end=b"p0"),) * OPEN_SCANS_MAX, (), (Delete(b"c"),)
)
"""While this is open, all other writes with key ranges wait in the gateways of its member."""


class Workloads:
    """The bursts of one run."""

    def __init__(self, faults: Faults) -> None:
        self.faults = faults
        self.sim = faults.sim
        self.world = faults.world
        self.is_filling = False

    def burst(self, member: Member, requests: Callable[[Client], list[Request]]) -> None:
        for client in self.sim.clients:
            client.plan_burst(member, self.world.now + LEAD_US, requests(client))

    def range_writes(self) -> None:
        if member := self.faults.victim():
            self.faults.count("burst of writes with ranges")
            choices = [MANY_SCANS, Delete(b"p/", b"p0"), Put(b"p/1", b"queued")]
            self.burst(member, lambda _: self.world.random.choices(choices, k=3))

    def many_leases(self) -> None:
        if member := self.faults.victim():
            self.faults.count("burst of grants")
            self.burst(member, lambda client: [client.new_lease() for _ in range(2)])

    def fill_wal(self) -> None:
        """Leaves a WAL no room for another segment, while large writes arrive at any member."""
        if member := self.faults.victim():
            self.faults.count("WAL without room")
            member.disk.is_full = True
            self.faults.restore_later(partial(setattr, member.disk, "is_full", False))
            self.burst(self.sim.pick(), lambda _: [Put(b"a", bytes(LARGE_BYTES // 2))] * 2)

    def exceed_quota(self) -> None:
        member = self.faults.victim()
        if member is not None and not self.is_filling:
            self.faults.count("more data than the quota")
            self.world.spawn(self._fill_and_free(member))

    def _fill_and_free(self, member: Member) -> Steps:
        """Stores too much. Then it follows etcd's recipe until NOSPACE has ended."""
        self.is_filling = True
        count = self.sim.quota_bytes // LARGE_BYTES // len(self.sim.clients) + 1
        self.burst(
            member,
            lambda client: [
                Put(b"z/%d/%d" % (client.number, n), bytes(LARGE_BYTES)) for n in range(count)
            ],
        )
        yield self.world.between(SECOND, 3 * SECOND)
        while any(m.link and m.is_half_full for m in self.faults.up()) and not self.sim.ended:
            client = self.world.random.choice(self.sim.clients)
            client.plan_burst(self.sim.pick(), 0, [Delete(*BULK_KEYS), client.compaction()])
            yield LEAD_US
        self.is_filling = False

    def long_read(self) -> None:
        if member := self.faults.victim():
            self.faults.count("long read and compaction")
            self.world.spawn(self._read_beside_compactions(member))

    def _read_beside_compactions(self, member: Member) -> Steps:
        member.has_cold_cache = True
        self.world.random.choice(self.sim.clients).plan_burst(member, 0, [PUT_MANY_KEYS, ALL_KEYS])
        yield from self._compact_repeatedly()
        member.has_cold_cache = False

    def paused_watch(self) -> None:
        """Pauses a gateway with a watch, for more or less time than garbage collection waits."""
        gateways = [gateway for member in self.faults.up() for gateway in member.gateways.values()]
        if watching := [g for g in gateways if g.hub.up_to_date and g.loop.is_running]:
            self.faults.count("paused watch and compaction")
            random = self.world.random
            random.choice(watching).loop.pause_now(random.choice([1, 1, 8]) * SECOND)
            self.world.spawn(self._compact_repeatedly())

    def _compact_repeatedly(self) -> Steps:
        for client in self.world.random.sample(self.sim.clients, 3):
            yield 300 * MS
            client.plan_burst(self.sim.pick(), 0, [client.compaction()])
