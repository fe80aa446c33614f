"""The operations on leases, and those of the services Lock and Election, which build on them."""

import asyncio
import random
from collections.abc import Iterator
from functools import partial
from typing import Any

from bench.wide.dataset import Dataset, numbered
from bench.wide.server.connection import Connection, Step, next_message, rpc_named
from bench.wide.server.operation import (
    LONG_TTL,
    ONE_AND_MANY,
    Operation,
    has_header,
    in_turn,
    new_lease,
    puts,
)
from bench.wide.store import TXN_PUTS_MAX

LISTED_LEASES = 100
SERVICES = 100
"""In service discovery, each has a connection and a lease, which it renews by its own clock."""
RENEWAL_PAUSE_SECONDS_MAX = 0.1
LOOPBACK = "127.0.0.1"
OWNED, PURGE = "LeaseOwners/Owned", "LeaseOwners/Purge"
GRANT, REVOKE, TIME_TO_LIVE = "Lease/LeaseGrant", "Lease/LeaseRevoke", "Lease/LeaseTimeToLive"
KEEP_ALIVE = "Lease/LeaseKeepAlive"


def leases(data: Dataset) -> Iterator[Operation]:
    async def grant_and(end: str, client: Connection, **owner: str) -> Step:
        async def step() -> None:
            await client.ask(end, ID=(await client.ask(GRANT, TTL=LONG_TTL)).ID, **owner)

        return step

    async def keep_alive(client: Connection) -> Step:
        lease = await new_lease(client)
        return await client.prepare(KEEP_ALIVE, lambda r: r.TTL == LONG_TTL, ID=lease)

    async def keep_alive_with_pauses(client: Connection) -> Step:
        async def pause() -> None:
            await asyncio.sleep(pauses.uniform(0, RENEWAL_PAUSE_SECONDS_MAX))

        pauses = random.Random(client.number)
        return in_turn(pause, await keep_alive(client))

    async def time_to_live(count: int, client: Connection) -> Step:
        lease = await new_lease(client)
        keys = [numbered(b"/leased/%d/" % client.number, number) for number in range(count)]
        for at in range(0, count, TXN_PUTS_MAX):
            await client.ask("KV/Txn", success=puts(keys[at : at + TXN_PUTS_MAX], b"", lease))
        return await client.prepare(
            TIME_TO_LIVE, lambda r: sorted(r.keys) == keys, ID=lease, keys=True
        )

    async def list_leases(rpc: str, client: Connection, **owner: str) -> Step:
        granted = {await new_lease(client) for _ in range(LISTED_LEASES)}
        return await client.prepare(
            rpc, lambda r: granted <= {lease.ID for lease in r.leases}, **owner
        )

    revoke = partial(grant_and, REVOKE)
    yield Operation("grant and revoke", (GRANT, REVOKE), revoke, ONE_AND_MANY, writes=True)
    yield Operation("keep-alive", (KEEP_ALIVE,), keep_alive, ONE_AND_MANY, json_goal=0.5)
    yield Operation("keep-alive with pauses", (KEEP_ALIVE,), keep_alive_with_pauses, (SERVICES,))
    yield Operation("TTL with one key", (TIME_TO_LIVE,), partial(time_to_live, 1), ONE_AND_MANY)
    yield Operation("TTL with many keys", (TIME_TO_LIVE,), partial(time_to_live, data.lease_keys))
    yield Operation(
        "list of leases", ("Lease/LeaseLeases",), partial(list_leases, "Lease/LeaseLeases")
    )
    yield Operation("leases of an owner", (OWNED,), partial(list_leases, OWNED, address=LOOPBACK))
    yield Operation(
        "grant and purge",
        (PURGE,),
        partial(grant_and, PURGE, address=LOOPBACK),
        writes=True,
        on_etcd=revoke,
    )


def locks(data: Dataset) -> Iterator[Operation]:
    async def lock(is_shared: bool, client: Connection) -> Step:
        name = numbered(b"/lock/", 0 if is_shared else client.number)
        request = {"name": name, "lease": await new_lease(client)}
        key = (await client.ask("Lock/Lock", **request)).key
        unlock = await client.prepare("Lock/Unlock", has_header, key=key)
        await unlock()
        return in_turn(await client.prepare("Lock/Lock", lambda r: r.key == key, **request), unlock)

    async def term(client: Connection) -> Step:
        async def step() -> None:
            leader = (await client.ask("Election/Campaign", name=name, lease=lease)).leader
            await client.ask("Election/Resign", leader=leader)

        name, lease = numbered(b"/election/", client.number), await new_lease(client)
        return step

    async def elected(client: Connection) -> tuple[bytes, Step]:
        """Wins an election. Returns its name, and a step that proclaims a value."""
        name, lease = numbered(b"/election/", client.number), await new_lease(client)
        leader = (await client.ask("Election/Campaign", name=name, lease=lease)).leader
        proclaim = {"leader": leader, "value": data.value}
        return name, await client.prepare("Election/Proclaim", has_header, **proclaim)

    async def read_leader(client: Connection) -> Step:
        name, proclaim = await elected(client)
        await proclaim()
        return await client.prepare("Election/Leader", is_proclaimed, name=name)

    async def observe(client: Connection) -> Step:
        async def step() -> None:
            await proclaim()
            client.check_later(rpc, await next_message(stream), is_proclaimed)

        rpc = rpc_named("Election/Observe")
        name, proclaim = await elected(client)
        stream = await client.stream("Election/Observe", name=name)
        client.cleanup.callback(stream.close)
        await next_message(stream)
        return step

    def is_proclaimed(response: Any) -> bool:
        return bool(response.kv.value == data.value)

    write = partial(Operation, clients=ONE_AND_MANY, writes=True)
    yield write("lock and unlock", ("Lock/Lock", "Lock/Unlock"), partial(lock, False))
    yield write("contended lock", ("Lock/Lock", "Lock/Unlock"), partial(lock, True), clients=(8,))
    yield write("campaign and resign", ("Election/Campaign", "Election/Resign"), term)
    yield write("proclaim and observe", ("Election/Proclaim", "Election/Observe"), observe)
    yield Operation("leader of an election", ("Election/Leader",), read_leader, ONE_AND_MANY)
