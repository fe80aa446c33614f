"""Compares kvnode's two client protocols. Here the baseline is gRPC, and the other side ZeroMQ.

Both get the same requests from the same load generator, on one cluster of three members. Both are
encrypted and authenticate the client: gRPC with mutual TLS, and ZeroMQ with CURVE.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

from bench.comparisons.requests import point_name
from bench.harness.rows import CPU_SUFFIX, Options, Row
from bench.harness.servers import WARM_UP_PART, Metered, Pair, alternate, rate_row, row, running
from kvnode.loadgen.results import ALL
from tests.support.servers.curve_keys import CurveKeys

LOADS = {
    point_name("read", 1): ({"kind": "range"}, 1),
    point_name("read", 1000): ({"kind": "range"}, 1000),
    point_name("put", 1): ({"kind": "put"}, 1),
    point_name("put", 1000): ({"kind": "put"}, 1000),
    "Transactions of 100 puts, 50 in flight": ({"kind": "batch", "txn_ops": 100}, 50),
}
"""The operation of each row, and the number of requests in flight."""


def rows(options: Options) -> Iterator[Row]:
    def measure(operation: dict[str, Any], clients: int, protocol: dict[str, Any]) -> Metered:
        # The warm-up is a run of its own, so that the CPU time covers only the counted requests.
        workload = partial(pair.workload, {"load": operation}, clients=clients, warm_up=0)
        side.run(workload(duration=WARM_UP_PART * options.seconds), **protocol)
        return side.run(workload(), **protocol)

    keys = CurveKeys(options.folder)
    with running(options, "kvnode", 3, keys.flags, mutual_tls=True) as side:
        pair = Pair(options.scaled(0.1), [side])
        for name, load in LOADS.items():
            pair.compact()
            zeromq = {"urls": side.native_urls(), "credentials": keys.credentials}
            results = alternate(options.rounds, [{}, zeromq], partial(measure, *load))
            yield rate_row(name, results)
            yield row(name + CPU_SUFFIX, "ms", results, _cpu_ms_per_request, higher=False)


def _cpu_ms_per_request(metered: Metered) -> float:
    return 1000 * metered.cpu_seconds / metered.measurement.operations[ALL].count
