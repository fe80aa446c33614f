"""The set-up that people run: mutual TLS on both ports, and clients and watches on all members.

The load comes from etcd's Go client (tests/peers/caller), as that of most programs does.
`kvnode bench` would leave more of the shared cores to the servers, which favours the faster one.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, NamedTuple

from bench.comparisons.requests import IN_FLIGHT, point_name
from bench.harness.rows import CPU_SUFFIX, Options, Row
from bench.harness.servers import KEY_SET, WARM_UP_PART, Pair, Side, production_cluster
from tests.support.servers.etcd import find

QUIET_RATE = 200


class Report(NamedTuple):
    """The caller's figures by kind of request, and the members' CPU time per request."""

    kinds: dict[str, dict[str, float]]
    cpu_ms: float


def curves(options: Options) -> Iterator[Row]:
    """Its measurements are half as long, because there are many."""
    pair = production_cluster(options)
    for kind in ("read", "put"):
        for count in IN_FLIGHT:
            reports = run_caller(pair, options.seconds / 2, kinds=[kind], in_flight=count)
            yield from _point_rows(point_name(kind, count), reports, kind)


def quiet_cluster(options: Options) -> Iterator[Row]:
    pair = production_cluster(options)
    reports = run_caller(pair, options.seconds, kinds=["put", "read"], rate=QUIET_RATE)
    for kind in ("put", "read"):
        for percentile in (50, 99):
            yield _latency_row(kind.capitalize(), reports, kind, percentile)
    yield _cpu_row("Puts and reads", reports)


def run_caller(pair: Pair, seconds: float, **load: Any) -> list[list[Report]]:
    """Compacts, and lets the sides alternate. Connections and watches stay for all rounds."""
    callers: dict[Side, subprocess.Popen[str]] = {}

    def measure(side: Side) -> Report:
        if side not in callers:
            callers[side] = stack.enter_context(_start_caller(side))
            stack.callback(callers[side].kill)
        _send(callers[side], seconds=WARM_UP_PART * seconds, **load)
        before = side.cpu_ms()
        kinds = _send(callers[side], seconds=seconds, **load)
        requests = sum(figures["count"] for figures in kinds.values())
        return Report(kinds, (side.cpu_ms() - before) / requests)

    pair.compact()
    with ExitStack() as stack:
        return pair.measure_both(measure)


def _start_caller(side: Side) -> subprocess.Popen[str]:
    files = side.target.credentials
    command = [
        str(find("caller")),
        f"-endpoints={','.join(side.target.urls)}",
        f"-prefix={side.sandbox.prefix}{KEY_SET}",
        f"-cacert={files.cacert}",
        f"-cert={files.cert}",
        f"-key={files.key}",
    ]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def _send(caller: subprocess.Popen[str], **load: Any) -> dict[str, dict[str, float]]:
    print(json.dumps(load), file=caller.stdin, flush=True)
    answer = caller.stdout.readline()
    if not answer:
        raise RuntimeError("the Go client has failed: its message is above")
    return json.loads(answer)


def _figures(reports: list[list[Report]], kind: str, figure: str) -> list[list[float]]:
    return [[report.kinds[kind][figure] for report in own] for own in reports]


def _point_rows(name: str, reports: list[list[Report]], kind: str) -> Iterator[Row]:
    yield Row(name, "/s", *_figures(reports, kind, "rate"))
    yield _latency_row(name, reports, kind, 99)
    yield _cpu_row(name, reports)


def _latency_row(name: str, reports: list[list[Report]], kind: str, percentile: int) -> Row:
    values = _figures(reports, kind, f"p{percentile}_ms")
    return Row(f"{name}: p{percentile}", "ms", *values, higher=False)


def _cpu_row(name: str, reports: list[list[Report]]) -> Row:
    values = ([report.cpu_ms for report in own] for own in reports)
    return Row(name + CPU_SUFFIX, "ms", *values, higher=False)
