"""Tests the alert rules and the dashboard with a real Prometheus that scrapes three members."""

import json
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import yaml

from tests.deploy.prometheus import Prometheus, scraping, static_job
from tests.support.clients.http_requests import ask
from tests.support.files.archives import ArchiverProcess
from tests.support.paths import ROOT
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import Cluster
from tests.support.servers.etcd import require
from tests.support.servers.node import CLI, Node
from tests.support.servers.process import free_ports
from tests.support.servers.programs import program
from tests.support.waiting import wait_until

pytestmark = pytest.mark.deploy

ALERTS = ROOT / "deploy/chart/alerts.yml"
RULES = [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]
DASHBOARD = json.loads((ROOT / "deploy/monitoring/dashboard.json").read_text())
JOB = "kvnode"
WAIT_SECONDS_MAX = 180


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path, 3, *Authority(tmp_path).peer_flags(), scheme="https")
    try:
        made.start()
        yield made
    finally:
        made.kill()


@pytest.fixture
def archiver(tmp_path: Path, cluster: Cluster) -> Iterator[ArchiverProcess]:
    """An archiver that a test may start."""
    made = ArchiverProcess(tmp_path / "archive", cluster.nodes[0].address)
    yield made
    made.kill()


@pytest.fixture
def prometheus(tmp_path: Path, cluster: Cluster, archiver: ArchiverProcess) -> Iterator[Prometheus]:
    members = static_job(JOB, [node.address for node in cluster.nodes])
    with scraping(tmp_path, [members, static_job("archiver", [archiver.address])], ALERTS) as made:
        yield made


def call(node: Node, path: str, **request: object) -> None:
    status, body = ask(node.port, "POST", f"/v3/{path}", json.dumps(request).encode())
    assert status == 200, body


def queries() -> Iterator[str]:
    """Yields the queries of the panels, and those of the rules without their thresholds."""
    for panel in DASHBOARD["panels"]:
        for target in panel.get("targets", []):
            query = target["expr"].replace("$job", JOB).replace("$__rate_interval", "5m")
            yield query.removesuffix(" or vector(0)")
    for rule in RULES:
        query, thresholds = re.subn(r" (==|<|>) [\d.]+$", "", rule["expr"])
        assert thresholds == 1, rule["alert"]
        yield query


def test_each_alert_links_to_its_section() -> None:
    runbook = "docs/guides/troubleshooting.md"
    headings = re.findall(r"^## (.+)$", (ROOT / runbook).read_text(), re.MULTILINE)
    links = {f"{runbook}#{heading.lower().replace(' ', '-')}" for heading in headings}
    assert {rule["annotations"]["runbook_url"] for rule in RULES} <= links


@pytest.mark.parametrize(
    "alert, series, quiet_at, fires_at",
    [
        ("KvnodeNoBackup", {"kvnode_backup_age_seconds": "_x1700 0+60x100"}, ["25h", "29h"], "27h"),
        ("KvnodeBackupOverdue", {"kvnode_backup_age_seconds": "0+60x1800"}, ["25h"], "27h"),
        (
            "KvnodeArchiveLags",
            {"kvnode_archive_lag_seconds": "2x60 2+60x20 2x60"},
            ["50m", "90m"],
            "70m",
        ),
        (
            "KvnodeArchiveSnapshotsFail",
            {"kvnode_archive_snapshot_failures": "0x30 1x10 0x20 1+1x30 0x60"},
            ["40m", "70m", "100m"],
            "85m",
        ),
        (
            "KvnodeRestoreWouldAsk",
            {"kvnode_archive_lineages": "1x60 2x20 1x60"},
            ["50m", "100m"],
            "70m",
        ),
        (
            "KvnodeArchiveLostFiles",
            {"kvnode_archive_losses_total": "0x60 1x100"},
            ["50m", "150m"],
            "70m",
        ),
        (
            "KvnodeArchiverDown",
            {"kvnode_archive_lag_seconds": "_x30 2x30 _x30 2x30"},
            ["25m", "55m", "100m"],
            "80m",
        ),
        (
            "KvnodeConnectionsNearLimit",
            {
                "kvnode_connections_bytes": "79x60 81x10 0x60",
                "kvnode_connections_limit_bytes": "100x130",
            },
            ["50m", "80m"],
            "65m",
        ),
        (
            "KvnodeOpenFilesNearLimit",
            {
                "process_open_fds": "79x60 81x10 0x60",
                "process_max_fds": "100x130",
                "kvnode_connections_bytes": "1x130",
            },
            ["50m", "80m"],
            "65m",
        ),
        (
            "KvnodeClockSkew",
            {"kvnode_peer_clock_skew_seconds": "0.2x60 30x10 0x60"},
            ["50m", "80m"],
            "65m",
        ),
        (
            "KvnodeClusterIdMismatch",
            {"kvnode_cluster_id_mismatches_total": "0x60 0+60x60 3600x60"},
            ["50m", "150m"],
            "65m",
        ),
        (
            "KvnodeMemberLags",
            {
                "etcd_server_proposals_committed_total": "100+100x90 9100x90",
                "etcd_server_proposals_applied_total": "50+100x30 3050x30 9100x120",
            },
            ["29m", "150m"],
            "50m",
        ),
    ],
)
def test_when_an_alert_fires(
    tmp_path: Path, alert: str, series: dict[str, str], quiet_at: list[str], fires_at: str
) -> None:
    check_firing(
        tmp_path, alert, {"up": "1x1800"} | series, dict.fromkeys(quiet_at, 0) | {fires_at: 1}
    )


@pytest.mark.parametrize("failures, alerts", [(4, 0), (6, 1)])
def test_native_errors_count_beside_a_busy_grpc_port(
    tmp_path: Path, failures: int, alerts: int
) -> None:
    series = {
        'grpc_server_handled_total{grpc_type="unary", grpc_code="OK"}': "0+9000x30",
        'kvnode_native_handled_total{grpc_code="OK"}': "0+95x30",
        'kvnode_native_handled_total{grpc_code="Unavailable"}': f"0+{failures}x30",
    }
    check_firing(tmp_path, "KvnodeRequestsFail", series, {"20m": alerts})


@pytest.mark.parametrize(
    "method, code, alerts",
    [
        ("Put", "DeadlineExceeded", 1),
        ("Lock", "DeadlineExceeded", 0),
        ("Campaign", "DeadlineExceeded", 0),
        ("Leader", "Unknown", 0),
        ("Check", "Unavailable", 0),
        ("List", "Unavailable", 0),
    ],
)
def test_expected_errors_are_no_failures(
    tmp_path: Path, method: str, code: str, alerts: int
) -> None:
    calls = 'grpc_server_handled_total{{grpc_type="unary", grpc_method="{}", grpc_code="{}"}}'
    series = {calls.format("Range", "OK"): "0+10x30", calls.format(method, code): "0+10x30"}
    check_firing(tmp_path, "KvnodeRequestsFail", series, {"20m": alerts})


def member_series(values: str, labels: str = "") -> dict[str, str]:
    """Returns the series by which the rules know that a member answers."""
    return {f"{name}{{{labels}}}": values for name in ("up", "kvnode_process_restarts_total")}


def test_a_cluster_whose_pods_vanish_is_down_for_an_hour(tmp_path: Path) -> None:
    archiver = {f'{name}{{instance="b"}}': "1x120" for name in ("up", "kvnode_archive_lag_seconds")}
    series = member_series("1x30 stale") | archiver
    check_firing(tmp_path, "Kvnode.*", series, {"30m": 0, "32m": 1, "89m": 1, "92m": 0})


def test_the_hour_begins_when_the_pods_vanish_and_not_with_the_outage(tmp_path: Path) -> None:
    series = {"up": "1x10 0x70 stale", "kvnode_process_restarts_total": "0x10 stale"}
    check_firing(tmp_path, "KvnodeClusterDown", series, {"70m": 1, "135m": 1, "145m": 0})


def test_a_member_does_not_lag_behind_a_cluster_in_another_namespace(tmp_path: Path) -> None:
    series = {
        f'etcd_server_proposals_{name}_total{{namespace="{namespace}"}}': values
        for name in ("committed", "applied")
        for namespace, values in (("a", "9000+10x30"), ("b", "10+10x30"))
    }
    check_firing(tmp_path, "KvnodeMemberLags", series, {"20m": 0})


def test_a_cluster_in_another_namespace_does_not_hide_an_outage(tmp_path: Path) -> None:
    series = member_series("1x30 stale", 'namespace="a"') | member_series("1x60", 'namespace="b"')
    check_firing(tmp_path, "KvnodeClusterDown", series, {"30m": 0, "40m": 1})


def test_a_replaced_pod_with_other_labels_is_no_outage(tmp_path: Path) -> None:
    old = member_series("1x30 stale", 'node="old"')
    new = member_series("_x30 1x60", 'instance="b", node="new"')
    check_firing(tmp_path, "Kvnode.*", old | new, {"33m": 0, "60m": 0})


@pytest.mark.parametrize(
    "entered, is_quarantined, counts",
    [
        ("0x30 1x120", "0x150", {"20m": 0, "40m": 1, "100m": 0}),
        ("_x30 1x120", "_x30 1x5 0x115", {"20m": 0, "40m": 1, "100m": 0}),
        ("0x30 1x120", "0x30 1x120", {"140m": 1}),
    ],
    ids=["between two scrapes", "before the first scrape", "for hours"],
)
def test_a_quarantine_is_noticed(
    tmp_path: Path, entered: str, is_quarantined: str, counts: dict[str, int]
) -> None:
    series = {"kvnode_quarantines_total": entered, "kvnode_quarantined": is_quarantined}
    check_firing(tmp_path, "KvnodeMemberQuarantined", series, counts)


def of_member(series: str) -> str:
    name, _, labels = series.removesuffix("}").partition("{")
    instance = "" if "instance=" in labels else 'instance="a", '
    return f'{name}{{job="{JOB}", {instance}{labels}}}'


def test_the_archiver_does_not_count_as_a_member(tmp_path: Path) -> None:
    """Its job is often named after the chart's Service, and so contains "kvnode"."""
    series = {"up": "1x1700 0x100", "kvnode_archive_lag_seconds": "2x1700"}
    check_firing(tmp_path, "Kvnode.*", series, {"27h": 0, "29h": 1})  # only KvnodeArchiverDown


def check_firing(folder: Path, alert: str, series: dict[str, str], counts: dict[str, int]) -> None:
    """promtool evaluates the rules on one sample a minute. `counts` has the alerts by time."""
    query = f'count(ALERTS{{alertname=~"{alert}", alertstate="firing"}}) or vector(0)'
    (folder / "test.yml").write_text(
        yaml.safe_dump(
            {
                "rule_files": [str(ALERTS)],
                "tests": [
                    {
                        "interval": "1m",
                        "input_series": [
                            {"series": of_member(name), "values": values}
                            for name, values in series.items()
                        ],
                        "promql_expr_test": [
                            {
                                "expr": query,
                                "eval_time": at,
                                "exp_samples": [{"labels": "{}", "value": count}],
                            }
                            for at, count in counts.items()
                        ],
                    }
                ],
            }
        )
    )
    subprocess.run(
        [program("promtool"), "test", "rules", folder / "test.yml"],
        check=True,
        timeout=WAIT_SECONDS_MAX,
    )


def test_every_query_returns_data(
    tmp_path: Path, cluster: Cluster, archiver: ArchiverProcess, prometheus: Prometheus
) -> None:
    node = cluster.leader()
    subprocess.run(
        [
            *CLI,
            "--endpoints",
            f"http://{node.address}",
            "backup",
            "--archive",
            tmp_path / "backups",
        ],
        check=True,
        timeout=WAIT_SECONDS_MAX,
    )
    archiver.start()
    missing = set(queries())
    assert len(missing) > len(RULES)

    def wait_for_data(except_for: str | None, load: Callable[[], None]) -> None:
        until = time.monotonic() + WAIT_SECONDS_MAX
        while due := [query for query in missing if not except_for or except_for not in query]:
            assert time.monotonic() < until, due
            load()
            time.sleep(1)
            missing.difference_update(filter(prometheus.has_data, due))

    wait_for_data("_alarms", lambda: call(node, "kv/put", key="YQ=="))
    # Alarms come last, because they stop writes.
    for alarm in ("NOSPACE", "CORRUPT"):
        call(node, "maintenance/alarm", action="ACTIVATE", memberID=9, alarm=alarm)
    wait_for_data(None, lambda: None)
    wait_until(lambda: prometheus.alerts("KvnodeNoSpaceAlarm"), seconds=WAIT_SECONDS_MAX, pause=0.5)
    wait_until(lambda: prometheus.alerts("KvnodeCorruptAlarm"), seconds=WAIT_SECONDS_MAX, pause=0.5)

    (variable,) = [
        variable for variable in DASHBOARD["templating"]["list"] if variable["name"] == "job"
    ]
    metric, label = re.findall(r"label_values\((\w+), (\w+)\)", variable["query"])[0]
    assert prometheus.get(f"label/{label}/values", **{"match[]": metric}) == [JOB]


def test_a_hung_process_fires_its_alert(cluster: Cluster, prometheus: Prometheus) -> None:
    node = cluster.followers()[0]
    node.signal_processes(signal.SIGSTOP, "applier")
    (alert,) = wait_until(
        lambda: prometheus.alerts("KvnodeProcessHangs", "firing"),
        seconds=WAIT_SECONDS_MAX,
        pause=0.5,
    )
    assert alert["annotations"]["summary"] == f"The applier of {node.address} makes no progress."
    node.signal_processes(signal.SIGCONT, "applier")
    wait_until(
        lambda: not prometheus.alerts("KvnodeProcessHangs"), seconds=WAIT_SECONDS_MAX, pause=0.5
    )


def test_killed_members_fire_their_alerts(cluster: Cluster, prometheus: Prometheus) -> None:
    outages = ("KvnodeMemberDown", "KvnodePeerUnreachable", "KvnodeNoLeader", "KvnodeClusterDown")
    wait_until(
        lambda: (
            prometheus.has_data("sum(etcd_network_active_peers) == 6")
            and not any(map(prometheus.alerts, outages))
        ),
        seconds=WAIT_SECONDS_MAX,
        pause=0.5,
    )
    first, second, third = cluster.nodes
    lost = f"{cluster.status(first).header.member_id:x}"

    first.kill()
    (alert,) = wait_until(
        lambda: prometheus.alerts("KvnodeMemberDown", "firing"), seconds=WAIT_SECONDS_MAX, pause=0.5
    )
    assert alert["annotations"]["summary"] == f"{first.address} does not answer scrapes."
    alerts = wait_until(
        lambda: prometheus.alerts("KvnodePeerUnreachable", "firing"),
        seconds=WAIT_SECONDS_MAX,
        pause=0.5,
    )
    assert {alert["labels"]["Remote"] for alert in alerts} == {lost}
    assert not prometheus.alerts("KvnodeNoLeader", "firing")
    assert not prometheus.alerts("KvnodeClusterDown")

    second.kill()
    wait_until(lambda: prometheus.alerts("KvnodeNoLeader"), seconds=WAIT_SECONDS_MAX, pause=0.5)
    third.kill()
    wait_until(lambda: prometheus.alerts("KvnodeClusterDown"), seconds=WAIT_SECONDS_MAX, pause=0.5)


def test_a_lone_restarted_member_fires_the_alert_for_a_lost_quorum(
    tmp_path: Path, cluster: Cluster
) -> None:
    cluster.kill()
    addresses = [f"127.0.0.1:{port}" for port in free_ports(len(cluster.nodes))]
    cluster.nodes[0].argv.append(f"--listen-metrics-urls=http://{addresses[0]}")
    cluster.nodes[0].begin()
    with scraping(tmp_path, [static_job(JOB, addresses)], ALERTS) as prometheus:
        (alert,) = wait_until(
            lambda: prometheus.alerts("KvnodeNoLeader", "firing"),
            seconds=WAIT_SECONDS_MAX,
            pause=0.5,
        )
        assert alert["labels"]["instance"] == addresses[0]
        assert not prometheus.alerts("KvnodeClusterDown")


def test_requests_that_time_out_raise_their_alert(cluster: Cluster, prometheus: Prometheus) -> None:
    """etcdctl resets a call at its deadline, just before the member would end it."""
    node = cluster.leader()
    put = [require("etcdctl"), "--endpoints", node.address, "--command-timeout=2s", "put", "k", "v"]
    wait_until(lambda: prometheus.has_data("sum(up) == 3"), seconds=WAIT_SECONDS_MAX, pause=0.5)
    for follower in cluster.followers():
        follower.kill()

    def is_raised() -> bool:
        assert subprocess.run(put, capture_output=True, timeout=WAIT_SECONDS_MAX).returncode
        return prometheus.has_data(
            'grpc_server_handled_total{grpc_method="Put", grpc_code="DeadlineExceeded"} > 0'
        ) and bool(prometheus.alerts("KvnodeRequestsFail"))

    wait_until(is_raised, seconds=WAIT_SECONDS_MAX)
