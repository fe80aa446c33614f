"""Puts for minutes, with compaction. Short rounds leave out garbage collection and most flushes."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from bench.harness.rows import Options, Row
from bench.harness.servers import KEY_SET, PUTS, SIDES, Metered, Side, alternate, running
from kvnode.base.limits import MIB
from kvnode.loadgen.results import ALL
from kvnode.loadgen.workload import build_workload

LENGTH_FACTOR = 36
"""The load with compaction lasts this many times `--seconds`."""
KEYS_PART, COMPACTION_PART = 0.1, 0.25
"""Of `--keys`: the number of keys, and the number of revisions between two compactions."""
UNITS = {
    "Puts, before the first compaction": "/s",
    "Puts, with compaction": "/s",
    "CPU time per put, before the first compaction": "µs",
    "CPU time per put, with compaction": "µs",
    "Peak memory, without the page cache": "MiB",
    "Peak size of the database file": "MiB",
}


def rows(options: Options) -> Iterator[Row]:
    baseline, kvnode = alternate(options.rounds, SIDES, partial(_measure, options))
    for index, (name, unit) in enumerate(UNITS.items()):
        values = [one[index] for one in baseline], [one[index] for one in kvnode]
        yield Row(name, unit, *values, higher=unit == "/s")


def _measure(options: Options, name: str) -> list[float]:
    """Returns the figures in the order of UNITS."""
    with running(options, name) as side, side.target.client() as client:
        early = _put(options, side, options.seconds)
        file_bytes = compacted = next_compaction = 0
        with side.node.watch_memory(seconds=1) as memory, ThreadPoolExecutor(1) as pool:
            load = pool.submit(_put, options, side, LENGTH_FACTOR * options.seconds)
            while not load.done():
                status = client.status()
                file_bytes = max(file_bytes, status.db_size)
                # As in Kubernetes, a compaction keeps the history since the one before. But it goes
                # by revisions instead of time, so that the faster side need not keep more.
                if status.header.revision > next_compaction + COMPACTION_PART * options.keys:
                    if next_compaction:
                        client.compact(next_compaction)
                    compacted, next_compaction = next_compaction, status.header.revision
                time.sleep(1)
    phases = early, load.result()
    if not compacted:
        raise RuntimeError(f"{side.name} has not reached a compaction: raise --seconds")
    return [
        *(phase.measurement.operations[ALL].rate for phase in phases),
        *(1e6 * phase.cpu_seconds / phase.revisions for phase in phases),
        memory.unevictable / MIB,
        file_bytes / MIB,
    ]


def _put(options: Options, side: Side, seconds: float) -> Metered:
    keys = {"count": options.scaled(KEYS_PART).keys, "value_size": 256, "preload": True}
    workload = build_workload(
        {
            "keys": {KEY_SET: keys},
            "operations": PUTS,
            "clients": 1000,
            "conns": 9,
            "duration": seconds,
            "warm_up": 0,
        }
    )
    side.sandbox.prepare(workload)  # so that the CPU time leaves out the preload
    metered = side.run(workload)
    if errors := metered.measurement.operations[ALL].errors:
        raise RuntimeError(f"{side.name}: {errors}")
    return metered
