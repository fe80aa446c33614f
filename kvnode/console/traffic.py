"""Reads the members' /metrics, and turns their counters into the points of the charts."""

from __future__ import annotations

from collections import Counter, deque
from contextlib import closing
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from math import inf
from urllib.parse import urlsplit

from prometheus_client.parser import text_string_to_metric_families

from kvnode.base.errors import CallerError
from kvnode.base.limits import MIB
from kvnode.client.credentials import Credentials
from kvnode.console.access import Json

CHART_SECONDS = 300
_PAGE_BYTES_MAX = 16 * MIB
_REQUESTS = "etcd_server_request_duration_seconds"
_BACKUP_AGE = "kvnode_backup_age_seconds"
_QUOTA = "etcd_server_quota_backend_bytes"
_SERIES = {
    "Range": "reads",
    "ReadonlyTxn": "reads",
    "Put": "writes",
    "DeleteRange": "writes",
    "Txn": "writes",
}


@dataclass
class MemberMetrics:
    """What one member reports. `buckets` maps seconds to the requests that took at most so long."""

    requests: Counter[str] = field(default_factory=Counter)
    buckets: Counter[float] = field(default_factory=Counter)
    backup_age_seconds: float | None = None
    quota_bytes: int = 0


def parse_metrics(page: str) -> MemberMetrics:
    """Parses a /metrics page. Errors: ValueError."""
    metrics = MemberMetrics()
    # The parser is slow, and a page has thousands of other lines.
    wanted = _REQUESTS, _BACKUP_AGE, _QUOTA
    lines = [line for line in page.splitlines() if line.startswith(wanted)]
    for family in text_string_to_metric_families("\n".join(lines)):
        for name, labels, value, *_ in family.samples:
            if name == _BACKUP_AGE:
                metrics.backup_age_seconds = value
            elif name == _QUOTA:
                metrics.quota_bytes = int(value)
            elif labels.get("type") in _SERIES:
                if name.endswith("_bucket"):
                    metrics.buckets[float(labels["le"])] += int(value)
                elif name.endswith("_count"):
                    metrics.requests[_SERIES[labels["type"]]] += int(value)
    return metrics


def maybe_fetch_metrics(url: str, credentials: Credentials, timeout: float) -> MemberMetrics | None:
    """Returns the metrics of the member with this client URL, or None if it does not serve them."""
    parts = urlsplit(url)
    connection: HTTPConnection
    try:
        if parts.scheme == "https":
            context = credentials.context("http/1.1")
            connection = HTTPSConnection(parts.netloc, timeout=timeout, context=context)
        else:
            connection = HTTPConnection(parts.netloc, timeout=timeout)
        with closing(connection):
            connection.request("GET", "/metrics")
            response = connection.getresponse()
            page = response.read(_PAGE_BYTES_MAX)
        return parse_metrics(page.decode()) if response.status == 200 else None
    except (OSError, HTTPException, ValueError, CallerError):
        return None


def percentile(buckets: Counter[float], part: float) -> float | None:
    """Estimates a percentile in seconds, as Prometheus does. Returns None without requests."""
    rank = part * buckets[inf]
    lower = 0.0
    below = 0
    for bound, count in sorted(buckets.items()):
        if count >= rank > 0:
            share = (rank - below) / (count - below)
            return lower if bound == inf else lower + (bound - lower) * share
        lower = bound
        below = count
    return None


class TrafficCharts:
    """The requests per second and their latency in milliseconds, for the last minutes."""

    def __init__(self) -> None:
        self.points: deque[Json] = deque()
        self.has_figures = False  # etcd before 3.7 lacks the metric
        self._last: dict[int, MemberMetrics] = {}
        self._last_at = 0.0

    def add(self, now: float, members: dict[int, MemberMetrics]) -> None:
        """Adds a point from each member's counters at the Unix time `now`."""
        self.has_figures |= any(metrics.buckets for metrics in members.values())
        change = MemberMetrics()
        seconds = now - self._last_at
        known = members.keys() & self._last.keys()
        for member in known:
            new, old = members[member], self._last[member]
            if new.requests >= old.requests:  # otherwise the member has restarted
                change.requests.update(new.requests - old.requests)
                change.buckets.update(
                    {bound: count - old.buckets[bound] for bound, count in new.buckets.items()}
                )
        if known and 0 < seconds < CHART_SECONDS:
            self.points.append(_chart_point(now, change, seconds))
        while self.points and self.points[0]["time"] < now - CHART_SECONDS:
            self.points.popleft()
        self._last = members
        self._last_at = now


def _chart_point(now: float, change: MemberMetrics, seconds: float) -> Json:
    """`change` is what the counters have gained in the last `seconds`."""
    p50 = percentile(change.buckets, 0.5)
    p99 = percentile(change.buckets, 0.99)
    return {
        "time": now,
        "reads": change.requests["reads"] / seconds,
        "writes": change.requests["writes"] / seconds,
        "p50": p50 and 1000 * p50,
        "p99": p99 and 1000 * p99,
    }
