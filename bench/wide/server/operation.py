"""An operation of a server, described once for all interfaces."""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from bench.wide.server.connection import Connection, Expect, Step
from kvnode.client.messages import prefix_end

ONE = (1,)
ONE_AND_MANY = (1, 32)
LONG_TTL = 3600

Start = Callable[[Connection], Awaitable[Step]]
"""Prepares one client, which is not measured, and returns what it repeats."""


class Operation(NamedTuple):
    name: str
    rpcs: tuple[str, ...]
    """The RPCs that it measures, as `rpc_named` takes them."""
    start: Start
    clients: tuple[int, ...] = ONE
    writes: bool = False
    """It waits for the Raft log."""
    json_goal: float = 1.0
    """The goal for the JSON API, unless it is one client's small request."""
    auth: bool | None = None
    """Whether authentication must be on or off, whatever the run's setting."""
    on_etcd: Start | None = None
    """What a client of etcd does instead, for an RPC that only kvnode has."""


def repeated(
    name: str, rpc: str, request: dict[str, Any], expect: Expect, **traits: Any
) -> Operation:
    """Returns an operation that is one request. `traits` are further fields of Operation."""
    return Operation(name, (rpc,), lambda client: client.prepare(rpc, expect, **request), **traits)


def in_turn(*steps: Step) -> Step:
    async def step() -> None:
        for each in steps:
            await each()

    return step


def has_header(response: Any) -> bool:
    return bool(response.header.cluster_id)


def under(prefix: bytes) -> dict[str, bytes]:
    """Returns the fields that select the keys with a prefix."""
    return {"key": prefix, "range_end": prefix_end(prefix)}


def puts(keys: list[bytes], value: bytes, lease: int = 0) -> list[dict[str, Any]]:
    """Returns the operations of a transaction."""
    return [{"request_put": {"key": key, "value": value, "lease": lease}} for key in keys]


async def new_lease(client: Connection) -> int:
    """Grants a lease until the end of the row."""
    lease: int = (await client.ask("Lease/LeaseGrant", TTL=LONG_TTL)).ID
    client.cleanup.push_async_callback(client.ask, "Lease/LeaseRevoke", ID=lease)
    return lease
