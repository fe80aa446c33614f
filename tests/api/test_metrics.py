"""Tests the values and exposition format of /metrics, using fake readings.

tests/cluster/test_metrics.py compares names, types, labels and buckets with etcd.
"""

from __future__ import annotations

import math
import os
import time
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from kvnode._core.shared.meters import BOUNDS, HISTOGRAM, OPERATIONS, PEER, SLOT
from kvnode.api.metrics import PROBES, Readings, render
from kvnode.api.node import Facts
from kvnode.base.processes import Use, read_use


class FakeRegion:
    """A meter region with fixed values."""

    def __init__(self, **values: int) -> None:
        self.values = {SLOT[name]: value for name, value in values.items()}
        self.observed: dict[int, tuple[list[int], int]] = {}

    def get(self, slot: int) -> int:
        return self.values.get(slot, 0)

    def histogram(self, number: int) -> tuple[list[int], int]:
        return self.observed.get(number, ([0] * (len(BOUNDS[number]) + 1), 0))

    def peers(self) -> list[int]:
        return [0xDEF] if self.values.get(SLOT["has_leader"]) else []

    def peer(self, member: int, name: str) -> int:
        assert member == 0xDEF
        return 10 + PEER[name]

    def peer_histogram(self, member: int, name: str) -> tuple[list[int], int]:
        return [1] * (len(BOUNDS[HISTOGRAM[name]]) + 1), 10**9


def calls(started: int) -> dict[str, dict[str, Any]]:
    return {
        "/etcdserverpb.KV/Put": {
            "type": "unary", "started": started, "handled": {"OK": started - 1, "Canceled": 1},
            "received": started, "received_bytes": 100, "sent": started, "sent_bytes": 200,
            "seconds": [started] + [0] * 11, "seconds_sum": 0.25,
        },
        "/etcdserverpb.Watch/Watch": {
            "type": "bidi_stream", "started": 1, "handled": {"OK": 0, "Canceled": 0},
            "received": 1, "received_bytes": 1, "sent": 5, "sent_bytes": 5,
            "seconds": [0] * 12, "seconds_sum": 0.0,
        },
    }  # fmt: skip


def readings() -> Readings:
    applier = FakeRegion(puts=7, deletes=2, txns=1, revision=9, compact_revision=3)
    applier.observed[HISTOGRAM["apply"]] = ([2, 5] + [0] * 19, 1_000_000)
    gateways = [FakeRegion(ranges=4, watchers=1), FakeRegion(ranges=6, watchers=2)]
    for number, gateway in enumerate(gateways):
        gateway.observed[HISTOGRAM["range"]] = ([3 + number] + [0] * 20, 500_000)
    probe = SLOT["probes"] + 3 * PROBES.index(("readyz", "linearizable_read"))
    gateways[0].values |= {probe: 5, probe + 2: 2}
    gateways[1].values |= {probe + 1: 1, probe + 2: 1}
    return Readings(
        member_id=0xABC,
        facts=Facts(1000, 500, 1 << 31, 0xABC, 20, 19, 2, backup=1),
        supervisor=FakeRegion(restarts=1, dead_cpu_us=500_000),
        applier=applier,
        consensus=FakeRegion(has_leader=1, is_leader=1, wal_bytes=4096),
        gateways=gateways,
        calls=[calls(10), calls(5)],
        use=Use(1.5, 1 << 20, 1 << 30, 30, 1024, 1.7e9),
        keys=12,
        pending=3,
        members=[0xABC, 0xDEF],
        leases_renewed=8,
        certificates={"server": 1.8e9},
    )


def parsed(text: str) -> dict[str, Any]:
    return {family.name: family for family in text_string_to_metric_families(text)}


def values(text: str) -> dict[tuple[str, str], float]:
    """Returns the sample values keyed by (name, labels)."""
    return {
        (s.name, ",".join(f"{k}={v}" for k, v in sorted(s.labels.items()))): s.value
        for family in text_string_to_metric_families(text)
        for s in family.samples
    }


def test_values_come_from_the_right_meters() -> None:
    got = values(render(readings()).decode())
    assert got["etcd_server_proposals_committed_total", ""] == 20
    assert got["etcd_server_proposals_applied_total", ""] == 19
    assert got["etcd_server_proposals_pending", ""] == 3
    assert got["etcd_mvcc_put_total", ""] == 7
    assert got["etcd_mvcc_range_total", ""] == 10
    assert got["etcd_debugging_mvcc_watcher_total", ""] == 3
    assert got["etcd_debugging_mvcc_keys_total", ""] == 12
    assert got["etcd_debugging_lease_renewed_total", ""] == 8
    assert got["etcd_server_id", "server_id=abc"] == 1
    assert got["process_cpu_seconds_total", ""] == 2
    put = "grpc_method=Put,grpc_service=etcdserverpb.KV,grpc_type=unary"
    assert got["grpc_server_started_total", put] == 15
    assert got["grpc_server_handled_total", f"grpc_code=OK,{put}"] == 13
    assert got["grpc_server_handled_total", f"grpc_code=Canceled,{put}"] == 2
    assert got["grpc_server_handling_seconds_count", put] == 15
    assert got["grpc_server_handling_seconds_sum", put] == 0.5
    assert got["etcd_server_client_requests_total", "client_api_version=unknown,type=unary"] == 15
    assert got["etcd_server_client_requests_total", "client_api_version=unknown,type=stream"] == 2
    check = "name=linearizable_read,type=readyz"
    assert got["etcd_server_healthcheck", check] == 0
    where = "name=linearizable_read,status={},type=readyz"
    assert got["etcd_server_healthchecks_total", where.format("success")] == 5
    assert got["etcd_server_healthchecks_total", where.format("error")] == 1
    apply = "op=Put,success=true,version=v3"
    assert got["etcd_server_apply_duration_seconds_count", apply] == 7
    assert got["etcd_server_apply_duration_seconds_sum", apply] == 0.001
    assert got["etcd_server_range_duration_seconds_count", "success=true"] == 7
    for member in ("abc", "def"):
        assert got["etcd_network_known_peers", f"Local=abc,Remote={member}"] == 1
    assert got["etcd_network_active_peers", "Local=abc,Remote=def"] == 10 + PEER["active"]
    assert got["etcd_network_peer_sent_bytes_total", "To=def"] == 10 + PEER["sent"]
    assert got["etcd_network_peer_received_bytes_total", "From=def"] == 10 + PEER["received"]
    trips = "etcd_network_peer_round_trip_time_seconds"
    assert (got[f"{trips}_count", "To=def"], got[f"{trips}_sum", "To=def"]) == (17, 1)


def test_histogram_buckets_are_cumulative() -> None:
    families = parsed(render(readings()).decode())
    seen = 0
    for family in families.values():
        if family.type != "histogram":
            continue
        series: dict[str, list[Any]] = {}
        for sample in family.samples:
            key = str(sorted((k, v) for k, v in sample.labels.items() if k != "le"))
            series.setdefault(key, []).append(sample)
        for samples in series.values():
            buckets = [s for s in samples if s.name.endswith("_bucket")]
            (count,) = [s.value for s in samples if s.name.endswith("_count")]
            bounds = [float(s.labels["le"]) for s in buckets]
            assert bounds == sorted(bounds) and bounds[-1] == math.inf
            assert [s.value for s in buckets] == sorted(s.value for s in buckets)
            assert buckets[-1].value == count
            seen += 1
    assert seen > 8


def test_buckets_match_etcd() -> None:
    families = parsed(render(readings()).decode())
    for name, first, count in (
        ("etcd_disk_wal_fsync_duration_seconds", 0.001, 14),
        ("etcd_disk_backend_commit_duration_seconds", 0.001, 14),
        ("etcd_server_apply_duration_seconds", 0.0001, 20),
        ("etcd_server_range_duration_seconds", 0.0001, 20),
    ):
        bounds = [
            float(s.labels["le"]) for s in families[name].samples if s.name.endswith("_bucket")
        ]
        assert bounds == [*(first * 2**k for k in range(count)), math.inf], name
    assert len(OPERATIONS) == 9


def test_resource_usage_of_this_process() -> None:
    use = read_use([os.getpid(), 2**22 + 1])
    assert use.cpu_seconds > 0 and use.resident_bytes > 1 << 20
    assert 0 < use.descriptors < use.descriptors_max
    assert abs(use.start_seconds - time.time()) < 86400
