"""The CPU time and the memory of a cluster that gets no requests."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace

from bench.harness.rows import Options, Row
from bench.harness.servers import Pair, Side, both_running
from kvnode.base.limits import MIB
from tests.support.servers.process import memory

IDLE_KEYS = 1000
SETTLE_SECONDS = 3.0  # after a pause, timers are overdue


def rows(options: Options) -> Iterator[Row]:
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
        yield Row("Memory of a member", "MiB", *pair.measure_both(_member_mib), higher=False)


def _member_mib(side: Side) -> float:
    """Returns the memory of the largest member, without the page cache."""
    members = (memory(node.pids()) for node in side.cluster.nodes)
    return max(used.pss_anon + used.pss_shmem for used in members) / MIB
