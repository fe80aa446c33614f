"""From the members' /metrics to the table of servers."""

from types import SimpleNamespace

import pytest

from kvnode.loadgen import servers
from kvnode.loadgen.output.summary import _server_cells
from kvnode.loadgen.target import Target


def page(member: int, load: int, started: int = 100) -> str:
    return f"""
etcd_server_id{{server_id="{member:x}"}} 1
process_start_time_seconds {started}
process_cpu_seconds_total {load}
etcd_server_leader_changes_seen_total {load}
etcd_disk_wal_fsync_duration_seconds_bucket{{le="0.1"}} 7
etcd_disk_wal_fsync_duration_seconds_bucket{{le="0.2"}} {7 + 10 * load}
etcd_disk_wal_fsync_duration_seconds_bucket{{le="+Inf"}} {7 + 10 * load}
etcd_disk_wal_fsync_duration_seconds_sum {1.5 * load}
"""


def test_only_the_time_of_the_load_counts() -> None:
    before = servers.parse_reading(page(10, load=1), now=50)
    busy = servers.maybe_difference(before, servers.parse_reading(page(10, load=3), now=54))
    idle = servers.maybe_difference(before, servers.parse_reading(page(10, load=1), now=54))
    assert _server_cells([busy]) == ["150", "199", "0.50", "2"]
    assert _server_cells([idle]) == ["-", "-", "0.00", "0"]
    assert _server_cells([busy, idle]) == ["150", "199", "0.25", "2"]


@pytest.mark.parametrize(
    ("later", "note"),
    [
        (page(10, load=9, started=200), "has restarted"),
        (page(10, load=1), "has restarted"),
        (page(11, load=9), "could not be read"),
        (page(10, load=9).replace("process_cpu", "other"), "could not be read"),
        ("<html> no </html>", "could not be read"),
    ],
    ids=["started later", "counts less", "another member", "lacks a metric", "no metrics"],
)
def test_missing_evidence_is_no_figure(
    monkeypatch: pytest.MonkeyPatch, later: str, note: str
) -> None:
    pages = iter([page(10, load=2), later])
    monkeypatch.setattr(servers, "read_metrics", lambda *_: next(pages))
    member = SimpleNamespace(id=10, name="a", client_urls=["http://a:1"])
    metrics = servers.ServerMetrics(Target("test", member.client_urls), [member])
    figures, (said,) = metrics.since(metrics.read())
    assert not figures and note in said
