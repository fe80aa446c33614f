"""Compares /metrics with etcd after the same requests: names, types, labels, buckets and counts.

docs/reference/metrics.md lists the metrics that kvnode omits, with the reasons.
"""

import json
import re
import signal
import time
from collections.abc import Callable
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.clients.http_requests import ask
from tests.support.metrics import listed_under
from tests.support.servers.cluster import Cluster, EtcdCluster
from tests.support.servers.etcd import find, why_missing
from tests.support.waiting import wait_until

MEMBERS = 2

KEY, VALUE, LEASE = "YQ==", "eHl6", 77
REQUESTS: tuple[tuple[str, dict[str, Any], int], ...] = (
    ("lease/grant", {"ID": LEASE, "TTL": 100}, 200),
    ("kv/put", {"key": KEY, "value": VALUE, "lease": LEASE}, 200),
    ("kv/put", {"key": KEY, "value": VALUE}, 200),
    ("kv/put", {"key": KEY, "lease": 5}, 404),
    ("kv/txn", {"success": [{"request_put": {"key": "Yg=="}}]}, 200),
    ("kv/range", {"key": KEY}, 200),
    ("kv/range", {"key": KEY, "serializable": True}, 200),
    ("kv/range", {"key": KEY, "revision": 999}, 400),
    ("kv/deleterange", {"key": KEY}, 200),
    *(("kv/put", {"key": key, "lease": LEASE}, 200) for key in ("Yw==", "ZA==")),
    *(("kv/put", {"key": key}, 200) for key in ("eDE=", "eDI=", "eDM=")),
    ("kv/deleterange", {"key": "eA==", "range_end": "eQ=="}, 200),
    ("kv/compaction", {"revision": 4, "physical": True}, 200),
    ("lease/keepalive", {"ID": LEASE}, 200),
    ("lease/revoke", {"ID": LEASE}, 200),
    ("maintenance/alarm", {"action": "ACTIVATE", "memberID": 9, "alarm": "NOSPACE"}, 200),
    ("maintenance/hash", {}, 200),
    ("maintenance/hashkv", {}, 200),
    ("maintenance/defragment", {}, 200),
)
COUNTED = (
    "etcd_mvcc_put_total", "etcd_mvcc_delete_total",
    "etcd_debugging_mvcc_total_put_size_in_bytes", "etcd_debugging_mvcc_db_compaction_keys_total",
    "etcd_debugging_mvcc_current_revision", "etcd_debugging_mvcc_compact_revision",
    "etcd_debugging_lease_granted_total", "etcd_debugging_lease_revoked_total",
    "etcd_debugging_lease_renewed_total", "etcd_debugging_lease_ttl_total_sum",
    "etcd_debugging_server_alarms", "etcd_server_request_duration_seconds_count",
    "etcd_server_has_leader", "etcd_server_is_leader", "etcd_server_is_learner",
    "grpc_server_handled_total", "etcd_debugging_mvcc_keys_total",
)  # fmt: skip

# etcd exports these only after the first event, or after 30 seconds.
LATE = (
    "etcd_network_peer_round_trip_time_seconds",
    "etcd_network_*_failures*",
    "etcd_network_snapshot_*",
    "etcd_network_disconnected_peers_total",
    "etcd_server_learner_promote_failures",
    "etcd_server_healthcheck",
)

LATE_SEEN = {
    "etcd_network_peer_round_trip_time_seconds",
    "etcd_network_disconnected_peers_total",
    "etcd_network_peer_sent_failures_total",
    "etcd_network_snapshot_send_success",
    "etcd_network_snapshot_send_total_duration_seconds",
    "etcd_network_snapshot_receive_success",
    "etcd_network_snapshot_receive_total_duration_seconds",
}
ENTRIES, ENTRY_BYTES = 200, 16_000  # more than the log keeps


class Shape(NamedTuple):
    """The properties of a metric that dashboards rely on."""

    kind: str
    labels: frozenset[str]
    bounds: tuple[float, ...]


def shapes(text: str) -> dict[str, Shape]:
    """Returns the shape of each metric that has samples, by name."""
    kinds = dict(re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE))
    found = {}
    for family in text_string_to_metric_families(text):
        name = family.name if family.name in kinds else f"{family.name}_total"
        if family.samples:
            found[name] = Shape(
                kinds[name],
                frozenset(label for sample in family.samples for label in sample.labels),
                tuple(sorted({float(s.labels["le"]) for s in family.samples if "le" in s.labels})),
            )
    return found


def exercise(cluster: Cluster, ready: Callable[[str], object]) -> str:
    """Sends REQUESTS to the leader and returns its metrics page once it satisfies `ready`."""
    try:
        cluster.start()
        port = cluster.leader().port
        for path, body, status in REQUESTS:
            answer = ask(port, "POST", f"/v3/{path}", json.dumps(body).encode())
            assert answer[0] == status, (path, body, answer)
        for path in ("/health", "/livez", "/readyz"):
            ask(port, "GET", path)

        def page() -> str:
            return ask(port, "GET", "/metrics")[1].decode()

        wait_until(lambda: ready(page()), pause=0.05)
        return page()
    finally:
        cluster.kill()


@pytest.fixture(scope="module")
def pages(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    """The metrics pages of kvnode and etcd."""
    if find("etcd") is None:
        pytest.skip(why_missing())
    folder = tmp_path_factory.mktemp("metrics")
    freed = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count 1"
    echo = re.compile(r"etcd_network_peer_round_trip_time_seconds_count\S+ [1-9]")
    return (
        exercise(
            Cluster(folder / "kvnode", MEMBERS, "--metrics=extensive"),
            lambda t: freed in t and echo.search(t),
        ),
        exercise(
            EtcdCluster(folder / "etcd", MEMBERS, "--metrics=extensive"), lambda t: freed in t
        ),
    )


def test_names_types_labels_and_buckets_match_etcd(pages: tuple[str, str]) -> None:
    ours, theirs = map(shapes, pages)
    out = listed_under("etcd metrics that kvnode omits")
    missing = [n for n in theirs if n not in ours and not any(fnmatch(n, o) for o in out)]
    assert missing == []
    assert {n: ours[n] for n in theirs if n in ours} == {n: theirs[n] for n in theirs if n in ours}
    assert [n for n in ours if any(fnmatch(n, o) for o in out)] == [], "no longer left out"
    own = [n for n in ours if n not in theirs and not n.startswith("kvnode_")]
    assert [n for n in own if not any(fnmatch(n, late) for late in LATE)] == []


def test_counts_match_etcd(pages: tuple[str, str]) -> None:
    def counts(text: str) -> dict[str, float]:
        return {
            f"{s.name} {sorted(s.labels.items())}": s.value
            for family in text_string_to_metric_families(text)
            for s in family.samples
            # Internal requests differ between the servers.
            if s.name in COUNTED and s.value and not s.labels.get("type", "").startswith("Cluster")
        }

    ours, theirs = map(counts, pages)
    assert ours == theirs


@pytest.mark.slow(seconds=40)
def test_late_heartbeats_and_failed_requests_are_counted(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, MEMBERS)
    try:
        cluster.start()
        leader, (follower,) = cluster.leader(), cluster.followers()

        def count(name: str) -> float:
            page = ask(leader.port, "GET", "/metrics")[1].decode()
            return float(re.findall(rf"(?m)^etcd_server_{name}_total (\S+)", page)[0])

        def count_after_a_pause() -> float:
            leader.signal_processes(signal.SIGSTOP, "consensus")
            time.sleep(0.25)  # more than two heartbeat intervals
            leader.signal_processes(signal.SIGCONT, "consensus")
            return count("heartbeat_send_failures")

        # A pause isn't counted if it begins before the member's first tick as leader.
        late = count("heartbeat_send_failures")
        wait_until(lambda: count_after_a_pause() > late, pause=0.25)

        follower.kill()
        while not count("read_indexes_failed"):
            assert ask(leader.port, "POST", "/v3/kv/range", b'{"key": "YQ=="}')[0] == 503
        assert count("slow_read_indexes")
        assert not count("proposals_failed")
        assert ask(leader.port, "POST", "/v3/kv/put", b'{"key": "YQ=="}')[0] == 503
        assert count("proposals_failed")
    finally:
        cluster.kill()


@pytest.mark.slow
def test_late_metrics_match_etcd(tmp_path: Path) -> None:
    """Covers peer round-trip times and a snapshot sent to a member that was down."""
    if find("etcd") is None:
        pytest.skip(why_missing())

    def pages_of(cluster: Cluster) -> dict[str, Shape]:
        try:
            cluster.start()
            away, leader = cluster.followers()[0], cluster.leader()
            away.kill()
            for number in range(ENTRIES):
                body = {"key": f"{number:04d}", "value": "A" * ENTRY_BYTES}
                assert ask(leader.port, "POST", "/v3/kv/put", json.dumps(body).encode())[0] == 200
            away.start()

            def exported() -> dict[str, Shape]:
                texts = [ask(node.port, "GET", "/metrics")[1].decode() for node in (leader, away)]
                both = shapes(texts[0]) | shapes(texts[1])
                return {n: s for n, s in both.items() if any(fnmatch(n, late) for late in LATE)}

            wait_until(lambda: exported().keys() >= LATE_SEEN, pause=0.05)
            return exported()
        finally:
            cluster.kill()

    small = {"KVNODE_TEST_LOG_KEPT_BYTES": "262144"}
    ours = pages_of(
        Cluster(
            tmp_path / "kvnode", 3, "--flush-interval=200ms", "--wal-segment-bytes=65536", env=small
        )
    )
    theirs = pages_of(
        EtcdCluster(tmp_path / "etcd", 3, "--snapshot-count=10", "--snapshot-catchup-entries=5")
    )
    assert {name: ours[name] for name in theirs} == theirs
