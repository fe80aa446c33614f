"""Measures one Python client and prints JSON: `pythonload.py CLIENT PORT FLIGHT SECONDS`.

CLIENT is aetcd, grpc (kvnode's AsyncClient), native (kvnode's Client), or mirror (reads from a
mirror instead of puts). FLIGHT is the number of puts in flight. `pythons` runs each client in its
own process, because aetcd is installed in a separate environment.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

VALUE = b"v" * 256
KEYS = 100_000


def figures(puts: int, times: list[float], begun: float, cpu: float) -> dict[str, float]:
    """Returns the results to print."""
    return {
        "per_second": puts / (time.perf_counter() - begun),
        "p50_us": statistics.median(times) * 1e6,
        "cpu": time.process_time() - cpu,
    }


async def load(put: Callable[[bytes], Awaitable[Any]], flight: int, seconds: float) -> Any:
    """Runs `flight` coroutines that each send one put at a time."""
    await put(b"warm")
    times: list[float] = []
    begun, cpu = time.perf_counter(), time.process_time()

    async def work(first: int) -> None:
        now, number = time.perf_counter(), first
        while now - begun < seconds:
            await put(b"key/%d" % (number % KEYS))
            number += flight
            before, now = now, time.perf_counter()
            times.append(now - before)

    await asyncio.gather(*(work(first) for first in range(flight)))
    return figures(len(times), times, begun, cpu)


async def aetcd(port: int, flight: int, seconds: float) -> Any:
    """Measures the third-party client aetcd."""
    import aetcd

    async with aetcd.Client(host="127.0.0.1", port=port, timeout=60) as client:
        return await load(lambda key: client.put(key, VALUE), flight, seconds)


async def grpc(port: int, flight: int, seconds: float) -> Any:
    """Measures kvnode's AsyncClient."""
    from kvnode import AsyncClient

    async with AsyncClient(f"http://127.0.0.1:{port}", timeout=60) as client:
        return await load(lambda key: client.put(key, VALUE), flight, seconds)


def native(port: int, flight: int, seconds: float) -> Any:
    """Measures kvnode's Client over the native protocol."""
    from kvnode import Client
    from kvnode.base.codes import Kind
    from kvnode.client.messages import put_request

    with Client(f"tcp://127.0.0.1:{port}", timeout=60) as client:
        client.put("warm")
        times: list[float] = []
        begun, cpu = time.perf_counter(), time.process_time()
        now, number = begun, 0
        last = None
        while now - begun < seconds:
            if flight == 1:
                client.put(b"key/%d" % (number % KEYS), VALUE)
                number += 1
            else:
                # Submit half of the puts while the other half is in flight.
                half = [client.submit(Kind.PUT, put_request(b"key/%d" % (one % KEYS), VALUE))
                        for one in range(number, number + flight // 2)]
                if last is not None:
                    client.wait(last)
                last = half[-1]
                number += len(half)
            before, now = now, time.perf_counter()
            times.append(now - before)
        client.drain()
        return figures(number, times, begun, cpu)


def mirror(port: int, flight: int, seconds: float) -> Any:
    """Measures reads from a mirror of 1,000 keys."""
    from kvnode import Client

    keys = [b"mirror/%d" % number for number in range(1000)]
    with Client(f"tcp://127.0.0.1:{port}", timeout=60) as client:
        client.put_batch((key, VALUE) for key in keys)
        with client.mirror("mirror/") as values:
            rounds, begun, cpu = 0, time.perf_counter(), time.process_time()
            while time.perf_counter() - begun < seconds:
                for key in keys:
                    values[key]
                rounds += 1
            return figures(rounds * len(keys), [0.0], begun, cpu)


def main(name: str, port: str, flight: str, seconds: str) -> None:
    """Measures the named client and prints the results."""
    given = int(port), int(flight), float(seconds)
    if name in ("aetcd", "grpc"):
        result = asyncio.run({"aetcd": aetcd, "grpc": grpc}[name](*given))
    else:
        result = {"native": native, "mirror": mirror}[name](*given)
    print(json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
