"""Compares etcd, one gateway and four on eight emulated cores (harness/emulated_cores).

Each is one member with mutual TLS. The load generator has 24 connections, and is not throttled.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from bench.comparisons.requests import LIST, LIST_PARTS
from bench.harness.emulated_cores import emulated_cores
from bench.harness.rows import Options, Row
from bench.harness.servers import PUTS, Metered, Pair, Side, row, running

CONNECTIONS = 24
ROUND_PART = 0.7
"""Of `--seconds`, because a round has three sides."""
ONE, FOUR = "1 gateway", "4 gateways"


class Load(NamedTuple):
    name: str
    operations: dict[str, Any]
    counted: str
    """The operation whose throughput is reported."""
    clients: int
    watchers: Sequence[dict[str, int]] = ()
    value_size: int = 256

    def row_name(self, gateways: str) -> str:
        return f"{self.name}, {gateways}"


LOADS = (
    Load("Reads", {"read": {"kind": "range"}}, "read", 1000),
    Load("Lists of 256-byte values", LIST, "list", CONNECTIONS),
    Load("Lists of 5 kB values", LIST, "list", CONNECTIONS, value_size=5000),
    Load("Events to 1,000 watches", PUTS, "watch", 10, [{"streams": 20, "per_stream": 50}]),
    Load("Puts with 4 watches open", PUTS, "put", 1000, [{"streams": 4}]),
)


def rows(options: Options, load: Load) -> Iterator[Row]:
    is_list = load.counted == "list"

    def measure(side: Side) -> Metered:
        workload = pair.workload(
            load.operations,
            clients=load.clients,
            conns=CONNECTIONS,
            watchers=list(load.watchers),
            warm_up=0,  # its last lists would run for seconds of the round, and not be counted
        )
        with emulated_cores(side.node.pids(), limits_threads=side.name != "etcd"):
            return side.run(workload)

    def rate(metered: Metered) -> float:
        figures = metered.measurement.operations[load.counted]
        return figures.key_rate if is_list else figures.rate

    options = replace(options.scaled(LIST_PARTS[0]), seconds=ROUND_PART * options.seconds)
    with (
        running(options, "baseline", mutual_tls=True) as other,
        running(options, "kvnode", flags=["--gateways=1"], mutual_tls=True) as narrow,
        running(options, "kvnode", flags=["--gateways=4"], mutual_tls=True) as wide,
    ):
        pair = Pair(options, [other, narrow, wide], load.value_size)
        baseline, one, four = pair.measure_both(measure)
    unit = "keys/s" if is_list else "/s"
    yield row(load.row_name(ONE), unit, [baseline, one], rate)
    yield row(load.row_name(FOUR), unit, [baseline, four], rate)
    yield row(load.row_name(f"{FOUR} against {ONE}"), unit, [one, four], rate)
