"""Compares the ways in which a Python program can write many values of 256 bytes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from functools import partial

from bench.harness.rows import Options, Row
from bench.harness.servers import alternate, running
from kvnode import AsyncClient, Client

VALUE = b"v" * 256
KEYS = 100_000
MANY = 1000
BATCH_KEYS = 10_000
AGAINST_LOOP = "`put_batch`, against a loop of `put`"
AGAINST_CONCURRENT = f"`put_batch`, against {MANY:,} concurrent puts"
SECONDS_MAX = 120


def batch_rows(options: Options) -> Iterator[Row]:
    """Compares three ways in which a Python program can write many keys over tcp://."""

    def blocking_rate(write: Callable[[Client, list[bytes]], object], keys: int, url: str) -> float:
        with Client(url, timeout=60) as client:
            client.put(b"warm", VALUE)
            count, started = 0, time.perf_counter()
            while time.perf_counter() - started < options.seconds:
                if not write(client, [b"key/%d" % (n % KEYS) for n in range(count, count + keys)]):
                    raise RuntimeError("a put was refused")
                count += keys
            return count / (time.perf_counter() - started)

    def on_empty_node(rate: Callable[[str], float]) -> float:
        with running(options, "kvnode") as side:
            return rate(side.node.endpoint)

    ways = (
        partial(blocking_rate, lambda client, keys: client.put(keys[0], VALUE), 1),
        lambda url: asyncio.run(async_rate(url, MANY, options.seconds)),
        partial(
            blocking_rate,
            lambda client, keys: client.put_batch(dict.fromkeys(keys, VALUE)),
            BATCH_KEYS,
        ),
    )
    loop, concurrent, batches = alternate(options.rounds, ways, on_empty_node)
    yield Row(AGAINST_LOOP, "keys/s", loop, batches)
    yield Row(AGAINST_CONCURRENT, "keys/s", concurrent, batches)


async def async_rate(url: str, in_flight: int, seconds: float) -> float:
    """Runs `in_flight` tasks that each send one put at a time."""
    count = 0

    async def work() -> None:
        nonlocal count
        while time.perf_counter() - started < seconds:
            count += 1
            await client.put(b"key/%d" % (count % KEYS), VALUE)

    async with AsyncClient(url, timeout=60) as client:
        await client.put(b"warm", VALUE)
        started = time.perf_counter()
        await asyncio.gather(*(work() for _ in range(in_flight)))
        return count / (time.perf_counter() - started)
