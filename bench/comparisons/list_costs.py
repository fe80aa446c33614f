"""Measures the CPU time that a listed key costs one member with mutual TLS.

Nothing is written, so almost all of it is the gateway's.
"""

from __future__ import annotations

from collections.abc import Iterator

from bench.comparisons.requests import LIST, LIST_PARTS
from bench.harness.rows import Options, Row
from bench.harness.servers import Metered, Pair, both_running, row


def rows(options: Options, value_size: int) -> Iterator[Row]:
    with both_running(options, mutual_tls=True) as sides:
        pair = Pair(options.scaled(LIST_PARTS[0]), sides, value_size)
        results = pair.run(LIST, clients=12, conns=12, watchers=[], warm_up=0)
    name = f"CPU time per listed key, with a value of {value_size:,} bytes"
    yield row(name, "µs", results, _cpu_us_per_key, higher=False)


def _cpu_us_per_key(metered: Metered) -> float:
    return 1e6 * metered.cpu_seconds / metered.measurement.operations["list"].keys
