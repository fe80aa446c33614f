"""Reads the members' /metrics, and turns their counters into the points of the charts."""

import time
from collections import Counter
from dataclasses import dataclass, field
from itertools import filterfalse

from prometheus_client.parser import text_string_to_metric_families

from kvnode.base.codes import Kind
from kvnode.client.credentials import Credentials
from kvnode.client.load import CONSOLE_NAME
from kvnode.client.reads.metrics_page import percentile, read_metrics
from kvnode.console.access import Json

CHART_SECONDS = 300
PAUSE_SECONDS_MAX = 3.0
"""The page asks again a second after each response. After a longer pause, nobody was looking."""
SCRAPE_SECONDS_MAX = 20.0
"""This allows for members that don't respond. After a longer scrape, this machine has slept."""
_LATENCY = "etcd_server_request_duration_seconds_bucket"
# The histogram can't count the requests: a write that the state machine refuses is its "success".
_HANDLED = "grpc_server_handled_total", "kvnode_native_handled_total"
_BACKUP_AGE = "kvnode_backup_age_seconds"
_QUOTA = "etcd_server_quota_backend_bytes"
_VERSION = "kvnode_version"
_TIMED_TYPES = "Range", "ReadonlyTxn", "Put", "DeleteRange", "Txn"
_READ_ONLY_TXNS = {"type": "ReadonlyTxn", "success": "true", "le": "+Inf"}
_READS = "Range", "RangeStream"
_WRITES = {kind.request.rpc.rpartition("/")[2] for kind in Kind if kind.request.writes}
# These streams end with an error when their client just leaves. A learner refuses health checks.
_ERRORS_EXPECTED = "Watch", "LeaseKeepAlive", "Observe", "Check", "List"
_RATES = "reads", "writes", "errors"
_PERCENTILES = {"p50": 0.5, "p99": 0.99}


@dataclass
class MemberMetrics:
    """What one member reports. `buckets` maps seconds to the requests that took at most so long."""

    read_at: float
    requests: Counter[str] = field(default_factory=Counter)
    buckets: Counter[float] = field(default_factory=Counter)
    backup_age_seconds: float | None = None
    quota_bytes: int = 0
    kvnode_version: str = ""


def parse_metrics(page: str, read_at: float) -> MemberMetrics:
    """Parses a /metrics page that was read at a monotonic time. Errors: ValueError."""
    metrics = MemberMetrics(read_at)
    for family in text_string_to_metric_families(
        "\n".join(filterfalse(_is_unused, page.splitlines()))
    ):
        for name, labels, value, *_ in family.samples:
            if name == _BACKUP_AGE:
                metrics.backup_age_seconds = value
            elif name == _QUOTA:
                metrics.quota_bytes = int(value)
            elif name == _VERSION:
                metrics.kvnode_version = labels["version"]
            elif name == _LATENCY and labels.get("type") in _TIMED_TYPES:
                metrics.buckets[float(labels["le"])] += int(value)
                if labels == _READ_ONLY_TXNS:
                    metrics.requests["read-only"] = int(value)
            elif name in _HANDLED:
                metrics.requests[_series_of(labels)] += int(value)
    return metrics


def _is_unused(line: str) -> bool:
    """The parser is slow, and most pairs of a method and a code never occur."""
    return line.startswith(_HANDLED) and line.endswith(" 0")


def _series_of(labels: dict[str, str]) -> str:
    method = labels.get("grpc_method")
    if labels.get("grpc_code") != "OK":
        return "other" if method in _ERRORS_EXPECTED else "errors"
    if method in _READS:
        return "reads"
    return "writes" if method in _WRITES else "other"


def fetch_metrics(url: str, credentials: Credentials, timeout: float) -> MemberMetrics:
    """Returns the metrics of the member with this client URL.

    Errors: OSError, ValueError for a page that can't be parsed, CallerError for bad credentials.
    """
    names = *_HANDLED, _LATENCY, _BACKUP_AGE, _QUOTA, _VERSION
    page = read_metrics(url, credentials, timeout, *names, client_name=CONSOLE_NAME)
    return parse_metrics(page, time.monotonic())


def _is_gap(last_ended: float, started: float, ended: float) -> bool:
    """Returns whether a scrape is too far from the last one for a rate. These are Unix times."""
    return started - last_ended > PAUSE_SECONDS_MAX or ended - started > SCRAPE_SECONDS_MAX


class TrafficCharts:
    """The requests per second and their latency in milliseconds, for the last minutes.

    A point describes the time since the point before it. After a gap, its figures are None.
    """

    def __init__(self) -> None:
        self.points: list[Json] = []
        self.has_figures = False
        self._last: dict[int, MemberMetrics] = {}
        self._last_ended = 0.0

    def add(self, started: float, ended: float, members: dict[int, MemberMetrics]) -> None:
        """Adds a point from the members' counters, which were scraped between two Unix times."""
        self.has_figures |= bool(members)
        last = {} if _is_gap(self._last_ended, started, ended) else self._last
        pairs = [
            (last[id], new)
            for id, new in members.items()
            if id in last and new.requests >= last[id].requests  # otherwise it has restarted
        ]
        kept = [point for point in self.points if ended - CHART_SECONDS <= point["time"] < ended]
        self.points = [*kept, {"time": ended, **_figures(pairs)}]
        self._last = members
        self._last_ended = ended


def _figures(pairs: list[tuple[MemberMetrics, MemberMetrics]]) -> Json:
    """Sums up the changes from each member's old counters to its new ones."""
    if not pairs:
        return dict.fromkeys([*_RATES, *_PERCENTILES])
    figures: Json = dict.fromkeys(_RATES, 0.0)
    buckets: Counter[float] = Counter()
    for old, new in pairs:
        # Each member has its own interval, because one that is down delays the end of a scrape.
        seconds = new.read_at - old.read_at
        added = new.requests - old.requests
        read_only = min(added["read-only"], added["writes"])  # their method is Txn too
        added.update(reads=read_only, writes=-read_only)
        for name in _RATES:
            figures[name] += added[name] / seconds
        buckets.update(new.buckets)
        buckets.subtract(old.buckets)
    for name, part in _PERCENTILES.items():
        latency = percentile(buckets, part)
        figures[name] = latency and 1000 * latency
    return figures
