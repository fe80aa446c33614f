"""An ordinary day: a cluster that is idle or lightly loaded."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace

from bench.harness.rows import Options, Row
from bench.harness.servers import Pair, Side, both_running, cpu_row, latency_row, ordinary_cluster

IDLE_KEYS = 1000
SETTLE_SECONDS = 3.0  # after a pause, timers are overdue


def idle_cpu(options: Options) -> Iterator[Row]:
    """The stores have a thousand keys, and a client stays connected."""

    def measure(side: Side) -> float:
        time.sleep(SETTLE_SECONDS)
        before = side.cpu_ms()
        time.sleep(options.seconds)
        return (side.cpu_ms() - before) / options.seconds

    with both_running(options, 3) as sides:
        pair = Pair(replace(options, keys=IDLE_KEYS), sides)
        yield Row(
            "CPU time per second, all members", "ms", *pair.measure_both(measure), higher=False
        )


def light_load(options: Options) -> Iterator[Row]:
    """Its measurements are three times as long, because a quiet kvnode flushes only every 30 s."""
    seconds = 3 * options.seconds
    results = ordinary_cluster(options).run(
        {"read": {"kind": "range"}, "put": {"kind": "put"}},
        rate=200,
        clients=99,
        duration=seconds,
        warm_up=0,
    )
    for name, operation in (("Put", "put"), ("Read", "read"), ("From put to event", "watch")):
        for percentile in (50, 99):
            yield latency_row(name, results, operation, percentile)
    yield cpu_row(results, seconds)
