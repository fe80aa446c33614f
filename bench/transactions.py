"""Counts the attempts of 200 transactions that increment one key, and times them.

It uses only the public API, so the Python of another release can run it for a comparison:

    .venv/bin/python bench/transactions.py
"""

import asyncio
import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor
from statistics import median
from threading import Barrier

import kvnode
from kvnode.testing import temporary_node

INCREMENTS = 200
PROCESSES = 1, 20
ROUNDS = 5
KEY = "counter"


async def increment(url: str, count: int, start: Barrier) -> tuple[int, float, float]:
    """Runs `count` transactions at once. Returns their attempts, and when they began and ended."""
    attempts = 0

    async def add_one(transaction: kvnode.AsyncTransaction) -> None:
        nonlocal attempts
        attempts += 1
        transaction.put(KEY, str(int(await transaction.get(KEY) or 0) + 1))

    async with kvnode.AsyncClient(url, timeout=60) as client:
        await client.transaction(lambda transaction: transaction.get(KEY))  # connects and imports
        await asyncio.to_thread(start.wait)
        began = time.monotonic()
        await asyncio.gather(*(client.transaction(add_one) for _ in range(count)))
        return attempts, began, time.monotonic()


def run_process(url: str, count: int, start: Barrier) -> tuple[int, float, float]:
    return asyncio.run(increment(url, count, start))


def measure(url: str, processes: int) -> tuple[int, float]:
    """Returns the attempts and the seconds of one round."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["__main__", "kvnode.client.async_client"])
    with context.Manager() as manager, ProcessPoolExecutor(processes, context) as pool:
        arguments = url, INCREMENTS // processes, manager.Barrier(processes)
        running = [pool.submit(run_process, *arguments) for _ in range(processes)]
        attempts, began, ended = zip(*(future.result() for future in running), strict=True)
    with kvnode.connect(url) as client:
        counter = client.get(KEY)
        assert counter is not None and int(counter.value) == INCREMENTS
        client.delete(KEY)
    return sum(attempts), max(ended) - min(began)


def main() -> None:
    with temporary_node() as node:
        for processes in PROCESSES:
            rounds = [measure(node.native_url, processes) for _ in range(ROUNDS)]
            attempts, seconds = map(median, zip(*rounds, strict=True))
            print(f"processes: {processes}, attempts: {attempts:,}, seconds: {seconds:.2f}")


if __name__ == "__main__":
    main()
