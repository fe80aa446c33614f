"""Lists keys as Kubernetes does: one list at a time, on one connection with mutual TLS.

Since version 1.37, the API server reads with RangeStream. Before that, it read pages of 10,000 keys
(bench/kubernetes_recording.txt). The client is etcd's own for Go, and the server is one member on
real cores. Nothing is written, so almost all of kvnode's CPU time is that of one gateway.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from bench.comparisons.production import run_caller
from bench.comparisons.requests import PAGE_KEYS
from bench.harness.rows import Options, Row
from bench.harness.servers import Pair, both_running

PART = 0.02
"""Of `--keys`. That gives two of Kubernetes' pages."""
STREAMED = 0
KUBERNETES_PAGE_KEYS = 10_000
VALUES = {256: "256-byte values", 5000: "5 kB values"}
CPU_SUFFIX = ": CPU time per key"


class Listing(NamedTuple):
    value_size: int
    page_keys: int

    @property
    def name(self) -> str:
        how = "RangeStream" if self.page_keys == STREAMED else f"Pages of {self.page_keys:,}"
        return f"{how}, {VALUES[self.value_size]}"


AS_KUBERNETES = [
    Listing(size, page_keys) for page_keys in (STREAMED, KUBERNETES_PAGE_KEYS) for size in VALUES
]
LISTINGS = [*AS_KUBERNETES, Listing(256, PAGE_KEYS)]
"""The last one shows the fixed cost of a page, which counts the rest of the range."""


def rows(options: Options, value_size: int) -> Iterator[Row]:
    # A running cluster has most of its keys in the database, and not in the faster memtable.
    flags = "--flush-interval=1s", *options.node_flags
    options = replace(options.scaled(PART), node_flags=flags)
    with both_running(options, mutual_tls=True) as sides:
        pair = Pair(options, sides, value_size)
        for listing in LISTINGS:
            if listing.value_size == value_size:
                yield from _measure(pair, listing)


def _measure(pair: Pair, listing: Listing) -> Iterator[Row]:
    keys = pair.options.keys
    reports = run_caller(
        pair, pair.options.seconds, kinds=["list"], in_flight=1, page_keys=listing.page_keys
    )
    rates = ([report.kinds["list"]["rate"] * keys for report in own] for own in reports)
    yield Row(listing.name, "keys/s", *rates)
    cpu_us = ([1000 * report.cpu_ms / keys for report in own] for own in reports)
    yield Row(listing.name + CPU_SUFFIX, "µs", *cpu_us, higher=False)
