"""Writes new keys in random order, and lists them in pages. Both use etcd's gRPC API."""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable, Sequence

from kvnode import AsyncClient
from kvnode.base.codes import Kind
from kvnode.client import messages

FOLDERS = [f"/registry/resource-{number:02}/" for number in range(40)]
NAMESPACES = 20
TXN_PUTS = 100
TXNS_IN_FLIGHT = 32
PAGE_KEYS = 500
CALL_SECONDS = 300.0
RANDOM_PART = 16
"""One byte in so many of a value is random. The rest compresses, so a backup takes little disk."""


def put_new_keys(
    url: str,
    count: int,
    value_sizes: range,
    seed: int,
    seconds: float = math.inf,
    leases: Sequence[int] = (),
) -> int:
    """Writes about `count` keys of 58 bytes, for at most `seconds`. Returns their number."""
    rng = random.Random(seed)
    until = time.monotonic() + seconds
    written = 0

    def new_put() -> messages.Operation:
        folder, namespace = rng.choice(FOLDERS), rng.randrange(NAMESPACES)
        key = f"{folder}namespace-{namespace:02}/object-{rng.getrandbits(64):016x}"
        size = rng.choice(value_sizes)
        value = rng.randbytes(size // RANDOM_PART).hex().ljust(size, "x")
        lease = rng.choice(leases) if leases else 0
        return messages.op_put(messages.put_request(key, value, lease=lease))

    async def write(client: AsyncClient, _: int) -> None:
        nonlocal written
        while written < count and time.monotonic() < until:
            written += TXN_PUTS
            puts = [new_put() for _ in range(TXN_PUTS)]
            await client.call(Kind.TXN, messages.txn_request((), puts, ()), repeats=True)

    asyncio.run(_run_together(url, TXNS_IN_FLIGHT, write))
    return written


def list_folders(url: str, seconds: float) -> int:
    """Lists all folders at once, like a starting API server. Returns the keys read in `seconds`."""
    listed = 0

    async def list_folder(client: AsyncClient, number: int) -> None:
        nonlocal listed
        start, end = messages.prefix_range(FOLDERS[number])
        revision = 0
        while time.monotonic() < until:
            page = await client.range(start, end, limit=PAGE_KEYS, revision=revision)
            listed += len(page.kvs)
            if not page.more:
                break
            start = page.kvs[-1].key + b"\0"
            revision = revision or page.header.revision

    until = time.monotonic() + seconds
    asyncio.run(_run_together(url, len(FOLDERS), list_folder))
    return listed


async def _run_together(
    url: str, count: int, work: Callable[[AsyncClient, int], Awaitable[None]]
) -> None:
    async with AsyncClient(url, CALL_SECONDS) as client:
        await asyncio.gather(*(work(client, number) for number in range(count)))
