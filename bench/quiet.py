"""What a cluster costs while nobody uses it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from bench.rows import Options, Row
from bench.servers import Pair, Side, alternate, running

KEYS = 1000
SETTLE_SECONDS = 10.0       # for the flush and the first check of the stored data
TURN_SECONDS = 10.0


def _cpu_ms(side: Side) -> float:
    """Returns the CPU time of all threads. The 10 ms steps of /proc/PID/stat are too coarse."""
    files = (file for node in side.cluster.nodes for pid in node.pids()
             for file in Path(f"/proc/{pid}/task").glob("*/schedstat"))
    return sum(int(file.read_text().split()[0]) for file in files) / 1e6


def idle_cpu(options: Options, members: int) -> Iterator[Row]:
    """The stores have a thousand keys, and a client stays connected."""

    def turn(side: Side) -> float:
        before = _cpu_ms(side)
        time.sleep(TURN_SECONDS)
        return (_cpu_ms(side) - before) / TURN_SECONDS

    with running(options, "etcd", members) as etcd, running(options, "kvnode", members) as kvnode:
        pair = Pair(replace(options, keys=KEYS), [etcd, kvnode])
        time.sleep(SETTLE_SECONDS)
        name = "CPU time per second of an idle " + ("node" if members == 1 else "cluster of three")
        yield Row(name, "ms", *alternate(options, pair.sides, turn), higher=False)
