"""Throughput and latency of each kind of request, on filled stores with a watch open."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from math import ceil
from typing import Any

from bench.harness.rows import Options, Row, results_path
from bench.harness.servers import (
    PUTS,
    Metered,
    Side,
    filled,
    ordinary_cluster,
    rate_row,
    row,
)
from kvnode.loadgen.output.report import render
from kvnode.loadgen.results import Case, Run

SOME_PUTS = {"put": {"kind": "put", "rate": 100, "clients": 1000}}
KINDS = {"put": ("Puts", PUTS), "read": ("Reads", {"read": {"kind": "range"}} | SOME_PUTS)}
IN_FLIGHT = (1, 10, 100, 1000)
PAGE_KEYS = 500
LIST = {"list": {"kind": "list", "limit": PAGE_KEYS}}
LIST_WRITES = {"without writes": {}, "during 100 puts a second": SOME_PUTS}
LIST_PARTS = 0.005, 0.1
"""Of `--keys`. For each page, etcd counts the rest of the range, so its size decides the ratio."""
LISTS_MIN = 3
"""A round lasts about this many lists, or more. etcd's first pages are its slowest, so a round
that ends within the first list could understate its rate by half. This keeps that below 10%."""


def point_name(kind: str, clients: int) -> str:
    """Names the row of throughput for one point of a curve."""
    return f"{KINDS[kind][0]}, {clients:,} in flight"


def ends_of_curves(options: Options, members: int) -> Iterator[Row]:
    """The rows by which two builds are compared."""
    pair = filled(options.scaled(0.1), members)
    for kind, clients in (("put", 1), ("put", 1000), ("read", 1000)):
        yield rate_row(
            f"{point_name(kind, clients)}, cluster of {members}",
            pair.run(KINDS[kind][1], clients=clients),
            kind,
        )


def list_name(keys: int, writes: str) -> str:
    return f"A list of {keys:,} keys in pages of {PAGE_KEYS}, {writes}"


def lists(options: Options, part: float) -> Iterator[Row]:
    def round_seconds(side: Side) -> float:
        pages = ceil(pair.options.keys / PAGE_KEYS)
        once = side.run(pair.workload(LIST, clients=1, total=pages, duration=0, warm_up=0))
        return max(options.seconds, LISTS_MIN * once.measurement.operations["list"].seconds)

    def measure(operations: dict[str, Any], side: Side) -> Metered:
        if side not in seconds:
            seconds[side] = round_seconds(side)
        return side.run(pair.workload(operations, clients=1, duration=seconds[side]))

    seconds: dict[Side, float] = {}
    pair = filled(options.scaled(part), 3)
    for writes, operations in LIST_WRITES.items():
        yield row(
            list_name(pair.options.keys, writes),
            "keys/s",
            pair.measure_both(partial(measure, LIST | operations)),
            lambda metered: metered.measurement.operations["list"].key_rate,
        )


def mix(options: Options) -> Iterator[Row]:
    """Also writes the report that docs/guides/run-a-load-test.md shows."""
    pair = ordinary_cluster(options)
    operations = {
        "read": {"kind": "range", "weight": 19, "distribution": "zipfian"},
        "update": {"kind": "put", "distribution": "zipfian"},
    }
    results = pair.run(operations, clients=100)
    yield rate_row("95% reads and 5% puts of Zipfian keys, 100 in flight", results)
    case = Case(
        pair.workload(operations, clients=100, name=f"95% reads of {pair.options.keys:,} keys"),
        {
            side.name: [metered.measurement for metered in own]
            for side, own in zip(pair.sides, results, strict=True)
        },
    )
    run = Run(targets={side.name: side.sandbox.about for side in pair.sides}, cases=[case])
    path = results_path(options.keys, pair.sides[0].name).with_suffix(".html")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(render(run), encoding="utf-8")


def watch_events(options: Options) -> Iterator[Row]:
    results = ordinary_cluster(options).run(
        PUTS, clients=10, watchers=[{"streams": 10, "per_stream": 10}]
    )
    yield rate_row("Events to 100 watches, from 10 writers", results, "watch")
