"""The CPU time of one member for values that need several pages of LMDB."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice

from bench.harness.rows import Options, Row
from bench.harness.servers import (
    SIDES,
    START_SECONDS,
    Side,
    alternate,
    running,
)
from kvnode import Client, delete, put
from kvnode.base.limits import MIB
from kvnode.client.conditions import Operation
from tests.support.waiting import wait_until

IDLE_SECONDS = 3.0  # several flush intervals
IDLE_CPU_MS = 100.0  # an idle server takes less in that time
LARGE_VALUE_KILOBYTES = 5, 9, 30, 100, 1000
LARGE_VALUES_BYTES = 100 * MIB  # of each size
LIST_REPEATS = 3


def after_mass_delete(options: Options) -> Iterator[Row]:
    """Deleting every second value leaves single free pages, and a larger value needs adjacent ones.

    The CPU time includes the flush, in which LMDB searches for them.
    """
    options = replace(options.scaled(0.3), node_flags=("--flush-interval=1s", *options.node_flags))
    keys = [f"small/{number:08d}" for number in range(options.keys)]
    large_puts = options.keys // 10

    def measure(name: str) -> dict[str, float]:
        def put_cpu_us(prefix: str) -> float:
            before = _cpu_ms_when_idle(side)
            _write(client, (put(f"{prefix}/{n}", bytes(9000)) for n in range(large_puts)))
            return 1000 * (_cpu_ms_when_idle(side) - before) / large_puts

        with running(options, name) as side, side.target.client() as client:
            _write(client, (put(key, bytes(4000)) for key in keys))
            costs = {"before the delete": put_cpu_us("before")}
            _write(client, map(delete, keys[::2]))
            side.sandbox.free_history()
            costs["after the delete and a compaction"] = put_cpu_us("deleted")
            client.defragment(timeout=START_SECONDS)
            return costs | {"after a defragmentation": put_cpu_us("defragmented")}

    results = alternate(options.rounds, SIDES, measure)
    for when in results[0][0]:
        cpu_us = ([costs[when] for costs in own] for own in results)
        yield Row(f"CPU time for a put of 9 kB, {when}", "µs", *cpu_us, higher=False)


def large_values(options: Options) -> Iterator[Row]:
    """Measures values that are stored in several chunks. A put's CPU time includes its flush."""
    options = replace(options, node_flags=("--flush-interval=1s", *options.node_flags))

    def measure(name: str) -> dict[str, float]:
        costs = {}
        with running(options, name) as side, side.target.client() as client:
            for kilobytes in LARGE_VALUE_KILOBYTES:
                value = os.urandom(1000 * kilobytes)
                keys = [f"{kilobytes}/{n:08d}" for n in range(LARGE_VALUES_BYTES // len(value))]
                per_request = min(100, max(1, MIB // len(value)))
                before = side.cpu_ms()
                _write(client, (put(key, value) for key in keys), per_request)
                written = _cpu_ms_when_idle(side)
                for start in LIST_REPEATS * keys[::per_request]:
                    client.range(start, f"{kilobytes}0", limit=per_request)
                listed_ms = (side.cpu_ms() - written) / LIST_REPEATS
                costs[f"a put of {kilobytes:,} kB"] = 1000 * (written - before) / len(keys)
                costs[f"listing a value of {kilobytes:,} kB"] = 1000 * listed_ms / len(keys)
        return costs

    results = alternate(options.rounds, SIDES, measure)
    for what in results[0][0]:
        cpu_us = ([costs[what] for costs in own] for own in results)
        yield Row(f"CPU time for {what}", "µs", *cpu_us, higher=False)


def _cpu_ms_when_idle(side: Side) -> float:
    """Waits for the end of background work, such as the removal of a defragmented file."""

    def is_idle() -> bool:
        before = side.cpu_ms()
        time.sleep(IDLE_SECONDS)
        return abs(side.cpu_ms() - before) < IDLE_CPU_MS  # a thread's exit lowers the sum

    wait_until(is_idle, "an idle server", START_SECONDS)
    return side.cpu_ms()


def _write(client: Client, operations: Iterator[Operation], per_request: int = 100) -> None:
    while some := list(islice(operations, per_request)):
        client.txn(then=some)
