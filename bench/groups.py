"""The groups of rows, in the order in which they are published."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

from bench.comparisons import (
    archive,
    clusters,
    console,
    cores,
    etcd_benchmark,
    garbage_collection,
    generator,
    idle,
    live_migration,
    logins,
    native_port,
    pipelines,
    production,
    protocols,
    python_clients,
    quota,
    requests,
    single_list,
    sizing,
    storage,
    watches,
)
from bench.harness import emulated_cores, network
from bench.harness.rows import Options, Row


class Group(NamedTuple):
    """Measurements that are selected together."""

    title: str
    measurements: list[Callable[[Options], Iterable[Row]]]
    continues: bool = False
    """It may use the filled servers that the group before it leaves."""
    emulates_network: bool = False
    """It needs root, and runs after the other groups, in namespaces."""
    emulates_cores: bool = False

    def missing(self) -> str:
        """Returns why this machine can't run the group, or an empty string if it can."""
        if self.emulates_network and (reason := network.missing()):
            return f"the emulated network {reason}"
        if self.emulates_cores and (reason := emulated_cores.missing()):
            return f"the emulation of cores {reason}"
        return ""


def _at_a_distance(name: str, in_flight: Sequence[int]) -> Group:
    distance = network.DISTANCES[name]
    return Group(
        f"Three {name}: a round trip of {distance.round_trip_ms} ms, "
        f"fsyncs of {distance.sync_ms} ms",
        [partial(production.at_a_distance, distance=distance, in_flight=in_flight)],
        emulates_network=True,
    )


USUAL = {
    "quiet": Group(
        "Production set-up: 200 requests a second, half of them puts", [production.quiet_cluster]
    ),
    "production": Group(
        "Production set-up: linearizable reads, and puts", [production.curves], continues=True
    ),
    "failover": Group("Failover, with mutual TLS", [clusters.failover], continues=True),
    "zones": _at_a_distance("zones", requests.IN_FLIGHT),
    "cores": Group(
        "One member on eight emulated cores, which are etcd's best case",
        [partial(cores.rows, load=load) for load in cores.LOADS],
        emulates_cores=True,
    ),
}
IMPORT_PART = 0.2
SHORT = {
    "lists": Group("Lists", [partial(requests.lists, part=part) for part in requests.LIST_PARTS]),
    "single_list": Group(
        "One member with mutual TLS: one list on one connection",
        [partial(single_list.rows, value_size=size) for size in single_list.VALUES],
    ),
    "protocols": Group("ZeroMQ with CURVE, against gRPC with mutual TLS", [protocols.rows]),
    "import": Group(
        "A short import", [lambda options: pipelines.import_rows(options.scaled(IMPORT_PART))]
    ),
    "put_batch": Group("Bulk writes from Python", [python_clients.batch_rows]),
    "generator": Group("The load generator's CPU time", [generator.cpu]),
}
"""With `--seconds 2`, each of these takes a minute or two."""
LARGE = {
    **SHORT,
    "regions": _at_a_distance("regions", (1, 1000)),
    "idle": Group("An idle cluster", [idle.rows]),
    "requests": Group(
        "Other requests",
        [
            requests.mix,
            requests.watch_events,
            requests.native_puts,
        ],
    ),
    "etcd_benchmark": Group(
        "etcd's own `benchmark`, on an empty store without a watch", [etcd_benchmark.whole_curve]
    ),
    "kubernetes": Group("The load of Kubernetes", [clusters.kubernetes]),
    "load": Group(
        "One member: loading",
        [
            partial(storage.load, part=1, value_size=256),
            partial(storage.load, part=0.15, value_size=5000),
        ],
    ),
    "maintenance": Group(
        "One member with a million keys: maintenance",
        [
            storage.snapshots,
            storage.puts_beside_defragmentation,
            storage.restart,
        ],
    ),
    "sizing": Group(
        "One member under a memory limit",
        [partial(sizing.under_limit, limit_mib=mib) for mib in (160, 512, 2048)],
    ),
    "pipelines": Group(
        "Configuration pipelines",
        [pipelines.import_rows, pipelines.table_rows, pipelines.puts_beside_publication],
    ),
    "quota": Group("What a key takes of the quota", [quota.rows]),
    "archive": Group("One member: the continuous backup", [archive.rows]),
    "move": Group("Live migration from etcd, with a million keys", [live_migration.rows]),
}
PUBLISHED = USUAL | LARGE
BUILDS = {
    "builds": Group(
        "Two builds", [partial(requests.ends_of_curves, members=count) for count in (1, 3)]
    ),
}
FOR_DEVELOPERS = {
    "single": Group(
        "Production set-up: only one request in flight",
        [partial(production.curves, in_flight=(1,))],
    ),
    "single_puts": Group("Production set-up: single puts, against etcd", [production.single_puts]),
    "logins": Group("Four gateways: a flood of wrong passwords", [logins.beside_a_flood]),
    "native_port": Group(
        "The native port of two builds",
        [
            partial(native_port.throughput, uses_curve=False),
            partial(native_port.throughput, uses_curve=True),
            partial(native_port.throughput, uses_curve=False, members=3),
            native_port.idle_clients,
            native_port.floods,
        ],
    ),
    "cached_gets": Group("Production set-up: the GETs of Kubernetes", [production.cached_gets]),
    "mass_delete": Group("One member: large puts after a mass delete", [storage.after_mass_delete]),
    "large_values": Group("One member: values of 5 kB to 1 MB", [storage.large_values]),
    "puts": Group("Without TLS: puts", [requests.puts]),
    "bulk": Group("Bulk writes to a million keys, without a watch", [requests.native_batches]),
    "compaction": Group(
        "One member: writes and garbage collection",
        [
            partial(storage.compacted_puts, part=1, value_size=256),
            partial(storage.compacted_puts, part=0.1, value_size=8192),
        ],
    ),
    "publication": Group("Only the publication", [pipelines.puts_beside_publication]),
    "many_keys": Group("Many keys", [partial(storage.load, part=5, value_size=256)]),
    "generator_throughput": Group(
        "The load generator's throughput",
        [partial(generator.throughput, server=name) for name in ("etcd", "kvnode")],
    ),
    "generator_memory": Group("The load generator's memory", [generator.memory]),
    "idle_watches": Group("One member: idle watches", [watches.idle_streams]),
    "locks": Group("Locks, with distant members", [clusters.free_locks], emulates_network=True),
    "console": Group("The console", [console.rows]),
    "rollback": Group(
        "Live migration from etcd, and rollback", [partial(live_migration.rows, rolls_back=True)]
    ),
    "background_work": Group(
        "Background work keeps up with writes",
        [
            garbage_collection.garbage_collection,
            garbage_collection.defrag,
            garbage_collection.leases,
            garbage_collection.restarts,
        ],
    ),
}
GROUPS = USUAL | LARGE | BUILDS | FOR_DEVELOPERS
