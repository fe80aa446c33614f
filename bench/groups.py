"""The groups of rows, in the order in which they are published."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from bench.comparisons import (
    archive,
    clusters,
    cores,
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
    storage,
    sustained,
)
from bench.harness import emulated_cores, network
from bench.harness.rows import Options, Row
from bench.native import programs
from bench.native.rows import binding_rows, nats_rows

Measurement = Callable[[Options], Iterable[Row]]


class Group(NamedTuple):
    """Measurements that are selected together."""

    title: str
    measurements: list[Measurement]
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


def _at_a_distance(name: str, *measurements: Measurement) -> Group:
    distance = network.DISTANCES[name]

    def distant(measurement: Measurement, options: Options) -> Iterable[Row]:
        return measurement(replace(options, distance=distance))

    return Group(
        f"Three {name}: a round trip of {distance.round_trip_ms} ms, "
        f"fsyncs of {distance.sync_ms} ms",
        [partial(distant, measurement) for measurement in measurements],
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
    "nats": Group("Against NATS, with Go's clients", [partial(nats_rows, program=programs.go)]),
    "zones": _at_a_distance("zones", production.quiet_cluster, production.curves),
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
    "nats_python": Group(
        "Against NATS, with Python's clients", [partial(nats_rows, program=programs.python)]
    ),
    "bindings": Group("One member: what a request costs through each client", [binding_rows]),
    "sustained": Group("One member: minutes of puts, with compaction", [sustained.rows]),
    "regions": _at_a_distance("regions", production.quiet_cluster),
    "idle": Group("An idle cluster", [idle.rows]),
    "requests": Group("Other requests", [requests.mix, requests.watch_events]),
    "kubernetes": Group("The load of Kubernetes", [clusters.kubernetes]),
    "quota": Group("What a key takes of the quota", [quota.rows]),
    "move": Group("Live migration from etcd, with a million keys", [live_migration.rows]),
}
PUBLISHED = USUAL | LARGE
BUILDS = {
    "builds": Group(
        "Two builds", [partial(requests.ends_of_curves, members=count) for count in (1, 3)]
    ),
}
FOR_DEVELOPERS = {
    "archive": Group("One member: the continuous backup", [archive.rows]),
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
    "mass_delete": Group("One member: large puts after a mass delete", [storage.after_mass_delete]),
    "large_values": Group("One member: values of 5 kB to 1 MB", [storage.large_values]),
    "locks": Group("Locks, with distant members", [clusters.free_locks], emulates_network=True),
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
"""Each checks a limit that the documents state, or measures a figure in one of them."""
GROUPS = USUAL | LARGE | BUILDS | FOR_DEVELOPERS
