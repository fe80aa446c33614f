"""Loads both sides with etcd's own `benchmark`. Its clients spread over all members."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from bench.comparisons.generator import execute
from bench.comparisons.requests import IN_FLIGHT, point_name
from bench.harness.rows import Options, Row
from bench.harness.servers import Side, both_running, run_rounds
from tests.support.servers.etcd import find


def _run(side: Side, words: Sequence[str], clients: int, total: int) -> float:
    """Sends `total` requests, and returns their rate per second."""
    report, _ = execute(
        find("benchmark"),
        *words,
        f"--endpoints={','.join(side.target.urls)}",
        "--precise",
        f"--conns={min(clients, 9)}",
        f"--clients={clients}",
        f"--total={total}",
    )
    if "Error distribution" in report:
        raise RuntimeError(f"{side.name}: {report[report.index('Error distribution') :]}")
    return float(re.search(r"Requests/sec:\s+(\S+)", report)[1])


def _rate_row(options: Options, sides: Sequence[Side], clients: int) -> Row:
    """Measures the throughput of puts.

    The tool takes a number of requests. So each run of a side tells how many fill its next one.
    """
    words = ["put", "--key-size=56", "--val-size=256", f"--key-space-size={options.keys // 10}"]
    rates: dict[str, float] = {}

    def measure(side: Side) -> float:
        if side.name not in rates:
            rates[side.name] = _run(side, words, clients, 200 + 5 * clients)
        rates[side.name] = _run(side, words, clients, round(rates[side.name] * options.seconds))
        return rates[side.name]

    return Row(point_name("put", clients), "/s", *run_rounds(options.rounds, sides, measure))


def whole_curve(options: Options) -> Iterator[Row]:
    with both_running(options, 3) as sides:
        for clients in IN_FLIGHT:
            yield _rate_row(options, sides, clients)
