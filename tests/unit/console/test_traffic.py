"""The points of the charts, from the members' counters."""

import pytest

from kvnode.console.traffic import (
    CHART_SECONDS,
    PAUSE_SECONDS_MAX,
    SCRAPE_SECONDS_MAX,
    MemberMetrics,
    TrafficCharts,
    parse_metrics,
)

GAP = dict.fromkeys(["reads", "writes", "errors", "p50", "p99"])


def handled(method: str, count: int, code: str = "OK") -> str:
    return f'grpc_server_handled_total{{grpc_code="{code}",grpc_method="{method}"}} {count}\n'


def member(now: float, fast_reads: int, slow_writes: int = 0) -> MemberMetrics:
    """Reads take up to 1 ms, and writes 1 to 11 ms."""
    name = "etcd_server_request_duration_seconds"
    page = "".join(
        f'{name}_bucket{{le="0.001",type="{kind}"}} {fast}\n'
        f'{name}_bucket{{le="0.011",type="{kind}"}} {count}\n'
        f'{name}_bucket{{le="+Inf",type="{kind}"}} {count}\n' + handled(kind, count)
        for kind, fast, count in (("Range", fast_reads, fast_reads), ("Put", 0, slow_writes))
    )
    return parse_metrics(page, now)


def reads_charted(*scrapes: tuple[float, float, int]) -> list[float | None]:
    """A scrape is its start, its end, and the reads of one member, which responds at once."""
    traffic = TrafficCharts()
    for started, ended, reads in scrapes:
        traffic.add(started, ended, {1: member(started, reads)})
    return [point["reads"] for point in traffic.points]


def test_points() -> None:
    traffic = TrafficCharts()
    traffic.add(0, 0, {1: member(0, 500, 500), 2: member(0, 500, 500)})
    # The second member has restarted, and the third is new.
    traffic.add(2, 2, {1: member(2, 580, 520), 2: member(2, 1, 1), 3: member(2, 900, 900)})
    traffic.add(3, 3, {1: member(3, 580, 520)})
    traffic.add(4, 4, {})
    assert traffic.points == [
        {"time": 0, **GAP},
        pytest.approx(dict(time=2, reads=40, writes=10, errors=0, p50=0.625, p99=10.5)),
        {"time": 3, **GAP, "reads": 0, "writes": 0, "errors": 0},
        {"time": 4, **GAP},
    ]


def test_a_burst_that_nobody_saw_stays_a_gap() -> None:
    scrapes = (0, 0, 0), (1, 1, 25), (81, 81, 64_000), (82, 82, 64_025)
    assert reads_charted(*scrapes) == [None, 25, None, 25]


@pytest.mark.parametrize(("beyond", "rate"), [(0, 0), (0.1, None)])
def test_what_is_a_gap(beyond: float, rate: float | None) -> None:
    paused = PAUSE_SECONDS_MAX + beyond
    assert reads_charted((0, 0, 5), (paused, paused, 5)) == [None, rate]
    assert reads_charted((0, 0, 5), (1, 1 + SCRAPE_SECONDS_MAX + beyond, 5)) == [None, rate]


def test_waiting_for_a_dead_member_distorts_no_rate() -> None:
    assert reads_charted((0, 0, 0), (1, 7, 10), (8, 8, 80)) == [None, 10, 10]


def test_a_restart_is_a_gap_and_old_points_leave() -> None:
    assert reads_charted((0, 0, 50), (1, 1, 3)) == [None, None]
    assert reads_charted((0, 0, 0), (CHART_SECONDS + 1, CHART_SECONDS + 1, 0)) == [None]


def test_refused_requests_are_errors() -> None:
    page = (
        handled("Put", 43, "ResourceExhausted")
        + handled("Authenticate", 2, "InvalidArgument")
        + handled("Watch", 7, "Canceled")
        + handled("Check", 1, "FailedPrecondition")
        + handled("RangeStream", 10)
    )
    assert parse_metrics(page, 0).requests == {"errors": 45, "reads": 10, "other": 8}


def test_a_transaction_without_writes_is_a_read() -> None:
    labels = 'le="+Inf",success="true",type="ReadonlyTxn"'
    page = handled("Txn", 10) + f"etcd_server_request_duration_seconds_bucket{{{labels}}} 7\n"
    traffic = TrafficCharts()
    traffic.add(0, 0, {1: parse_metrics("", 0)})
    traffic.add(1, 1, {1: parse_metrics(page, 1)})
    assert (traffic.points[1]["reads"], traffic.points[1]["writes"]) == (7, 3)
