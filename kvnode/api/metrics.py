"""Renders /metrics in the Prometheus text format. Caller: server/gateway/http_site.

Names, types, labels and buckets are those of etcd 3.7.1 (`etcd_*`, `grpc_server_*`, `os_fd_*`,
`process_*`). kvnode's additions are named `kvnode_*`. These metrics differ in meaning from etcd's:

  etcd_server_request_duration_seconds       starts with the proposal or read barrier, so requests
                                             that share one have the same time; read-only
                                             transactions are not a separate type
  etcd_mvcc_txn_total                        includes transactions with a single operation
  etcd_disk_backend_commit_duration_seconds  synced commits of whole memtables
  etcd_server_apply_duration_seconds         each request counts with the mean of its batch
  etcd_server_client_requests_total          started calls, regardless of the client's version
  grpc_server_*                              include JSON calls; a large Range is a RangeStream
  etcd_mvcc_db_open_read_transactions        always 1, since a snapshot lasts only one turn
  etcd_snap_*, etcd_debugging_snap_*         flushes of memtables
  etcd_snap_db_*                             snapshots received from other members
  etcd_disk_backend_snapshot_*               copies of the database made for other members
  etcd_debugging_mvcc_db_compaction_*        the freeing of compacted records
  etcd_network_peer_*                        ZeroMQ messages, without ZeroMQ's own framing
  os_fd_*, process_*                         cover all processes of the node (base/processes)

Metrics that this node can't measure are absent rather than zero; docs/etcd.md lists them. The RPC
latency histograms don't need --metrics=extensive, because an alert in etcd's mixin uses them.

prometheus_client is not used: it renames counters that don't end in `_total`, and importing it
takes 20 ms and 3 MiB.

Invariants:
  1. Counters never decrease while the node runs, except for grpc_* when a gateway restarts.
  2. Rendering changes nothing and sends no request to another process.
"""

from __future__ import annotations

import json
import math
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partialmethod
from itertools import accumulate
from typing import Any

from kvnode._core.shared import meters
from kvnode._core.shared.meters import BOUNDS, HISTOGRAM, OPERATIONS, PROMOTE_REFUSALS, SLOT, Region
from kvnode.api.node import Facts
from kvnode.base.codes import STATUS, Code
from kvnode.base.processes import Use
from kvnode.base.versions import ETCD_CLUSTER_VERSION, ETCD_VERSION

SECOND, MILLISECOND = 1e9, 1e6
GRPC_BOUNDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
ALARMS = {1: "NOSPACE", 2: "CORRUPT"}
PROBES: tuple[tuple[str, str], ...] = (
    ("livez", "serializable_read"),
    ("readyz", "data_corruption"),
    ("readyz", "serializable_read"),
    ("readyz", "linearizable_read"),
    ("readyz", "non_learner"),
)
"""The health checks in slot order. Each has three slots: successes, failures, and the last result
(1: failed, 2: succeeded)."""

TO_PEER = (
    ("counter", "peer_sent_bytes_total", "sent", "Bytes sent to a member."),
    ("counter", "peer_sent_failures_total", "send_failures", "Outgoing messages dropped."),
    ("histogram", "peer_round_trip_time_seconds", "round_trip", "Round-trip time to a member."),
    ("counter", "snapshot_send_success", "snapshots_sent", "Snapshots delivered to a member."),
    ("counter", "snapshot_send_failures", "snapshots_unsent", "Snapshots not delivered."),
    ("gauge", "snapshot_send_inflights_total", "snapshot_sending", "1 while sending a snapshot."),
    ("histogram", "snapshot_send_total_duration_seconds", "snapshot_sent", "Snapshot send time."),
)
"""The type, the name after `etcd_network_`, the name in `meters`, and the help text."""
FROM_PEER = (
    ("counter", "peer_received_bytes_total", "received", "Bytes received from a member."),
    ("counter", "peer_received_failures_total", "receive_failures", "Incoming messages rejected."),
    ("counter", "snapshot_receive_success", "snapshots_received", "Snapshots received."),
    ("counter", "snapshot_receive_failures", "snapshots_broken", "Snapshots not fully received."),
    ("gauge", "snapshot_receive_inflights_total", "snapshot_receiving",
     "1 while receiving a snapshot."),
    ("histogram", "snapshot_receive_total_duration_seconds", "snapshot_received",
     "Time to receive a snapshot and make it durable."),
)

Observed = tuple[Sequence[int], float]
"""A histogram's count for each bucket, including +Inf, and the sum of its observations."""


@dataclass
class Readings:
    """The input of one scrape."""

    member_id: int
    facts: Facts
    supervisor: Region
    applier: Region
    consensus: Region
    gateways: Sequence[Region]
    calls: Sequence[Mapping[str, Mapping[str, Any]]]
    """Each gateway's RPC counters by path, from `Http2.counters`."""
    use: Use
    keys: int
    pending: int
    """The number of proposals that have no result yet."""
    members: Sequence[int]
    """The ids of all members, including this one."""
    certificates: Mapping[str, float]
    """The Unix time at which each kind of certificate expires."""
    leases_renewed: int = 0
    leases_expired: int = 0


def _number(value: float) -> str:
    """Format a number. As in Go, values from a million on have an exponent."""
    text = repr(float(value))
    if 1e6 <= value < 1e16:
        digits = text.replace(".", "").rstrip("0")
        return f"{value:.{len(digits) - 1}e}"
    return text.replace("inf", "+Inf")


class Metric:
    """The lines of one metric family."""

    def __init__(self, kind: str, name: str, text: str) -> None:
        self.name = name
        self.lines = [f"# HELP {name} {text}\n# TYPE {name} {kind}\n"]

    def add(self, value: float, suffix: str = "", /, **labels: str) -> None:
        pairs = ",".join(f"{key}={json.dumps(labels[key])}" for key in sorted(labels))
        selector = f"{{{pairs}}}" if labels else ""
        self.lines.append(f"{self.name}{suffix}{selector} {_number(value)}\n")

    def add_histogram(
        self, bounds: Sequence[float], parts: Sequence[Observed], unit: float, /, **labels: str
    ) -> None:
        """Add one series that is the sum of `parts`. Bounds and sums are divided by `unit`."""
        counts = [sum(bucket) for bucket in zip(*(part[0] for part in parts), strict=True)]
        for bound, count in zip([*bounds, math.inf], accumulate(counts), strict=True):
            self.add(count, "_bucket", **labels, le=_number(bound / unit))
        self.add(sum(part[1] for part in parts) / unit, "_sum", **labels)
        self.add(sum(counts), "_count", **labels)


class Section:
    """The metrics of one kind of process. Values are summed over the processes' regions."""

    def __init__(self, *regions: Region) -> None:
        self.regions = regions
        self.metrics: list[Metric] = []

    def metric(self, kind: str, name: str, text: str, value: float | str | None = None) -> Metric:
        """Add a metric. `value` is a number, the name of a slot, or None to add samples later."""
        metric = Metric(kind, name, text)
        self.metrics.append(metric)
        if value is not None:
            metric.add(sum(self.read(value)) if isinstance(value, str) else value)
        return metric

    counter = partialmethod(metric, "counter")
    gauge = partialmethod(metric, "gauge")

    def read(self, slot: str, offset: int = 0) -> list[int]:
        return [region.get(SLOT[slot] + offset) for region in self.regions]

    def histogram(self, name: str, text: str, key: str = "", unit: float = SECOND) -> Metric:
        """Add a histogram, with `meters.HISTOGRAM[key]` as its only series if `key` is given."""
        metric = self.metric("histogram", name, text)
        if key:
            parts = [region.histogram(HISTOGRAM[key]) for region in self.regions]
            metric.add_histogram(BOUNDS[HISTOGRAM[key]], parts, unit)
        return metric

    def add_outcomes(self, metric: Metric, succeeded: int, failed: int, **labels: str) -> None:
        """Add the histograms with these two numbers as series, unless they are empty."""
        for number, success in ((succeeded, "true"), (failed, "false")):
            parts = [region.histogram(number) for region in self.regions]
            if any(any(counts) for counts, _ in parts):
                metric.add_histogram(BOUNDS[number], parts, SECOND, **labels, success=success)


def _member(out: Section, readings: Readings) -> None:
    facts, gauge = readings.facts, out.gauge
    version = (facts.downgrade or ETCD_CLUSTER_VERSION).rpartition(".")[0]
    gauge("etcd_cluster_version", "The cluster's API version.").add(1, cluster_version=version)
    gauge("etcd_server_version", "The etcd API version served.").add(1, server_version=ETCD_VERSION)
    gauge("etcd_server_id", "This member's id in hex.").add(1, server_id=f"{readings.member_id:x}")
    gauge("etcd_server_is_learner", "1 if this member is a learner.", facts.learner)
    gauge("etcd_server_proposals_committed_total", "The commit index.", facts.committed_index)
    gauge("etcd_server_proposals_applied_total", "The applied index.", facts.applied_index)
    gauge("etcd_server_proposals_pending", "Proposals waiting for a result.", readings.pending)
    gauge("etcd_mvcc_db_total_size_in_bytes", "Allocated size of the database.", facts.db_bytes)
    gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Size of live pages.", facts.db_used_bytes)
    gauge("etcd_server_quota_backend_bytes", "The quota for live pages.", facts.quota_bytes)
    gauge("etcd_mvcc_db_open_read_transactions", "Open read transactions.", 1)
    gauge("etcd_debugging_mvcc_keys_total",
          "Keys, including deleted keys that are not compacted yet.", readings.keys)
    gauge("etcd_debugging_auth_revision", "The revision of users and roles.", facts.auth_revision)
    alarms = gauge("etcd_debugging_server_alarms", "1 for each active alarm.")
    for alarm, member in facts.alarms:
        alarms.add(1, server_id=f"{member:x}", alarm_type=ALARMS.get(alarm, str(alarm)))
    if facts.backup:
        age = max(0, int(time.time()) - facts.backup)
        gauge("kvnode_backup_age_seconds", "Age of the cluster's last verified backup.", age)
    damage = sum("damage" in warning for warning in facts.warnings)
    gauge("kvnode_damage_findings", "1 if the scrubber has found damaged data.", damage)
    gauge("kvnode_quarantined", "1 while this member is in quarantine.", bool(facts.quarantine))
    expiry = gauge("kvnode_certificate_end_seconds", "Unix time at which the first certificate in "
                   "a file expires: --cert-file (server), --trusted-ca-file (ca), --peer-cert-file "
                   "(peer-server) or --peer-trusted-ca-file (peer-ca).")
    for kind, end in readings.certificates.items():
        expiry.add(end, certificate=kind)


def _consensus(out: Section, readings: Readings) -> None:
    counter, gauge, histogram = out.counter, out.gauge, out.histogram
    gauge("etcd_server_has_leader", "1 if a leader is known.", "has_leader")
    gauge("etcd_server_is_leader", "1 if this member is the leader.", "is_leader")
    counter("etcd_server_leader_changes_seen_total", "Leader changes seen.", "leader_changes")
    counter("etcd_server_learner_promote_successes", "Learners promoted as leader.", "promoted")
    refused = counter("etcd_server_learner_promote_failures", "Promotions refused as leader.")
    for number, code in enumerate(PROMOTE_REFUSALS):
        if count := sum(out.read("not_promoted", number)):
            refused.add(count, Reason=STATUS[Code(code)][1])
    counter("etcd_server_heartbeat_send_failures_total", "Late heartbeats.", "heartbeat_failures")
    counter("etcd_server_slow_read_indexes_total", "Slow read barriers.", "slow_read_indexes")
    counter("etcd_server_read_indexes_failed_total", "Failed read barriers.", "read_indexes_failed")
    histogram("etcd_disk_wal_fsync_duration_seconds", "Time to sync the log.", "wal_fsync")
    histogram("etcd_disk_wal_write_duration_seconds", "Time to write to the log.", "wal_write")
    gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the log.", "wal_bytes")
    histogram("etcd_snap_db_fsync_duration_seconds",
              "Time to sync a received snapshot.", "received_sync")
    histogram("etcd_snap_db_save_total_duration_seconds",
              "Time to receive and verify a snapshot.", "received")
    counter("etcd_debugging_lease_renewed_total", "Lease renewals.", readings.leases_renewed)
    counter("etcd_debugging_server_lease_expired_total", "Expired leases.", readings.leases_expired)
    counter("kvnode_quarantines_total", "Times this member entered quarantine.", "quarantines")
    counter("kvnode_state_hash_comparisons_total",
            "State hash comparisons made as leader.", "hash_comparisons")
    counter("kvnode_state_hash_mismatches_total",
            "Members whose state hash differed from the majority's.", "hash_mismatches")


def _peers(out: Section, readings: Readings) -> None:
    region, local = readings.consensus, f"{readings.member_id:x}"
    peers = {member: f"{member:x}" for member in region.peers()}
    known = out.gauge("etcd_network_known_peers", "1 for each member of the cluster.")
    for member in readings.members:
        known.add(1, Local=local, Remote=f"{member:x}")
    active = out.gauge("etcd_network_active_peers", "1 if the member is connected.")
    lost = out.counter("etcd_network_disconnected_peers_total", "Lost connections to a member.")
    for member, remote in peers.items():
        active.add(region.peer(member, "active"), Local=local, Remote=remote)
        lost.add(region.peer(member, "disconnects"), Local=local, Remote=remote)
    for label, table in (("To", TO_PEER), ("From", FROM_PEER)):
        for kind, name, key, text in table:
            metric = out.metric(kind, f"etcd_network_{name}", text)
            for member, remote in peers.items():
                if kind == "histogram":
                    parts = [region.peer_histogram(member, key)]
                    metric.add_histogram(BOUNDS[HISTOGRAM[key]], parts, SECOND, **{label: remote})
                else:
                    metric.add(region.peer(member, key), **{label: remote})


def _applier(out: Section) -> None:
    counter, gauge, histogram = out.counter, out.gauge, out.histogram
    counter("etcd_mvcc_put_total", "Puts, including those in transactions.", "puts")
    gauge("etcd_debugging_mvcc_total_put_size_in_bytes", "Key and value bytes put.", "put_bytes")
    counter("etcd_mvcc_delete_total", "Deleted keys.", "deletes")
    counter("etcd_mvcc_txn_total", "Transactions.", "txns")
    gauge("etcd_debugging_mvcc_current_revision", "The current revision.", "revision")
    gauge("etcd_debugging_mvcc_compact_revision", "Last compacted revision.", "compact_revision")
    counter("etcd_server_slow_apply_total", "Requests applied in over 100 ms.", "slow_applies")
    applies = histogram("etcd_server_apply_duration_seconds", "Time to apply a request.")
    for number, operation in enumerate(OPERATIONS):
        at = HISTOGRAM["apply"] + 2 * number
        out.add_outcomes(applies, at, at + 1, version="v3", op=operation)
    counter("etcd_debugging_mvcc_db_compaction_keys_total", "Compacted records freed.", "freed")
    gauge("etcd_debugging_mvcc_db_compaction_last", "Unix time freeing last ended.", "freed_at")
    histogram("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
              "Time that writes wait for one slice of freeing.", "freeing_slice", MILLISECOND)
    histogram("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
              "Time to free all records of a compaction.", "freeing", MILLISECOND)
    histogram("etcd_disk_backend_commit_duration_seconds", "Time to commit a batch.", "commit")
    histogram("etcd_disk_backend_defrag_duration_seconds", "Time to defragment.", "defrag")
    gauge("etcd_disk_defrag_inflight", "1 during a defragmentation.", "defrag_running")
    histogram("etcd_disk_backend_snapshot_duration_seconds",
              "Time to copy the database for another member.", "copy")
    gauge("etcd_server_snapshot_apply_in_progress_total",
          "1 while a snapshot from another member is being installed.", "installing")
    histogram("etcd_snap_fsync_duration_seconds", "Time to record a flush.", "flush_record")
    histogram("etcd_debugging_snap_save_total_duration_seconds", "Time of a flush.", "flush")
    gauge("kvnode_memtables", "Memtables with changes: the active and frozen ones.", "memtables")
    gauge("kvnode_memtable_bytes", "Memory of those tables.", "memtable_bytes")
    histogram("kvnode_memtable_flush_duration_seconds", "Time to flush a memtable.", "flush")
    counter("kvnode_memtable_flush_failures_total", "Flushes that found the disk full.",
            "flush_failures")
    counter("kvnode_memtable_bypasses_total", "Transactions too large for a memtable.",
            "memtable_bypasses")
    counter("kvnode_write_stalls_total", "Times that writes waited for a flush.", "write_stalls")
    counter("kvnode_write_stall_seconds_total", "Time that they waited.",
            sum(out.read("write_stall_us")) / 1e6)
    counter("etcd_debugging_lease_granted_total", "Granted leases.", "leases_granted")
    counter("etcd_debugging_lease_revoked_total", "Revoked or expired leases.", "leases_revoked")
    histogram("etcd_debugging_lease_ttl_total", "Granted TTLs in seconds.", "lease_ttl", unit=1)


def _gateways(out: Section) -> None:
    counter, gauge, histogram = out.counter, out.gauge, out.histogram
    counter("etcd_server_proposals_failed_total", "Rejected proposals.", "proposals_failed")
    counter("etcd_mvcc_range_total", "Range requests.", "ranges")
    ranges = histogram("etcd_server_range_duration_seconds", "Time to execute a range request.")
    out.add_outcomes(ranges, HISTOGRAM["range"], HISTOGRAM["range_failed"])
    requests = histogram("etcd_server_request_duration_seconds",
                         "Time from a request's proposal or read barrier to its response.")
    for number, operation in enumerate(OPERATIONS):
        if operation != "unknown":
            at = HISTOGRAM["request"] + 2 * number
            out.add_outcomes(requests, at, at + 1, type=operation)
    histogram("etcd_mvcc_hash_duration_seconds", "Time to compute Hash.", "hash")
    histogram("etcd_mvcc_hash_rev_duration_seconds", "Time to compute HashKV.", "hash_kv")
    gauge("etcd_debugging_mvcc_watcher_total", "Watchers.", "watchers")
    gauge("etcd_debugging_mvcc_watch_stream_total", "Watch streams.", "watch_streams")
    gauge("etcd_debugging_mvcc_slow_watcher_total", "Watchers that are lagging.", "slow_watchers")
    gauge("etcd_debugging_mvcc_pending_events_total", "Events not sent yet.", "pending_events")
    counter("etcd_debugging_mvcc_events_total", "Events sent.", "events")
    counter("etcd_server_health_success", "Successful /health checks.", "health_good")
    counter("etcd_server_health_failures", "Failed /health checks.", "health_bad")
    last = gauge("etcd_server_healthcheck", "1 if the check last succeeded.")
    checks = counter("etcd_server_healthchecks_total", "Checks by result.")
    for number, (kind, name) in enumerate(PROBES):
        successes, failures, results = (out.read("probes", 3 * number + at) for at in range(3))
        if any(successes + failures):
            # It is unknown which gateway checked last, so a failure at any of them counts.
            last.add(1 not in results, type=kind, name=name)
        for status, count in (("success", sum(successes)), ("error", sum(failures))):
            if count:
                checks.add(count, type=kind, name=name, status=status)
    scrapes = counter("promhttp_metric_handler_requests_total", "Scrapes.")
    scrapes.add(sum(out.read("scrapes")), code="200")
    gauge("promhttp_metric_handler_requests_in_flight", "Always 1, for this scrape.", 1)
    gauge("kvnode_grpc_connections", "Open HTTP/2 connections.", "grpc_connections")
    counter("kvnode_http_requests_total", "HTTP requests other than gRPC calls.", "http_requests")
    counter("kvnode_clients_ended_total",
            "Clients disconnected for holding too much memory or ignoring errors.", "clients_ended")
    counter("kvnode_logins_refused_total",
            "Logins refused for a wrong user name or password.", "logins_refused")
    counter("kvnode_connection_errors_total",
            "Errors that ended a call or a connection of a client or peer.", "connection_errors")


def _grpc(out: Section, readings: Readings) -> None:
    counter = out.counter
    totals = {
        "started": counter("grpc_server_started_total", "RPCs started."),
        "received": counter("grpc_server_msg_received_total", "Messages received."),
        "sent": counter("grpc_server_msg_sent_total", "Messages sent."),
    }
    handled = counter("grpc_server_handled_total", "RPCs completed, by status code.")
    seconds = out.histogram("grpc_server_handling_seconds", "Time to handle an RPC.")
    started: Counter[str] = Counter()
    for path in sorted({path for calls in readings.calls for path in calls}):
        rows = [calls[path] for calls in readings.calls if path in calls]
        service, _, method = path[1:].partition("/")
        kind = rows[0]["type"]
        labels = {"grpc_type": kind, "grpc_service": service, "grpc_method": method}
        for key, metric in totals.items():
            metric.add(sum(row[key] for row in rows), **labels)
        for code in rows[0]["handled"]:
            handled.add(sum(row["handled"][code] for row in rows), **labels, grpc_code=code)
        if parts := [(row["seconds"], row["seconds_sum"]) for row in rows if any(row["seconds"])]:
            seconds.add_histogram(GRPC_BOUNDS, parts, 1, **labels)
        if service.startswith(("etcdserverpb.", "v3")):
            started["unary" if kind == "unary" else "stream"] += sum(row["started"] for row in rows)
    requests = counter("etcd_server_client_requests_total", "Calls started.")
    for kind, count in started.items():
        if count:
            requests.add(count, type=kind, client_api_version="unknown")
    for verb in ("received", "sent"):
        size = sum(row[f"{verb}_bytes"] for calls in readings.calls for row in calls.values())
        counter(f"etcd_network_client_grpc_{verb}_bytes_total", f"gRPC message bytes {verb}.", size)


def _processes(out: Section, use: Use) -> None:
    counter, gauge = out.counter, out.gauge
    gauge("os_fd_used", "Open descriptors of the process closest to its limit.", use.descriptors)
    gauge("os_fd_limit", "Descriptor limit of the process in os_fd_used.", use.descriptors_max)
    cpu_seconds = use.cpu_seconds + sum(out.read("dead_cpu_us")) / 1e6
    counter("process_cpu_seconds_total", "User and system CPU time.", round(cpu_seconds, 2))
    gauge("process_open_fds", "The same as os_fd_used.", use.descriptors)
    gauge("process_max_fds", "The same as os_fd_limit.", use.descriptors_max)
    gauge("process_resident_memory_bytes",
          "Resident memory, with shared pages counted once.", use.resident_bytes)
    gauge("process_virtual_memory_bytes", "Address space in use.", use.virtual_bytes)
    gauge("process_start_time_seconds", "Unix time at which the node started.", use.start_seconds)
    gauge("process_virtual_memory_max_bytes", "Address space limit.", use.virtual_bytes_max)
    counter("process_network_receive_bytes_total",
            "IP bytes received in this network namespace.", use.received_bytes)
    counter("process_network_transmit_bytes_total",
            "IP bytes sent in this network namespace.", use.sent_bytes)
    counter("kvnode_process_restarts_total", "Restarts of the node's processes.", "restarts")


def render(readings: Readings) -> bytes:
    """Return the body of /metrics."""
    node, gateways = Section(readings.supervisor), Section(*readings.gateways)
    consensus, applier = Section(readings.consensus), Section(readings.applier)
    _member(node, readings)
    _processes(node, readings.use)
    _consensus(consensus, readings)
    _peers(consensus, readings)
    _applier(applier)
    _gateways(gateways)
    _grpc(gateways, readings)
    metrics = node.metrics + consensus.metrics + applier.metrics + gateways.metrics
    return "".join(line for metric in metrics for line in metric.lines).encode()


def count_probe(kind: str, name: str, good: bool) -> None:
    """Count a health check in this process's region. `name` is empty for /health."""
    if not name:
        meters.add(SLOT["health_good" if good else "health_bad"])
        return
    at = SLOT["probes"] + 3 * PROBES.index((kind, name))
    meters.add(at if good else at + 1)
    meters.put(at + 2, 2 if good else 1)
