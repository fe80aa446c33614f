"""Chooses the rows that answer a user's questions, and gives each a label that stands on its own.

A selection can flatter. So a table that shows where kvnode is ahead also shows the nearest case
in which it is not, and a label names the conditions that the result depends on.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from bench.comparisons import cores, protocols, python_clients, single_list, sustained
from bench.comparisons.clusters import FROZEN, KILLED
from bench.comparisons.requests import IN_FLIGHT, LIST_PARTS, LIST_WRITES, list_name, point_name
from bench.groups import IMPORT_PART
from bench.harness.rows import CLIENT_CPU_SUFFIX, CPU_SUFFIX, FULL_KEYS
from bench.large_stores.stores import STORES
from bench.native.rows import BINDING_LOADS, CURVE_LOADS, NATS_LOADS

Key = tuple[str, str]
"""The group and the name of a row."""


class Table(NamedTuple):
    labels: Mapping[Key, str]
    sides: tuple[str, str] = ("etcd", "kvnode")
    cpu_columns: Mapping[str, str] = {}
    """The heads of its columns of CPU time, by the suffix of the rows that they show."""

    def row_keys(self) -> set[Key]:
        """Returns all rows that it needs."""
        suffixes = "", *self.cpu_columns
        return {(group, name + suffix) for group, name in self.labels for suffix in suffixes}


MEMBERS_CPU = {CPU_SUFFIX: "CPU per request"}
BOTH_CPUS = {CPU_SUFFIX: "members' CPU", CLIENT_CPU_SUFFIX: "client's CPU"}

PLACES = {"zones": "Three zones", "production": "Loopback"}
"""The groups that measure throughput, and where their members are."""
THROUGHPUT = {
    (group, point_name(kind, count)): f"{place}: {point_name(kind, count).lower()}"
    for group, place in PLACES.items()
    for kind in ("put", "read")
    for count in IN_FLIGHT
}
LATENCY = {
    (group, f"{kind}: {percentile}"): f"{place}: {kind.lower()}, {percentile}"
    for group, place in (("zones", "Three zones"), ("quiet", "Loopback"))
    for kind, percentile in (("Put", "p50"), ("Put", "p99"), ("Read", "p50"))
} | {("regions", "Put: p50"): "Three regions, with a round trip of 50 ms: put, p50"}

_LISTS = [list_name(round(part * FULL_KEYS), how) for part in LIST_PARTS for how in LIST_WRITES]
IMPORTED_KEYS = round(IMPORT_PART * FULL_KEYS)
IMPORT = "import", f"first import of {IMPORTED_KEYS:,} keys, against the Go feeder"
FEEDER = "import", f"the Go feeder with {IMPORTED_KEYS:,} keys"
PUT_BATCH = {
    ("put_batch", name): name
    for name in (python_clients.AGAINST_LOOP, python_clients.AGAINST_CONCURRENT)
}
GENERATOR = "generator", "CPU for each put, against etcd's `benchmark`"
_MIX = "95% reads and 5% puts of Zipfian keys, 100 in flight"
WORKLOADS = {
    **{("lists", name): name for name in _LISTS},
    ("requests", _MIX): "95% reads and 5% puts, 100 in flight",
    ("requests", "Events to 100 watches, from 10 writers"): "Events to 100 watches",
    ("kubernetes", "Requests of 2,000 nodes: p50"): "Kubernetes with 2,000 nodes: latency, p50",
    FEEDER: f"Loading {IMPORTED_KEYS:,} keys: the same Go program on both",
    IMPORT: f"Loading {IMPORTED_KEYS:,} keys: the Go program on etcd, and `kvnode import`",
    GENERATOR: "Load generator's CPU time per put: `benchmark` and `kvnode bench`",
}
SINGLE_LIST = {
    ("single_list", name): name
    for ending in ("", single_list.CPU_SUFFIX)
    for name in (listing.name + ending for listing in single_list.LISTINGS)
}
PROTOCOLS = {("protocols", name): name for name in protocols.LOADS}
CORES = {
    ("cores", load.row_name(gateways)): load.row_name(gateways)
    for load in cores.LOADS
    for gateways in cores.GATEWAYS.values()
}

FAILOVERS = {
    ("failover", KILLED): "Loopback: failover after kill -9 of the leader",
    ("failover", FROZEN): "Loopback: failover after the leader stops responding",
}
OUTAGES = FAILOVERS | {
    ("fault_outages", "`mtu`, leader, kubeadm, zones: the others"): (
        "Three zones: outage when a wrong MTU drops the leader's large packets"
    ),
    ("storm_waits", "`connections`, 1,000: resume all"): (
        "1,000 TLS clients resume their watches after a restart"
    ),
    ("move", "Longest gap between acknowledged writes"): "Cutover of a live migration from etcd",
}

COMPARED_STORE = "beside_etcd"
PEAK_MEMORY = COMPARED_STORE, "peak memory"
"""This row is derived from those of all operations."""
_SIZE = f"{STORES[COMPARED_STORE].keys / 1e6:g} million keys"
LARGE_STORES = {
    (COMPARED_STORE, "`cold_start`: time"): f"{_SIZE}: first read after a reboot",
    PEAK_MEMORY: f"{_SIZE}: peak memory, without the page cache",
    (COMPARED_STORE, "`fill`: disk traffic"): f"{_SIZE}: disk I/O to load them in random order",
    (COMPARED_STORE, "`lists`: rate"): f"{_SIZE}: 40 concurrent lists after a reboot",
    (COMPARED_STORE, "`hashes`: time"): f"{_SIZE}: `endpoint hashkv` after a reboot",
    (COMPARED_STORE, "`defrag`: the bystander's wait"): f"{_SIZE}: longest stall in `defrag`",
    ("small_values", "`load`: rate"): "10 million keys: batched puts, warm page cache",
    ("small_values", "`cold_load`: rate"): "10 million keys: batched puts after a reboot",
}
RESOURCES = {
    ("idle", "CPU time per second, all members"): "CPU time per second, three idle members",
    ("quiet", f"Puts and reads{CPU_SUFFIX}"): "CPU time per request at light load, three members",
    ("idle", "Memory of a member"): "Memory of an idle member with 1,000 keys",
    **{
        ("quota", f"A value of {size:,} bytes"): f"Quota used by a value of {size:,} bytes"
        for size in (256, 1000, 5000)
    },
}

README_CLUSTERS = {
    ("zones", point_name("put", 1000)): "Puts, 1,000 in flight, three zones",
    ("zones", point_name("read", 1000)): "Linearizable reads, 1,000 in flight, three zones",
    ("production", point_name("put", 1)): "Puts, one at a time, loopback",
    ("quiet", "Put: p50"): "Put latency at light load, loopback",
    ("failover", KILLED): "Failover after kill -9 of the leader",
    ("failover", FROZEN): "Failover after the leader hangs (either can win)",
}
"""The README's rows against etcd that a plain `make bench` measures on three members."""
_README_ETCD = README_CLUSTERS | {
    ("idle", "Memory of a member"): "Memory of an idle member",
    FEEDER: "Bulk load by the same Go program",
}
_README_NATS = {
    ("nats", name): f"{name}, loopback"
    for name in (
        "Puts, 1,000 in flight",
        "Gets, 1,000 in flight",
        "Puts, one at a time",
        "Gets, one at a time",
    )
}
README_TABLES = Table(_README_ETCD), Table(_README_NATS, ("NATS", "kvnode over ZeroMQ"))
"""Each peer has its own table, because the clusters and the protocols differ."""
PAGE_TABLES = {
    "throughput": Table(THROUGHPUT, cpu_columns=MEMBERS_CPU),
    "sustained": Table({("sustained", name): name for name in sustained.UNITS}),
    **{
        group: Table({(group, name): name for name in NATS_LOADS}, ("NATS", "kvnode"), BOTH_CPUS)
        for group in ("nats", "nats_python")
    },
    "latency": Table(LATENCY),
    "single_list": Table(SINGLE_LIST),
    "workloads": Table(WORKLOADS),
    "put_batch": Table(PUT_BATCH, ("`put`", "`put_batch`")),
    "cores": Table(CORES),
    "protocols": Table(PROTOCOLS, ("gRPC", "ZeroMQ"), MEMBERS_CPU),
    "outages": Table(OUTAGES),
    "large stores": Table(LARGE_STORES),
    "resources": Table(RESOURCES),
}
"""The tables of docs/reference/benchmarks.md, by the name in their markers."""
BINDINGS_TABLE = Table(
    {("bindings", name): name for name in BINDING_LOADS | CURVE_LOADS}, cpu_columns=BOTH_CPUS
)
"""The table of docs/reference/protocol.md, which shows only kvnode's side."""
