"""Renders /metrics in the Prometheus text format.

Each process of the node counts in its own *region* of shared memory. A *meter* is a metric that is
counted there, and has a numbered *series* for each combination of labels.

`_core/shared/metrics.py` lists the metrics. This module adds up the counted ones, and computes the
values of the others.

prometheus_client is not used: it renames counters that don't end in `_total`, and importing it
takes 20 ms and 3 MiB.

Invariants:
  1. Counters never decrease while the node runs, except for the CPU time of a restarted process.
  2. Rendering changes nothing and sends no request to another process.
"""

from __future__ import annotations

import json
import math
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate

from kvnode import __version__
from kvnode._core.shared import metrics
from kvnode._core.shared.meters import CONSENSUS, GATEWAY, Histogram, Meter, Metric, Region
from kvnode.api.node import MemberStatus
from kvnode.api.rpc_table import RPCS, Rpc
from kvnode.base import versions
from kvnode.base.system.process_usage import ProcessUsage
from kvnode.base.text.phrases import CORRUPTION_WARNING
from kvnode.base.versions import ETCD_CLUSTER_VERSION, ETCD_VERSION

RPC_METERS = (
    metrics.RPCS_STARTED,
    metrics.MESSAGES_RECEIVED,
    metrics.MESSAGES_SENT,
    metrics.RPCS_HANDLED,
    metrics.RPC_TIME,
    metrics.GRPC_RECEIVED_BYTES,
    metrics.GRPC_SENT_BYTES,
)
"""They have a series for each RPC. `_add_rpcs` reports the counters even while they are 0."""
ALARMS = {1: "NOSPACE", 2: "CORRUPT"}
OF_FULLEST_GATEWAY = (metrics.CONNECTIONS_BYTES, metrics.CONNECTIONS_LIMIT_BYTES)
"""A sum of these would hide one full gateway from the alert."""


@dataclass
class MetricReadings:
    """The input of one scrape."""

    member_id: int
    status: MemberStatus
    regions: Sequence[Region]
    """The regions of all processes, by number."""
    use: ProcessUsage
    keys: int
    members: Sequence[int]
    """The ids of all members, including this one."""
    certificates: Mapping[str, float]
    """The Unix time at which each kind of certificate expires."""
    leases_renewed: int = 0
    leases_expired: int = 0
    is_extensive: bool = False
    """--metrics=extensive. Without it etcd has no RPC_TIME, and its alert on that stays quiet."""


def _format_number(value: float) -> str:
    """Format a number. As in Go, values from a million on have an exponent."""
    text = repr(float(value))
    if 1e6 <= value < 1e16:
        digits = text.replace(".", "").rstrip("0")
        return f"{value:.{len(digits) - 1}e}"
    return text.replace("inf", "+Inf")


class MetricsPage:
    """The samples of one scrape."""

    def __init__(self) -> None:
        self.lines: dict[Metric, list[str]] = {
            metric: [f"# HELP {metric.name} {metric.help}\n# TYPE {metric.name} {metric.kind}\n"]
            for metric in metrics.TABLE
        }

    def add(self, metric: Metric, value: float, suffix: str = "", /, **labels: str) -> None:
        pairs = ",".join(f"{key}={json.dumps(labels[key])}" for key in sorted(labels))
        selector = f"{{{pairs}}}" if labels else ""
        self.lines[metric].append(f"{metric.name}{suffix}{selector} {_format_number(value)}\n")

    def omit(self, metric: Metric) -> None:
        """Leave out a metric, including its help text."""
        del self.lines[metric]

    def add_histogram(
        self,
        metric: Metric,
        bounds: Sequence[float],
        counts: Sequence[int],
        total: float,
        /,
        **labels: str,
    ) -> None:
        """Add one series. `counts` has an item for each bound, and one for larger values."""
        for bound, count in zip([*bounds, math.inf], accumulate(counts), strict=True):
            self.add(metric, count, "_bucket", **labels, le=_format_number(bound))
        self.add(metric, total, "_sum", **labels)
        self.add(metric, sum(counts), "_count", **labels)


def _column_sums(rows: Iterable[Sequence[int]]) -> list[int]:
    return [sum(column) for column in zip(*rows, strict=True)]


def _series(meter: Meter, readings: MetricReadings) -> dict[int, Mapping[str, str]]:
    """Return the labels of a meter's series, by number."""
    if not meter.peer_label:
        return dict(enumerate(meter.labels or [{}]))
    # etcd names both ends of a connection if it calls the peer "Remote".
    local = {"Local": f"{readings.member_id:x}"} if meter.peer_label == "Remote" else {}
    peers = readings.regions[CONSENSUS].peers()
    return {series: {meter.peer_label: f"{peer:x}", **local} for peer, series in peers.items()}


def _add_counted(page: MetricsPage, meter: Meter, readings: MetricReadings) -> None:
    for series, labels in _series(meter, readings).items():
        parts = [region.read(meter, series) for region in readings.regions]
        *counts, total = _column_sums(parts)
        if meter.labels and not total and not any(counts):
            continue
        if isinstance(meter, Histogram):
            page.add_histogram(meter, meter.bounds, counts, total / meter.unit, **labels)
        elif meter is metrics.LAST_PROBE:
            (latest,) = max(parts)
            page.add(meter, latest % 2, **labels)
        elif meter in OF_FULLEST_GATEWAY:
            (largest,) = max(parts)
            page.add(meter, largest, **labels)
        else:
            page.add(meter, total / meter.unit, **labels)


def _add_member(page: MetricsPage, readings: MetricReadings) -> None:
    status = readings.status
    add = page.add
    local = f"{readings.member_id:x}"
    version = (status.downgrade or ETCD_CLUSTER_VERSION).rpartition(".")[0]
    add(metrics.CLUSTER_VERSION, 1, cluster_version=version)
    add(metrics.SERVER_VERSION, 1, server_version=ETCD_VERSION)
    add(metrics.OWN_VERSION, 1, version=__version__, newest_format=str(versions.FORMAT))
    add(metrics.FORMAT_IN_FORCE, status.format)
    add(metrics.SERVER_ID, 1, server_id=local)
    add(metrics.HAS_LEADER, status.leader != 0)
    add(metrics.IS_LEADER, status.leader == readings.member_id)
    add(metrics.IS_LEARNER, status.learner)
    add(metrics.COMMITTED_INDEX, status.committed_index)
    add(metrics.APPLIED_INDEX, status.applied_index)
    add(metrics.DATABASE_BYTES, status.db_bytes)
    add(metrics.DATABASE_USED_BYTES, status.db_used_bytes)
    add(metrics.QUOTA_BYTES, status.quota_bytes)
    add(metrics.READ_TRANSACTIONS, 1)
    add(metrics.KEYS, readings.keys)
    add(metrics.AUTH_REVISION, status.auth_revision)
    add(metrics.CORRUPTION, sum(text.startswith(CORRUPTION_WARNING) for text in status.warnings))
    add(metrics.DISK_FULL, status.disk_full)
    add(metrics.QUARANTINED, bool(status.quarantine))
    add(metrics.LEASES_RENEWED, readings.leases_renewed)
    add(metrics.LEASES_EXPIRED, readings.leases_expired)
    add(metrics.SCRAPES_IN_FLIGHT, 1)
    for alarm, member in status.alarms:
        add(metrics.ALARMS, 1, server_id=f"{member:x}", alarm_type=ALARMS.get(alarm, str(alarm)))
    for title, seconds in status.silences.items():
        add(metrics.SILENCE, round(seconds, 1), process=title)
    for kind, end in readings.certificates.items():
        add(metrics.CERTIFICATE_END, end, certificate=kind)
    for member in readings.members:
        add(metrics.KNOWN_PEERS, 1, Local=local, Remote=f"{member:x}")
    if status.backup_ms is not None:
        add(metrics.BACKUP_AGE, max(0, int(time.time() - status.backup_ms / 1000)))
    else:
        page.omit(metrics.BACKUP_AGE)


def _add_processes(page: MetricsPage, use: ProcessUsage) -> None:
    add = page.add
    add(metrics.FDS_USED, use.descriptors)
    add(metrics.FDS_LIMIT, use.descriptors_max)
    add(metrics.CPU_TIME, round(use.cpu_seconds, 2))
    for title, seconds in use.cpu_seconds_by_title.items():
        add(metrics.PROCESS_CPU_TIME, seconds, process=title)
    add(metrics.OPEN_FDS, use.descriptors)
    add(metrics.MAX_FDS, use.descriptors_max)
    add(metrics.RESIDENT_BYTES, use.resident_bytes)
    add(metrics.VIRTUAL_BYTES, use.virtual_bytes)
    add(metrics.START_TIME, use.start_seconds)
    add(metrics.VIRTUAL_BYTES_MAX, use.virtual_bytes_max)
    add(metrics.IP_RECEIVED_BYTES, use.received_bytes)
    add(metrics.IP_SENT_BYTES, use.sent_bytes)


def _grpc_type(rpc: Rpc) -> str:
    if rpc.client_streams:
        return "bidi_stream" if rpc.server_streams else "client_stream"
    return "server_stream" if rpc.server_streams else "unary"


def _add_rpcs(page: MetricsPage, gateways: Sequence[Region]) -> None:
    def read(meter: Meter, series: int) -> list[int]:
        return _column_sums(region.read(meter, series) for region in gateways)

    def read_counter(meter: Meter, series: int) -> int:
        return read(meter, series)[0]

    add = page.add
    started: Counter[str] = Counter()
    for path, rpc in sorted(RPCS.items()):
        series = metrics.RPC_SERIES[path]
        kind = _grpc_type(rpc)
        labels = {"grpc_type": kind, "grpc_service": rpc.service, "grpc_method": rpc.name}
        for meter in (metrics.RPCS_STARTED, metrics.MESSAGES_RECEIVED, metrics.MESSAGES_SENT):
            add(meter, read_counter(meter, series), **labels)
        first_series = series * len(metrics.GRPC_CODE_NAMES)  # each RPC has one for each code
        for code_series, code in enumerate(metrics.GRPC_CODE_NAMES, first_series):
            handled = read_counter(metrics.RPCS_HANDLED, code_series)
            add(metrics.RPCS_HANDLED, handled, **labels, grpc_code=code)
        times = metrics.RPC_TIME
        *counts, total = read(times, series)
        if any(counts):
            page.add_histogram(times, times.bounds, counts, total / times.unit, **labels)
        calls = read_counter(metrics.RPCS_STARTED, series)
        started["unary" if kind == "unary" else "stream"] += calls
    for kind, count in started.items():
        if count:
            add(metrics.CLIENT_REQUESTS, count, type=kind, client_api_version="unknown")
    for meter in (metrics.GRPC_RECEIVED_BYTES, metrics.GRPC_SENT_BYTES):
        add(meter, sum(read_counter(meter, series) for series in metrics.RPC_SERIES.values()))


def render(readings: MetricReadings) -> bytes:
    """Return the body of /metrics."""
    page = MetricsPage()
    for metric in metrics.TABLE:
        if isinstance(metric, Meter) and metric not in RPC_METERS:
            _add_counted(page, metric, readings)
    _add_member(page, readings)
    _add_processes(page, readings.use)
    _add_rpcs(page, readings.regions[GATEWAY:])
    if not readings.is_extensive:
        page.omit(metrics.RPC_TIME)
    return "".join(line for lines in page.lines.values() for line in lines).encode()


def encode_probe(time_ns: int, good: bool) -> int:
    """Return a value for LAST_PROBE. The gateway that has checked last has the largest."""
    return 2 * time_ns + good


def count_probe(kind: str, name: str, good: bool) -> None:
    """Count a health check in this process's region. `name` is empty for /health."""
    if not name:
        counter = metrics.HEALTH_SUCCESSES if good else metrics.HEALTH_FAILURES
        counter.add()
        return
    results = metrics.PROBE_RESULTS
    last = metrics.LAST_PROBE
    results.add(1, results.series(type=kind, name=name, status="success" if good else "error"))
    last.set(encode_probe(time.monotonic_ns(), good), last.series(type=kind, name=name))
