"""The points of the charts, from the members' counters."""

from __future__ import annotations

import pytest

from kvnode.console.traffic import CHART_SECONDS, MemberMetrics, TrafficCharts, parse_metrics


def member(fast_reads: int, slow_writes: int) -> MemberMetrics:
    """Reads take up to 1 ms, and writes 1 to 11 ms."""
    name = "etcd_server_request_duration_seconds"
    return parse_metrics(
        "\n".join(
            f'{name}_bucket{{le="0.001",type="{kind}"}} {fast}\n'
            f'{name}_bucket{{le="0.011",type="{kind}"}} {count}\n'
            f'{name}_bucket{{le="+Inf",type="{kind}"}} {count}\n'
            f'{name}_count{{type="{kind}"}} {count}'
            for kind, fast, count in (("Range", fast_reads, fast_reads), ("Put", 0, slow_writes))
        )
    )


def test_points() -> None:
    traffic = TrafficCharts()
    traffic.add(1000, {1: member(500, 500), 2: member(500, 500)})
    # The second member has restarted, and the third is new.
    traffic.add(1002, {1: member(580, 520), 2: member(1, 1), 3: member(900, 900)})
    traffic.add(1003, {1: member(580, 520)})
    assert list(traffic.points) == [
        pytest.approx({"time": 1002, "reads": 40, "writes": 10, "p50": 0.625, "p99": 10.5}),
        {"time": 1003, "reads": 0, "writes": 0, "p50": None, "p99": None},
    ]
    traffic.add(1004 + CHART_SECONDS, {1: member(580, 520)})
    assert not traffic.points
