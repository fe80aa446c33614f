"""Compares etcd with one, four and eight gateways on eight emulated cores.

Each is one member with mutual TLS. The load generator has 24 connections, and is not throttled.
harness/emulated_cores says how the emulation favours etcd.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import pairwise
from typing import Any, NamedTuple

from bench.comparisons.requests import LIST, LIST_PARTS
from bench.harness.emulated_cores import emulated_cores
from bench.harness.rows import Options, Row
from bench.harness.servers import PUTS, Metered, Pair, Side, row, running

CONNECTIONS = 24
ROUND_PART = 0.5
"""Of `--seconds`, because a round has four sides."""
GATEWAYS = {1: "1 gateway", 4: "4 gateways", 8: "8 gateways"}
"""Four are the default on eight cores."""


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
    with ExitStack() as stack:
        sides = [stack.enter_context(running(options, "baseline", mutual_tls=True))]
        for count in GATEWAYS:
            node = running(options, "kvnode", flags=[f"--gateways={count}"], mutual_tls=True)
            sides.append(stack.enter_context(node))
        pair = Pair(options, sides, load.value_size)
        baseline, *results = pair.measure_both(measure)
    unit = "keys/s" if is_list else "/s"
    nodes = list(zip(GATEWAYS.values(), results, strict=True))
    for name, own in nodes:
        yield row(load.row_name(name), unit, [baseline, own], rate)
    for (fewer, before), (more, after) in pairwise(nodes):
        yield row(load.row_name(f"{more} against {fewer}"), unit, [before, after], rate)
