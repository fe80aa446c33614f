"""Chooses the rows that answer a user's first questions, and puts them into a short table."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median

from bench.comparisons.clusters import FROZEN, KILLED
from bench.harness.rows import Row
from bench.large_stores.stores import STORES
from kvnode.loadgen.output.summary import figure

Key = tuple[str, str]
"""The group and the name of a row. The tables below give each a label that stands on its own."""

PLACES = {"zones": "Three zones", "production": "Loopback"}
"""The groups that measure throughput, and where their members are."""
QUIET_WRITES = {
    ("zones", "Put: p50"): "Three zones: a write in a quiet cluster",
    ("quiet", "Put: p50"): "Loopback: a write in a quiet cluster",
}
THROUGHPUT = {
    (group, name): f"{place}: {name.lower()}"
    for name in ("Puts, 1 in flight", "Puts, 1,000 in flight", "Reads, 1,000 in flight")
    for group, place in PLACES.items()
}
QUIET_CPU = {
    ("quiet", "Puts and reads: members' CPU time per request"): (
        "Loopback: CPU time per request in a quiet cluster"
    ),
}
FAILOVERS = {("failover", name): f"Loopback: {name.lower()}" for name in (KILLED, FROZEN)}
_STORE_SIZE = f"{STORES['beside_etcd'].keys / 1e6:g} million keys"
LARGE_STORE = {
    ("beside_etcd", "`cold_start`: time"): f"{_STORE_SIZE}: a start after a reboot",
    ("beside_etcd", "`lists`: rate"): f"{_STORE_SIZE}: lists after that start",
    ("beside_etcd", "`lists`: private memory"): f"{_STORE_SIZE}: memory without the page cache",
}
SUMMARY = QUIET_WRITES | THROUGHPUT | QUIET_CPU | FAILOVERS | LARGE_STORE


def short_table(rows: Mapping[Key, Row], labels: Mapping[Key, str]) -> str:
    """Returns the medians of the labelled rows. It leaves out those that were never measured."""
    lines = ["| measure | etcd | kvnode | ahead |", "|---|---|---|---|"]
    for key, label in labels.items():
        if row := rows.get(key):
            etcd, kvnode = (
                f"{figure(median(values))} {row.unit}" if values else "-"
                for values in (row.baseline, row.kvnode)
            )
            note = f" ({row.note})" if row.note else ""
            lines.append(f"| {label} | {etcd} | {kvnode} | {_ahead(row)}{note} |")
    return "\n".join(lines)


def _ahead(row: Row) -> str:
    """Names a side only if it has won every round. Otherwise the difference may be chance."""
    if not row.baseline or not row.kvnode:
        return "-"
    leads = [
        kvnode - etcd if row.higher else etcd - kvnode
        for etcd, kvnode in zip(row.baseline, row.kvnode, strict=True)
    ]
    if min(leads) > 0:
        return "kvnode"
    return "**etcd**" if max(leads) < 0 else "varies by round"
