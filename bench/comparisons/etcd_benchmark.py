"""Loads both sides with etcd's own `benchmark`. Its clients spread over all members."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from bench.comparisons.generator import execute
from bench.comparisons.requests import IN_FLIGHT, point_name
from bench.harness.rows import Options, Row
from bench.harness.servers import Side, both_running, run_rounds
from tests.support.servers.etcd import find

READ_KEY = "/registry/configmaps/default/settings"
STEADY_RATE = 200


def _run(side: Side, words: Sequence[str], clients: int, total: int) -> str:
    """Sends `total` requests, and returns the tool's report."""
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
    return report


def _figure(report: str, label: str) -> float:
    return float(re.search(rf"{label}\s+(\S+)", report)[1])


def _puts(options: Options) -> list[str]:
    return ["put", "--key-size=56", "--val-size=256", f"--key-space-size={options.keys // 10}"]


def rate_row(options: Options, sides: Sequence[Side], kind: str, clients: int) -> Row:
    """Measures the throughput of "put" or "read".

    The tool takes a number of requests. So each run of a side tells how many fill its next one.
    """
    words = _puts(options) if kind == "put" else ["range", READ_KEY]
    rates: dict[str, float] = {}

    def measure(side: Side) -> float:
        if side.name not in rates:
            with side.target.client() as client:
                client.put(READ_KEY, bytes(256))
            warm_up = _run(side, words, clients, 200 + 5 * clients)
            rates[side.name] = _figure(warm_up, "Requests/sec:")
        report = _run(side, words, clients, round(rates[side.name] * options.seconds))
        rates[side.name] = _figure(report, "Requests/sec:")
        return rates[side.name]

    return Row(point_name(kind, clients), "/s", *run_rounds(options.rounds, sides, measure))


def steady_rows(options: Options, sides: Sequence[Side]) -> Iterator[Row]:
    """Measures the median latency and the members' CPU time at STEADY_RATE puts a second."""
    total = round(STEADY_RATE * options.seconds)

    def measure(side: Side) -> dict[str, float]:
        before = side.cpu_ms()
        report = _run(side, [*_puts(options), f"--rate={STEADY_RATE}"], 10, total)
        return {
            "p50": _figure(report, "50% in") * 1000,
            "CPU time per put": (side.cpu_ms() - before) / total,
        }

    baseline, kvnode = run_rounds(options.rounds, sides, measure)
    for name in baseline[0]:
        yield Row(
            f"{STEADY_RATE} puts a second: {name}",
            "ms",
            [figures[name] for figures in baseline],
            [figures[name] for figures in kvnode],
            higher=False,
        )


def whole_curve(options: Options) -> Iterator[Row]:
    with both_running(options, 3) as sides:
        for clients in IN_FLIGHT:
            yield rate_row(options, sides, "put", clients)
