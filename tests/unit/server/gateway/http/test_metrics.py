"""Tests the values and exposition format of /metrics, using fake readings.

tests/cluster/test_metrics.py compares names, types, labels and buckets with etcd.
"""

import math
import os
import subprocess
import sys
import time
from dataclasses import replace
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvnode.base.system.process_usage import read_usage
from kvnode.server.gateway.http.metrics import render
from tests.support.metrics import readings, values

NEEDS_CPU_TIME = pytest.mark.skipif(
    "KVNODE_TEST_ARM64" in os.environ, reason="qemu-user shows no CPU time in /proc"
)


def parsed(text: str) -> dict[str, Any]:
    return {family.name: family for family in text_string_to_metric_families(text)}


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
    assert got["process_cpu_seconds_total", ""] == 1.5
    assert got["kvnode_write_stall_seconds_total", ""] == 2.5
    assert got["kvnode_connection_errors_total", ""] == 3
    assert got["kvnode_connections_bytes", ""] == 90
    assert got["kvnode_connections_limit_bytes", ""] == 100
    put = "grpc_method=Put,grpc_service=etcdserverpb.KV,grpc_type=unary"
    assert got["grpc_server_started_total", put] == 15
    assert got["grpc_server_handled_total", f"grpc_code=OK,{put}"] == 13
    assert got["grpc_server_handled_total", f"grpc_code=Canceled,{put}"] == 2
    assert got["grpc_server_handling_seconds_count", put] == 15
    assert got["grpc_server_handling_seconds_sum", put] == 0.5
    assert got["etcd_server_client_requests_total", "client_api_version=unknown,type=unary"] == 15
    assert got["etcd_server_client_requests_total", "client_api_version=unknown,type=stream"] == 2
    check = "name=linearizable_read,type=readyz"
    assert got["etcd_server_healthcheck", check] == 1, "the failure at the other gateway is older"
    where = "name=linearizable_read,status={},type=readyz"
    assert got["etcd_server_healthchecks_total", where.format("success")] == 5
    assert got["etcd_server_healthchecks_total", where.format("error")] == 1
    apply = "op=Put,success=true,version=v3"
    assert got["etcd_server_apply_duration_seconds_count", apply] == 7
    assert got["etcd_server_apply_duration_seconds_sum", apply] == 0.001
    assert got["etcd_server_range_duration_seconds_count", "success=true"] == 7
    for member in ("abc", "def"):
        assert got["etcd_network_known_peers", f"Local=abc,Remote={member}"] == 1
    assert got["etcd_network_active_peers", "Local=abc,Remote=def"] == 1
    assert got["etcd_network_peer_sent_bytes_total", "To=def"] == 11
    assert got["etcd_network_peer_received_bytes_total", "From=def"] == 12
    trips = "etcd_network_peer_round_trip_time_seconds"
    assert (got[f"{trips}_count", "To=def"], got[f"{trips}_sum", "To=def"]) == (17, 1)


def test_series_with_labels_appear_after_their_first_event() -> None:
    got = values(render(readings()).decode())
    assert [
        labels for name, labels in got if name == "etcd_server_range_duration_seconds_count"
    ] == ["success=true"]
    assert got["kvnode_logins_refused_total", ""] == 0


def test_the_latency_of_rpcs_is_reported_only_on_request() -> None:
    """As in etcd, whose alert on it fires for every Lock that waits."""
    assert b"grpc_server_handling" not in render(replace(readings(), is_extensive=False))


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
        ("etcd_disk_wal_write_duration_seconds", 0.001, 14),
        ("etcd_disk_backend_defrag_duration_seconds", 0.1, 13),
        ("etcd_mvcc_hash_duration_seconds", 0.01, 15),
        ("etcd_mvcc_hash_rev_duration_seconds", 0.01, 15),
        ("etcd_disk_backend_commit_duration_seconds", 0.001, 14),
        ("etcd_server_apply_duration_seconds", 0.0001, 20),
        ("etcd_server_range_duration_seconds", 0.0001, 20),
    ):
        bounds = [
            float(s.labels["le"]) for s in families[name].samples if s.name.endswith("_bucket")
        ]
        assert bounds == [*(first * 2**k for k in range(count)), math.inf], name


@NEEDS_CPU_TIME
def test_resource_usage_of_this_process() -> None:
    use = read_usage({"test": os.getpid(), "ended": 2**22 + 1})
    assert use.cpu_seconds > 0 and use.resident_bytes > 1 << 20
    assert use.cpu_seconds_by_title == {"test": pytest.approx(time.process_time(), abs=0.5)}
    assert 0 < use.descriptors < use.descriptors_max
    assert abs(use.start_seconds - time.time()) < 86400


@pytest.mark.parametrize(
    ("text", "received"),
    [
        ("", 0),
        ("TcpExt: SyncookiesSent\n", 0),  # gVisor
        ("IpExt: InOctets\n", 0),
        ("IpExt: InNoRoutes\nIpExt: 1\n", 0),
        ("IpExt: InOctets OutOctets\nIpExt: 7 8\n", 7),
    ],
)
def test_incomplete_files_in_proc(
    monkeypatch: pytest.MonkeyPatch, text: str, received: int
) -> None:
    monkeypatch.setattr("kvnode.base.system.process_usage._read", lambda path: text)
    assert read_usage({"test": os.getpid()}).received_bytes == received


def test_shared_memory_counts_once(monkeypatch: pytest.MonkeyPatch) -> None:
    files = {
        "stat": "1 (a) " + "1 " * 50,
        "status": "RssAnon: 1 kB RssFile: 20 kB RssShmem: 300 kB",
    }
    monkeypatch.setattr(
        "kvnode.base.system.process_usage._read", lambda path: files.get(os.path.basename(path), "")
    )
    assert read_usage({"applier": 1, "gateway-0": 2}).resident_bytes == 322 << 10


@pytest.mark.full
@NEEDS_CPU_TIME
def test_cpu_time_includes_children_that_have_exited() -> None:
    before = read_usage({"test": os.getpid()}).cpu_seconds
    burn = "import time\nwhile time.process_time() < 0.3: pass"
    subprocess.run([sys.executable, "-c", burn], check=True)
    assert read_usage({"test": os.getpid()}).cpu_seconds - before > 0.2
