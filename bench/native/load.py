"""The Python program of programs.py. It also runs in NATS's environment, which lacks kvnode."""

import asyncio
import itertools
import json
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from types import SimpleNamespace
from typing import Any

TIMEOUT_SECONDS = 60
Put = Callable[[str, bytes], Awaitable[object]]
Get = Callable[[str], Awaitable[Any]]


async def connect(url: str, is_serializable: bool, stack: AsyncExitStack) -> tuple[Put, Get]:
    if url.startswith("nats:"):
        import nats  # type: ignore[import-not-found]

        connection = await stack.enter_async_context(await nats.connect(url))
        bucket = await connection.jetstream(timeout=TIMEOUT_SECONDS).key_value("bench")
        return bucket.put, bucket.get
    from kvnode import AsyncClient

    client = await stack.enter_async_context(AsyncClient(url, timeout=TIMEOUT_SECONDS))
    return client.put, partial(client.get, serializable=is_serializable)


async def main(job: SimpleNamespace) -> None:
    keys = itertools.cycle([f"key/{n}" for n in range(job.keys)])
    value = bytes(job.value_bytes)
    done, is_running = 0, True

    async def repeat(put: Put, get: Get) -> None:
        nonlocal done
        while is_running:
            if job.operation == "put":
                await put(next(keys), value)
            else:
                assert (await get(next(keys))).value == value
            done += 1

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        for url in itertools.islice(itertools.cycle(job.urls), job.connections):
            put, get = await connect(url, job.operation == "serializable get", stack)
            for _ in range(job.tasks):
                tasks.create_task(repeat(put, get))
        for seconds in (job.warm_up_seconds, job.seconds):
            await asyncio.sleep(seconds)
            print(done, time.perf_counter(), time.process_time(), flush=True)
        is_running = False


if __name__ == "__main__":
    asyncio.run(main(SimpleNamespace(**json.loads(sys.argv[1]))))
