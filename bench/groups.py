"""The groups of rows, in the order in which they run and are published."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from bench import (
    clusters,
    console,
    generator,
    pipelines,
    python_clients,
    quiet,
    requests,
    sizing,
    storage,
)
from bench.rows import Options, Row


class Group(NamedTuple):
    """Measurements that are selected together."""

    title: str
    measurements: list[Callable[[Options], Iterable[Row]]]
    continues: bool = False
    """It may use the filled servers that the group before it leaves."""


USUAL = {
    "load": Group("Loading", [storage.load]),
    "reads": Group("Reads", [
        requests.reads, partial(requests.reads, native=True), requests.lists, requests.counts,
        requests.mix,
    ], continues=True),
    "writes": Group("Writes", [
        requests.paced_puts, requests.single_puts, requests.puts, requests.native_puts,
        requests.swaps, requests.watch_events, requests.leases,
    ], continues=True),
    "restart": Group("Restart", [storage.restart], continues=True),
    "large_values": Group("Large values", [
        partial(storage.other_load, part=0.15, value_size=5000, goal=1.5),
    ]),
    "cluster": Group("Three members", [
        partial(measure, members=3)
        for measure in (requests.reads, requests.single_puts, requests.puts, requests.native_puts)
    ]),
    "failover": Group("Failover of three members", [clusters.failover], continues=True),
    "generator": Group("The load generator", [
        generator.cpu,
        *(partial(generator.throughput, server=name) for name in ("etcd", "kvnode")),
    ]),
    "python_clients": Group("Python clients, on a small store", [python_clients.rows]),
}
LARGE = {
    "snapshots": Group("Snapshots", [storage.snapshots]),
    "compaction": Group("Compaction", [requests.puts_beside_compaction], continues=True),
    "defragmentation": Group(
        "Defragmentation", [requests.puts_beside_defragmentation], continues=True),
    "catch_up": Group("Catching up", [clusters.puts_beside_catch_up], continues=True),
    "many_keys": Group("Many keys", [
        partial(storage.other_load, part=5, value_size=256, goal=2.5),
    ]),
    "pipelines": Group("Configuration pipelines", [pipelines.rows]),
    "console": Group("The console", [console.rows]),
    "idle": Group("Idle servers", [partial(quiet.idle_cpu, members=count) for count in (1, 3)]),
    "sizing": Group("Under a memory limit", [
        partial(sizing.under_limit, limit_mib=mib) for mib in (160, 512, 2048)
    ]),
    "tls": Group("TLS between three members", [clusters.tls]),
    "kubernetes": Group("Kubernetes on three members", [clusters.kubernetes]),
    "generator_memory": Group("The load generator's memory", [generator.memory]),
}
ONLY_BY_NAME = {"beyond_memory": Group("More data than memory", [storage.beyond_memory])}
GROUPS = USUAL | LARGE | ONLY_BY_NAME
