"""Compares kvnode's Python clients with aetcd, and the start of `kvnode get` with Python's own.

The clients send puts of 256 bytes. Each runs in a process of its own, because aetcd is installed in
a separate environment: `python -m bench.python_clients CLIENT URL IN_FLIGHT SECONDS` prints its
puts per second. That is why the imports from this project are inside the functions.
"""

from __future__ import annotations

import asyncio
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from bench.rows import Options, Row

ROOT = Path(__file__).resolve().parents[1]
VALUE = b"v" * 256
KEYS = 100_000
MANY = 1000
STARTS = 10
"""How often a command runs in one round."""
SECONDS_MAX = 120


def rows(options: Options) -> Iterator[Row]:
    from bench.rows import Row
    from tests.ecosystem import programs
    from tests.support.etcd import Etcd
    from tests.support.node import Node

    def rate(client: str, url: str, in_flight: int) -> float:
        python = programs.python("aetcd") if client == "aetcd" else sys.executable
        return float(subprocess.check_output(
            [python, "-m", "bench.python_clients", client, url, str(in_flight),
             str(options.seconds)], cwd=ROOT, timeout=SECONDS_MAX))

    def compare(
        unit: str, baseline: Callable[[], float], *ours: tuple[str, float, Callable[[], float]]
    ) -> Iterator[Row]:
        """Lets the baseline and each (name, goal, measure) take turns."""
        measures = [baseline, *(measure for _, _, measure in ours)]
        rounds = [[measure() for measure in measures] for _ in range(options.rounds)]
        base, *others = map(list, zip(*rounds, strict=True))
        for (name, goal, _), values in zip(ours, others, strict=True):
            yield Row(name, unit, base, values, higher=unit == "/s", goal=goal)

    with Etcd(options.folder / "etcd") as etcd, Node(options.folder / "kvnode") as node:
        etcd_url = f"http://{etcd.address}"
        get = partial(run_ms, Path(sys.executable).with_name("kvnode"), "get", "a", "--endpoints")
        yield from compare(
            "ms", partial(run_ms, sys.executable, "-c", "pass"),
            ("`kvnode get` over http://, against `python -c pass`", 10,
             partial(get, f"http://{node.address}")),
            ("`kvnode get` over tcp://, against `python -c pass`", 12, partial(get, node.endpoint)))
        yield from compare(
            "/s", partial(rate, "aetcd", etcd_url, 1),
            ("AsyncClient on etcd, one put at a time, against aetcd", 1.2,
             partial(rate, "AsyncClient", etcd_url, 1)))
        yield from compare(
            "/s", partial(rate, "aetcd", etcd_url, MANY),
            ("AsyncClient on etcd, 1,000 in flight, against aetcd", 2,
             partial(rate, "AsyncClient", etcd_url, MANY)),
            *((f"{client} over tcp://, 1,000 in flight, against aetcd on etcd", 10,
               partial(rate, client, node.endpoint, MANY)) for client in ("AsyncClient", "Client")))


def run_ms(*command: str | Path) -> float:
    """Returns the median time from a command's start to its exit."""
    times = []
    for _ in range(STARTS):
        started = time.perf_counter()
        subprocess.run(command, check=True)     # with a timeout, it would poll for the exit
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


def blocking_rate(url: str, in_flight: int, seconds: float) -> float:
    """Submits half of the puts while the other half is in flight."""
    from kvnode import Client
    from kvnode.base.codes import Kind
    from kvnode.client.messages import put_request

    with Client(url, timeout=60) as client:
        client.put(b"warm", VALUE)
        started, count, earlier = time.perf_counter(), 0, []
        while time.perf_counter() - started < seconds:
            half = [client.submit(Kind.PUT, put_request(b"key/%d" % (number % KEYS), VALUE))
                    for number in range(count, count + in_flight // 2)]
            count += len(half)
            for pending in reversed(earlier):
                pending.result()
            earlier = half
        client.drain()
        return count / (time.perf_counter() - started)


if __name__ == "__main__":
    name, load = sys.argv[1], (sys.argv[2], int(sys.argv[3]), float(sys.argv[4]))
    print(blocking_rate(*load) if name == "Client" else asyncio.run(async_rate(name, *load)))
