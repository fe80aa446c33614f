"""Compares kvnode's Python clients with aetcd, and the start of `kvnode get` with Python's own.

The clients send puts of 256 bytes. aetcd is installed in a separate environment, so in that
comparison each runs in a process of its own: `python -m bench.comparisons.python_clients CLIENT URL
IN_FLIGHT SECONDS` prints its puts per second. That is why the imports from this project are inside
the functions.
"""

from __future__ import annotations

import asyncio
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from operator import call
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from bench.harness.rows import Options, Row

ROOT = Path(__file__).resolve().parents[2]
VALUE = b"v" * 256
KEYS = 100_000
MANY = 1000
BATCH_KEYS = 10_000
AGAINST_LOOP = "`put_batch`, against a loop of `put`"
AGAINST_CONCURRENT = f"`put_batch`, against {MANY:,} concurrent puts"
STARTS = 10
"""How often a command runs in one round."""
SECONDS_MAX = 120


def rows(options: Options) -> Iterator[Row]:
    from bench.harness.rows import Row
    from bench.harness.servers import alternate
    from tests.ecosystem import programs
    from tests.support.servers.etcd import Etcd
    from tests.support.servers.node import Node

    def rate(client: str, url: str, in_flight: int) -> float:
        python = programs.python("aetcd") if client == "aetcd" else sys.executable
        return float(
            subprocess.check_output(
                [
                    python,
                    "-m",
                    "bench.comparisons.python_clients",
                    client,
                    url,
                    str(in_flight),
                    str(options.seconds),
                ],
                cwd=ROOT,
                timeout=SECONDS_MAX,
            )
        )

    def compare(name: str, unit: str, *measures: Callable[[], float]) -> Row:
        return Row(name, unit, *alternate(options.rounds, measures, call), higher=unit == "/s")

    with Etcd(options.folder / "etcd") as etcd, Node(options.folder / "kvnode") as node:
        etcd_url = f"http://{etcd.address}"
        get = partial(run_ms, Path(sys.executable).with_name("kvnode"), "get", "a", "--endpoints")
        for url in (f"http://{node.address}", node.endpoint):
            yield compare(
                f"`kvnode get` over {url.partition(':')[0]}, against `python -c pass`",
                "ms",
                partial(run_ms, sys.executable, "-c", "pass"),
                partial(get, url),
            )
        for where, url, in_flight in (
            ("on etcd", etcd_url, 1),
            ("on etcd", etcd_url, MANY),
            ("over tcp://", node.endpoint, MANY),
        ):
            yield compare(
                f"AsyncClient {where}, {in_flight:,} in flight, against aetcd on etcd",
                "/s",
                partial(rate, "aetcd", etcd_url, in_flight),
                partial(rate, "AsyncClient", url, in_flight),
            )


def batch_rows(options: Options) -> Iterator[Row]:
    """Compares three ways in which a Python program can write many keys over tcp://."""
    from bench.harness.rows import Row
    from bench.harness.servers import alternate, running
    from kvnode import Client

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
        lambda url: asyncio.run(async_rate("AsyncClient", url, MANY, options.seconds)),
        partial(
            blocking_rate,
            lambda client, keys: client.put_batch(dict.fromkeys(keys, VALUE)),
            BATCH_KEYS,
        ),
    )
    loop, concurrent, batches = alternate(options.rounds, ways, on_empty_node)
    yield Row(AGAINST_LOOP, "keys/s", loop, batches)
    yield Row(AGAINST_CONCURRENT, "keys/s", concurrent, batches)


def run_ms(*command: str | Path) -> float:
    """Returns the median time from a command's start to its exit."""
    times = []
    for _ in range(STARTS):
        started = time.perf_counter()
        subprocess.run(command, check=True)  # with a timeout, it would poll for the exit
        times.append(time.perf_counter() - started)
    return statistics.median(times) * 1000


async def async_rate(name: str, url: str, in_flight: int, seconds: float) -> float:
    """Runs `in_flight` tasks that each send one put at a time."""
    if name == "aetcd":
        import aetcd

        client = aetcd.Client(host="127.0.0.1", port=int(url.rpartition(":")[2]), timeout=60)
    else:
        from kvnode import AsyncClient

        client = AsyncClient(url, timeout=60)
    count = 0

    async def work() -> None:
        nonlocal count
        while time.perf_counter() - started < seconds:
            count += 1
            await client.put(b"key/%d" % (count % KEYS), VALUE)

    async with client:
        await client.put(b"warm", VALUE)
        started = time.perf_counter()
        await asyncio.gather(*(work() for _ in range(in_flight)))
        return count / (time.perf_counter() - started)


if __name__ == "__main__":
    print(asyncio.run(async_rate(sys.argv[1], sys.argv[2], int(sys.argv[3]), float(sys.argv[4]))))
