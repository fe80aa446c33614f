"""The temporary cluster that the cases share. Its members die with this process.

The binding reaches these members only through the proxy.
"""

import asyncio
import os
import random
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from kvnode import AsyncClient
from kvnode.base.connections.ports import parse_url
from kvnode.base.errors import CallerError, UnavailableError
from kvnode.server import dev

MEMBERS = 3
USER = "root"
PASSWORD = "pässword"
GUEST = "guest"
"""A user with the same password, and without permissions."""
FLAGS = ("--bcrypt-cost=4", "--watch-progress-notify-interval=200ms")
TIMEOUT_SECONDS = 60
BASE_PORTS = range(4000, 9000, 50)
"""These are below the ephemeral ports, so no connection takes the port of a killed member."""


class LogKeepingMember(dev.MemberProcess):
    """A member that keeps the end of its server log instead of printing it."""

    def __init__(self, plan: dev.ClusterPlan, number: int) -> None:
        super().__init__(plan, number, FLAGS, asyncio.Queue())
        self.last_lines: deque[str] = deque(maxlen=10)

    def log(self, line: str) -> None:
        self.last_lines.append(line)

    async def wait_ready(self) -> None:
        with suppress(TimeoutError):
            event = await asyncio.wait_for(self.events.get(), TIMEOUT_SECONDS)
            if isinstance(event, dev.MemberReady):
                return
        raise UnavailableError("\n".join(["the cluster did not start:", *self.last_lines]))


class Cluster:
    """Three members on loopback. `running` has those that are up, by their numbers."""

    def __init__(self, plan: dev.ClusterPlan) -> None:
        self.plan = plan
        self.endpoints = [plan.url(number, dev.NATIVE) for number in range(MEMBERS)]
        self.ports = [parse_url(url, ("tcp",)).port for url in self.endpoints]
        self.running: dict[int, LogKeepingMember] = {}

    def client(self, endpoint: str = "") -> AsyncClient:
        """Returns a client that bypasses the proxy, for one endpoint or for all."""
        return AsyncClient(
            endpoint or self.endpoints, user=USER, password=PASSWORD, timeout=TIMEOUT_SECONDS
        )

    async def start_members(self) -> None:
        """Starts the members that are not running, and waits until they are ready."""
        missing = {
            n: LogKeepingMember(self.plan, n) for n in range(MEMBERS) if n not in self.running
        }
        for number, member in missing.items():
            await member.start(self.plan.bootstrap_flags())
            self.running[number] = member
        await asyncio.gather(*(member.wait_ready() for member in missing.values()))

    async def kill(self, number: int) -> None:
        member = self.running.pop(number)
        with suppress(ProcessLookupError):
            member.process.kill()
        await member.exited.wait()

    async def settled_revision(self) -> int:
        """Waits until every member has applied all changes so far, and returns the revision."""
        for endpoint in self.endpoints:
            async with self.client(endpoint) as client:
                revision = (await client.range("any key")).revision
        return revision


@asynccontextmanager
async def temporary_cluster() -> AsyncIterator[Cluster]:
    with TemporaryDirectory(prefix="kvnode-conformance-") as folder:
        cluster = Cluster(_plan_on_free_ports(Path(folder)))
        try:
            await cluster.start_members()
            async with cluster.client() as client:
                await client.user_add(GUEST, PASSWORD)
                await client.user_add(USER, PASSWORD)
                await client.user_grant_role(USER, "root")
            yield cluster
        finally:
            await asyncio.gather(*map(cluster.kill, list(cluster.running)))


def _plan_on_free_ports(folder: Path) -> dev.ClusterPlan:
    # The order is random, so that runs which start together choose different ports.
    for base_port in random.sample(BASE_PORTS, len(BASE_PORTS)):
        with suppress(CallerError):
            plan, lock = dev.open_plan(folder, MEMBERS, base_port)
            os.close(lock)
            return plan
    raise CallerError(f"the cluster needs free ports from {BASE_PORTS.start} to {BASE_PORTS.stop}")
