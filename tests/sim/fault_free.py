"""A simulated cluster without faults, which a test drives step by step."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvnode.base.codes import Code
from kvnode.base.limits import QUOTA_BYTES_DEFAULT
from kvnode.state.lessor import CHECKPOINT_SECONDS
from tests.oracle.requests import Request
from tests.sim.member import Member
from tests.sim.simulation import Simulation
from tests.sim.world import MS, SECOND


class FaultFreeCluster(Simulation):
    """Members with exact clocks, and no clients."""

    def __init__(self, heartbeat_ms: int, election_ms: int, initial_members: int) -> None:
        super().__init__(
            1,
            initial_members=initial_members,
            heartbeat_ms=heartbeat_ms,
            election_ms=election_ms,
            gateways=1,
            checkpoint_seconds=CHECKPOINT_SECONDS,
            quota_bytes=QUOTA_BYTES_DEFAULT,
            pre_vote=True,
            check_quorum=True,
        )
        self.auto_promote = self.strict_reconfig_check = True
        self.network.delay_us = (50, 200)
        for member in self.members.values():
            member.set_rate(1.0)
            member.start()
        self.until(
            lambda: all(m.up and m.gateway.is_serving for m in self.members.values()),
            200,
        )
        self.first = self.leader()
        self.term = self.first.node.term
        self.others = [m for m in self.members.values() if m is not self.first]

    @property
    def client_member(self) -> Member:
        return self.others[0] if self.others else self.first

    def wait(self, seconds: float) -> None:
        self.world.run(self.world.now + int(seconds * SECOND))

    def until(self, condition: Callable[[], object], seconds: float) -> None:
        deadline = self.world.now + seconds * SECOND
        while not condition():
            assert self.world.now < deadline, f"not within {seconds} simulated seconds"
            self.world.run(self.world.now + 5 * MS)

    def write(self, request: Request, seconds: float = 5) -> None:
        """Executes a request through a follower, or through the only member."""
        codes: list[int] = []
        self.checks.record(request)
        self.client_member.gateway.paths.own.propose(
            request.kind, request.encode(), lambda code, _: codes.append(code)
        )
        self.until(lambda: codes == [Code.OK], seconds)

    def has_lease(self) -> bool:
        return bool(self.client_member.machine.lease_count())

    def has_kept_its_leader(self) -> bool:
        return self.leader() is self.first and self.first.node.term == self.term

    def has_new_leader(self) -> bool:
        return self.leader() in self.others


@contextmanager
def fault_free_cluster(
    heartbeat_ms: int = 100, election_ms: int = 1000, initial_members: int = 3
) -> Iterator[FaultFreeCluster]:
    sim = FaultFreeCluster(heartbeat_ms, election_ms, initial_members)
    try:
        yield sim
    finally:
        for member in sim.members.values():
            member.close()
