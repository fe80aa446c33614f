"""Combines each operation with the interfaces that offer it, and measures the result."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack
from functools import partial

import uvloop

from bench.wide.comparison import Comparison, Cost, WrongAnswerError
from bench.wide.dataset import Dataset
from bench.wide.server import administration, keys, leases
from bench.wide.server.binary import Grpc, ZeroMq
from bench.wide.server.connection import Connection, Step, rpc_named
from bench.wide.server.http import Json, WebSocket
from bench.wide.server.operation import ONE, ONE_AND_MANY, Operation
from bench.wide.store import Store
from kvnode._core.shared.metrics import PROBES
from kvnode.loadgen.results import describe_clients

TIMEOUT_SECONDS = 20
INTERFACES = {"gRPC": Grpc, "JSON": Json, "WebSocket": WebSocket, "ZeroMQ": ZeroMq}
SUBJECTS = (
    keys.reads,
    administration.maintenance,
    # Those that write come later, because the faster store gets more history.
    keys.watches,
    leases.leases,
    leases.locks,
    keys.writes,
    administration.extensions,
    administration.members,
    administration.users,
)
PAGES = {
    "/health": b'"health":"true"',
    "/livez": b"ok",
    "/readyz": b"ok",
    "/version": b'"etcdserver"',
    "/metrics": b"\netcd_server_has_leader 1",
    "/debug/vars": b'"cmdline"',
    "/members": b'"peerURLs"',
}
"""What each page must contain."""
SINGLE_CHECKS = {f"/{page}/{check}": b"ok" for page, check in PROBES}
OWN_PREFIXES = "/kvnodepb", "/grpc.reflection", "/members"
"""etcd's client port has no RPCs or pages that start like this."""


def operations(data: Dataset) -> Iterator[Operation]:
    for subject in SUBJECTS:
        yield from subject(data)


def comparisons(data: Dataset, seconds: float) -> Iterator[Comparison]:
    """Yields the rows. Each side of each repeats its operation for `seconds`, and at least once."""

    def rows(name: str, interface: type[Connection], operation: Operation) -> Iterator[Comparison]:
        paths = [rpc_named(rpc).path for rpc in operation.rpcs] or [operation.name]
        peer = None if paths[0].startswith(OWN_PREFIXES) else operation
        if operation.on_etcd:
            peer = operation._replace(rpcs=(), start=operation.on_etcd)
        for clients in operation.clients:
            run = partial(measure, seconds, clients)
            yield Comparison(
                name,
                f"{operation.name}, {describe_clients(clients)}",
                data.lists,
                peer and partial(run, Grpc if interface is ZeroMq else interface, peer),
                partial(run, interface, operation),
                _goal(interface, operation, clients),
            )

    for path, text in (PAGES | SINGLE_CHECKS).items():
        clients = ONE_AND_MANY if path in PAGES else ONE
        page = Operation(path, (), partial(_page, path, text), clients)
        yield from rows("HTTP", Json, page)
    for operation in operations(data):
        rpcs = [rpc_named(rpc) for rpc in operation.rpcs]
        for name, interface in INTERFACES.items():
            needs_websocket = any(rpc.client_streams for rpc in rpcs)
            if all(map(interface.offers, rpcs)) and (interface is not WebSocket or needs_websocket):
                yield from rows(name, interface, operation)


def _goal(interface: type[Connection], operation: Operation, clients: int) -> float | None:
    if clients == 1 and operation.writes:
        return None  # the frames between the processes set its cost
    is_at_full_load = clients == max(operation.clients)
    return operation.json_goal if interface is Json and is_at_full_load else 1.0


async def _page(path: str, text: bytes, client: Json) -> Step:
    async def step() -> None:
        if text not in (page := await get()):
            raise WrongAnswerError(f"{path} answered: {page[:300]!r}")

    get = client.getter(path)
    return step


def measure(
    seconds: float, count: int, interface: type[Connection], operation: Operation, store: Store
) -> Cost:
    """Returns the time and the store's CPU time of one operation, with `count` clients."""

    async def repeat(step: Step, until: float) -> int:
        done = 0
        while not done or time.perf_counter() < until:
            await step()
            done += 1
        return done

    async def run() -> Cost:
        async with asyncio.timeout(TIMEOUT_SECONDS + seconds), AsyncExitStack() as stack:
            clients = [interface(store, number) for number in range(count)]
            for client in clients:
                await stack.enter_async_context(client.cleanup)
                await client.open()
            steps = [await operation.start(client) for client in clients]
            await asyncio.gather(*(step() for step in steps))  # the warm-up
            cpu_seconds = store.settled_cpu_seconds()
            started = time.perf_counter()
            done = sum(await asyncio.gather(*(repeat(step, started + seconds) for step in steps)))
            took = time.perf_counter() - started
            cpu_seconds = store.settled_cpu_seconds() - cpu_seconds
            for client in clients:
                client.verify()
                assert client.used >= {rpc_named(rpc).path for rpc in operation.rpcs}
            return Cost(took / done, cpu_seconds / done)

    store.set_auth(store.is_secure if operation.auth is None else operation.auth)
    return uvloop.run(run())
