"""Renders /metrics in the Prometheus text format.

Each process of the node counts in its own region of shared memory. See _core/shared for meters and
their series.

`_core/shared/metrics.py` lists the metrics. This module adds up the counted ones, and computes the
values of the others.

A page has about 2,000 samples, so each sample's name and labels (`_selector`) are formatted once
and kept. The values are read for each scrape.

prometheus_client is not used: it renames counters that don't end in `_total`, and importing it
takes 20 ms and 3 MiB.

Invariants:
  1. Counters never decrease while the node runs, except for the CPU time of a restarted process.
  2. Rendering changes nothing and sends no request to another process.
"""

import functools
import json
import math
import operator
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, repeat

from kvnode import __version__
from kvnode._core.shared import metrics
from kvnode._core.shared.meters import CONSENSUS, GATEWAY, Histogram, Meter, Metric, Region
from kvnode.base import versions
from kvnode.base.system.process_usage import ProcessUsage
from kvnode.base.text.phrases import CORRUPTION_WARNING
from kvnode.base.versions import ETCD_CLUSTER_VERSION, ETCD_VERSION
from kvnode.server.gateway.handlers.rpc_table import RPCS, Rpc
from kvnode.server.gateway.member.status import MemberStatus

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
"""A sum of these would hide one gateway at its limit from the alert."""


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
    auth_revision: int = 1
    leases_renewed: int = 0
    leases_expired: int = 0
    is_extensive: bool = False
    """--metrics=extensive. Without it etcd has no RPC_TIME, and its alert on that stays quiet."""


Labels = tuple[tuple[str, str], ...]

TEXTS_KEPT = 1024
"""By each function that formats them. Some labels are the ids of members, which come and go."""


@functools.lru_cache(TEXTS_KEPT)
def _format_number(value: float) -> str:
    """Format a number. As in Go, values from a million on have an exponent."""
    text = repr(float(value))
    if 1e6 <= value < 1e16:
        digits = text.replace(".", "").rstrip("0")
        return f"{value:.{len(digits) - 1}e}"
    return text.replace("inf", "+Inf")


@functools.lru_cache(TEXTS_KEPT)
def _selector(name: str, labels: Labels) -> str:
    """Return the start of a sample's line. Each line starts with the end of the previous one."""
    pairs = ",".join(f"{key}={json.dumps(value)}" for key, value in sorted(labels))
    return f"\n{name}{{{pairs}}} " if labels else f"\n{name} "


@functools.lru_cache(TEXTS_KEPT)
def _histogram_selectors(histogram: Histogram, labels: Labels) -> list[str]:
    bounds = map(_format_number, [*histogram.bounds, math.inf])
    buckets = [_selector(f"{histogram.name}_bucket", (*labels, ("le", bound))) for bound in bounds]
    return buckets + [_selector(histogram.name + suffix, labels) for suffix in ("_sum", "_count")]


_HEADINGS = {
    metric: f"\n# HELP {metric.name} {metric.help}\n# TYPE {metric.name} {metric.kind}"
    for metric in metrics.TABLE
}


class MetricsPage:
    """The samples of one scrape."""

    def __init__(self) -> None:
        self.texts = dict(_HEADINGS)

    def add(self, metric: Metric, value: float, /, **labels: str) -> None:
        self.texts[metric] += _selector(metric.name, tuple(labels.items())) + _format_number(value)

    def add_all(self, metric: Metric, selectors: Collection[str], values: Iterable[float]) -> None:
        """Add a sample for each name with labels in `selectors`."""
        parts = [""] * (2 * len(selectors))
        parts[::2] = selectors
        parts[1::2] = map(_format_number, values)
        self.texts[metric] += "".join(parts)

    def omit(self, metric: Metric) -> None:
        """Leave out a metric, including its help text."""
        del self.texts[metric]

    def add_histogram(self, histogram: Histogram, cells: Sequence[int], /, **labels: str) -> None:
        """Add one series. `cells` has a count for each bound, one for larger values, and a sum."""
        buckets = list(accumulate(cells[:-1]))
        selectors = _histogram_selectors(histogram, tuple(labels.items()))
        self.add_all(histogram, selectors, [*buckets, cells[-1] / histogram.unit, buckets[-1]])


def _sum_used(regions: Sequence[Region], meter: Meter) -> dict[int, list[int]]:
    """Return the sums of all regions' cells by series, except for series that are all 0."""
    sums: dict[int, list[int]] = {}
    for region in regions:
        for series, cells in region.read_used(meter).items():
            if series in sums:
                cells = list(map(operator.add, sums[series], cells, strict=True))
            sums[series] = cells
    return sums


def _series(meter: Meter, readings: MetricReadings) -> dict[int, Mapping[str, str]]:
    """Return the labels of a meter's series, by number."""
    if not meter.peer_label:
        return dict(enumerate(meter.labels or [{}]))
    # etcd names both ends of a connection if it calls the peer "Remote".
    local = {"Local": f"{readings.member_id:x}"} if meter.peer_label == "Remote" else {}
    peers = readings.regions[CONSENSUS].peers()
    return {series: {meter.peer_label: f"{peer:x}", **local} for peer, series in peers.items()}


def _add_counted(page: MetricsPage, meter: Meter, readings: MetricReadings) -> None:
    sums = _sum_used(readings.regions, meter)
    for series, labels in _series(meter, readings).items():
        if meter.labels and series not in sums:
            continue
        if isinstance(meter, Histogram):
            cells = sums.get(series) or [0] * (len(meter.bounds) + 2)
            page.add_histogram(meter, cells, **labels)
        elif meter is metrics.LAST_PROBE or meter in OF_FULLEST_GATEWAY:
            (largest,) = max(region.read(meter, series) for region in readings.regions)
            page.add(meter, largest % 2 if meter is metrics.LAST_PROBE else largest, **labels)
        else:
            page.add(meter, sums.get(series, [0])[0] / meter.unit, **labels)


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
    add(metrics.AUTH_REVISION, readings.auth_revision)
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


_RPC_LABELS = {
    metrics.RPC_SERIES[path]: {
        "grpc_type": _grpc_type(rpc),
        "grpc_service": rpc.service,
        "grpc_method": rpc.name,
    }
    for path, rpc in sorted(RPCS.items())
}
"""By series."""


@functools.cache
def _rpc_selectors(meter: Meter) -> dict[int, str]:
    """Return a counter's name and labels, by series. In RPCS_HANDLED, an RPC has one per code."""
    codes: Sequence[Labels] = [()]
    if meter is metrics.RPCS_HANDLED:
        codes = [(("grpc_code", name),) for name in metrics.GRPC_CODE_NAMES]
    return {
        series * len(codes) + number: _selector(meter.name, (*labels.items(), *code))
        for series, labels in _RPC_LABELS.items()
        for number, code in enumerate(codes)
    }


def _add_rpcs(page: MetricsPage, gateways: Sequence[Region]) -> None:
    def totals_of(counter: Meter) -> dict[int, int]:
        return {series: total for series, (total,) in _sum_used(gateways, counter).items()}

    messages = metrics.MESSAGES_RECEIVED, metrics.MESSAGES_SENT
    for meter in (metrics.RPCS_STARTED, metrics.RPCS_HANDLED, *messages):
        selectors = _rpc_selectors(meter)
        page.add_all(meter, selectors.values(), map(totals_of(meter).get, selectors, repeat(0)))
    times, calls = _sum_used(gateways, metrics.RPC_TIME), totals_of(metrics.RPCS_STARTED)
    started = {"unary": 0, "stream": 0}
    for series, labels in _RPC_LABELS.items():
        if series in times:
            page.add_histogram(metrics.RPC_TIME, times[series], **labels)
        started["unary" if labels["grpc_type"] == "unary" else "stream"] += calls.get(series, 0)
    for kind, count in started.items():
        if count:
            page.add(metrics.CLIENT_REQUESTS, count, type=kind, client_api_version="unknown")
    for meter in (metrics.GRPC_RECEIVED_BYTES, metrics.GRPC_SENT_BYTES):
        page.add(meter, sum(map(totals_of(meter).get, _RPC_LABELS, repeat(0))))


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
    return ("".join(page.texts.values()).removeprefix("\n") + "\n").encode()


def encode_probe(time_ns: int, good: bool) -> int:
    """Return a value for LAST_PROBE. The gateway that has checked last has the largest."""
    return 2 * time_ns + good


def count_probe(kind: str, name: str, good: bool) -> None:
    """Count a health check in this process's region. `name` is empty for /health."""
    if not name:
        counter = metrics.HEALTH_SUCCESSES if good else metrics.HEALTH_FAILURES
        counter.add()
        return
    result_series, last_series = _probe_series(kind, name, "success" if good else "error")
    metrics.PROBE_RESULTS.add(1, result_series)
    metrics.LAST_PROBE.set(encode_probe(time.monotonic_ns(), good), last_series)


@functools.cache
def _probe_series(kind: str, name: str, status: str) -> tuple[int, int]:
    return (
        metrics.PROBE_RESULTS.series(type=kind, name=name, status=status),
        metrics.LAST_PROBE.series(type=kind, name=name),
    )
