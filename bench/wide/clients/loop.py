"""The Python program of rows.py. It also runs in the peer's environment, which lacks kvnode."""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

VALUE = b"v" * 256
PART_KEYS = 10_000


async def measure(step: Callable[[], Awaitable[Any]], tasks: int, seconds: float) -> None:
    async def repeat() -> int:
        done = 0
        while not done or time.perf_counter() < started + seconds:
            await step()
            done += 1
        return done

    await step()
    started, cpu_seconds = time.perf_counter(), time.process_time()
    done = sum(await asyncio.gather(*(repeat() for _ in range(tasks))))
    print(done, time.perf_counter() - started, time.process_time() - cpu_seconds)


async def main(library: str, url: str, operation: str, name: str, *numbers: str) -> None:
    async def step() -> None:
        if operation == "put":
            await client.put(key, VALUE)
        elif operation == "get":
            assert await client.get(key)
        elif library == "kvnode":
            assert len((await client.range(key, prefix=True)).kvs) == expected
        else:
            assert sum([len(await client.get_prefix(part)) for part in parts]) == expected

    client: Any
    key, expected = name.encode(), int(numbers[0])
    # The peer refuses a response above 4 MiB, so it reads the tree in parts of a thousand folders.
    numbered = [b"%sservice%03d" % (key, part) for part in range(expected // PART_KEYS + 1)]
    parts = numbered if expected > PART_KEYS else [key]
    connection: Any
    if library == "kvnode":
        from kvnode import AsyncClient

        connection = AsyncClient(url, timeout=60)
    else:
        from etcd_client import Client  # type: ignore[import-not-found]

        connection = Client([url]).connect()
    async with connection as client:
        await measure(step, tasks=int(numbers[1]), seconds=float(numbers[2]))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
