"""Runs one healthy workload on etcd and on kvnode, and compares what monitoring makes of it.

That covers every metric with an etcd name, and the alerts and panels of etcd's mixin in a real
Prometheus. Both servers have their default flags, except for a small quota. A difference must be
listed in docs/reference/metrics.md. tests/cluster/test_metrics.py compares types and buckets.
"""

import json
import re
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from fnmatch import fnmatch
from typing import Any, NamedTuple

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvnode._core.shared.metrics import TABLE
from kvnode.base.codes import Grpc
from kvnode.base.limits import MIB
from kvnode.server.gateway.handlers.rpc_table import RPCS
from tests.deploy.kubernetes import run
from tests.deploy.prometheus import Prometheus, scraping, static_job
from tests.support.clients.http_requests import ask
from tests.support.clients.users import Server
from tests.support.clients.watch_stream import WatchStream
from tests.support.files.live_database import wait_flushed
from tests.support.metrics import listed_under
from tests.support.servers.cluster import Cluster, EtcdCluster
from tests.support.servers.etcd import module_folder, require
from tests.support.servers.node import Node
from tests.support.servers.programs import program
from tests.support.waiting import wait_until

pytestmark = pytest.mark.deploy

FLAGS = (f"--quota-backend-bytes={8 * MIB}", "--election-timeout=5000")
"""With this timeout, a busy machine causes no election."""
JOBS = ("kvnode", "etcd")
LOCK_SECONDS = 0.5  # etcdGRPCRequestsSlow fires from 0.15 s

MEASUREMENTS = (
    "process_*",
    "os_fd_*",
    "promhttp_*",
    "etcd_debugging_mvcc_db_compaction_last",
    "etcd_network_peer_round_trip_time_seconds",
    "etcd_server_heartbeat_send_failures_total",
    "etcd_server_slow_*",
)
"""These measure the process or the machine's speed, so no two runs have the same values."""
ALERTS_ON_SPEED = {
    "etcdMemberCommunicationSlow",
    "etcdHighFsyncDurations",
    "etcdHighCommitDurations",
}
"""A busy machine can raise these for either server."""

Samples = Counter[tuple[str, str]]
"""Values by the metric's name, and the rest that identifies a series."""


# --- the workload ---------------------------------------------------------------------------------


def call(server: Server, method: str, **fields: Any) -> Any:
    """Returns the response, or else the status and its text."""
    (rpc,) = (rpc for rpc in RPCS.values() if rpc.name == method)
    return server.call(rpc.path, rpc.request(**fields))


def use_keys(server: Server) -> None:
    for number in range(10):
        call(server, "Put", key=b"k%d" % number, value=b"v")
    call(server, "Put", key=b"k0", value=b"new", prev_kv=True)
    call(server, "Range", key=b"k0")
    call(server, "Range", key=b"k", range_end=b"l", serializable=True)
    assert call(server, "Range", key=b"k0", revision=999)[0] == Grpc.OUT_OF_RANGE
    assert call(server, "DeleteRange", key=b"k0", range_end=b"k5").deleted == 5
    assert call(server, "DeleteRange", key=b"none").deleted == 0

    exists = [{"key": b"k7", "target": "VERSION", "result": "GREATER"}]
    put, get = {"request_put": {"key": b"k7"}}, {"request_range": {"key": b"k9"}}
    delete = {"request_delete_range": {"key": b"k8"}}
    for operations in ([put], [get], [put, delete, get]):
        assert call(server, "Txn", compare=exists, success=operations).succeeded
    assert not call(server, "Txn", compare=exists * 2 + [{"key": b"k7"}], success=[put]).succeeded


def use_leases(server: Server) -> None:
    lease = call(server, "LeaseGrant", TTL=600).ID
    for number in range(3):
        call(server, "Put", key=b"leased%d" % number, lease=lease)
    call(server, "LeaseTimeToLive", ID=lease)
    call(server, "LeaseRevoke", ID=lease)
    assert call(server, "Put", key=b"late", lease=lease)[0] == Grpc.NOT_FOUND


def take_turns_at_a_lock(server: Server) -> None:
    def job(lease: int) -> None:
        key = call(server, "Lock", name=b"lock", lease=lease).key
        time.sleep(LOCK_SECONDS)
        call(server, "Unlock", key=key)

    # A lock's key contains the lease's ID, so random ones would change the number of bytes put.
    leases = [call(server, "LeaseGrant", ID=lease, TTL=600).ID for lease in (1, 2)]
    with ThreadPoolExecutor(2) as pool:
        for _ in range(5):  # This outlasts two scrapes, which a rate needs.
            list(pool.map(job, leases))
    leader = call(server, "Campaign", name=b"election", lease=leases[0]).leader
    call(server, "Resign", leader=leader)


def open_watch(server: Server) -> WatchStream:
    """Returns a stream with two watches, one of which has had an event."""
    stream = WatchStream(server.channel)
    for key in (b"watched", b"quiet"):
        stream.create(key=key)
        assert stream.get(60)
    call(server, "Put", key=b"watched")
    assert stream.get(60)
    return stream


def compact(server: Server) -> None:
    revision = call(server, "Range", key=b"k").header.revision
    assert call(server, "Compact", revision=revision, physical=True).header


def maintain(server: Server, node: Node) -> None:
    compact(server)
    for method in ("MemberList", "Alarm", "Hash", "HashKV", "Check", "Defragment"):
        call(server, method)
    call(server, "UserAdd", name="ann", password="secret")
    call(server, "RoleAdd", name="readers")
    for path in ("/health", "/livez", "/readyz"):
        assert ask(node.port, "GET", path)[0] == 200
    assert ask(node.port, "POST", "/v3/kv/put", b'{"key": "YQ=="}')[0] == 200


def fill_the_quota(server: Server) -> None:
    for number in range(100):
        if isinstance(call(server, "Put", key=b"large%d" % number, value=bytes(MIB // 4)), tuple):
            return
    raise AssertionError("the quota refused nothing")


# --- the comparison -------------------------------------------------------------------------------


def samples_of(node: Node) -> tuple[Samples, Samples]:
    """Returns a member's gauges, and its counts. Of a histogram, only the count is used."""
    gauges: Samples = Counter()
    counts: Samples = Counter()
    names = {metric.name for metric in TABLE if not metric.name.startswith("kvnode_")}
    for family in text_string_to_metric_families(ask(node.port, "GET", "/metrics")[1].decode()):
        # The parser cuts this suffix from a counter's name.
        for name in names & {family.name, f"{family.name}_total"}:
            for sample in family.samples:
                if family.type != "histogram" or sample.name.endswith("_count"):
                    labels = ",".join(map("=".join, sorted(sample.labels.items())))
                    series = name, re.sub(r"=[0-9a-f]{12,16}\b", "=MEMBER", labels)
                    (gauges if family.type == "gauge" else counts)[series] += sample.value
    return gauges, counts


class Store(NamedTuple):
    """A cluster, and the members' counts before the workload."""

    members: list[Node]
    """The leader is first."""
    server: Server
    before: list[Samples]

    def samples(self, member: int) -> Samples:
        gauges, counts = samples_of(self.members[member])
        counts.subtract(self.before[member])
        counts.update(gauges)
        return counts


class Mixin(NamedTuple):
    rules: Any
    queries: list[str]
    """Those of the dashboard."""


@pytest.fixture(scope="module")
def mixin() -> Mixin:
    """The mixin of the etcd release that the tests run, for jobs of any name."""
    source = module_folder("go.etcd.io/etcd/v3") / "contrib/mixin/mixin.libsonnet"
    # The dashboard for Grafana 7 has the same queries, and needs no library.
    config = json.dumps({"etcd_selector": 'job=~".+"', "grafana7x": True})
    code = f"""
        local mixin = (import '{source}') + {{_config+:: {config}}};
        [mixin.prometheusAlerts, mixin.grafanaDashboards['etcd.json']]"""
    rules, dashboard = json.loads(run(program("jsonnet"), "--exec", code))
    panels = [panel for row in dashboard["rows"] for panel in row["panels"]]
    return Mixin(rules, [target["expr"] for panel in panels for target in panel["targets"]])


@pytest.fixture(scope="module")
def stores(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Store]]:
    """kvnode and etcd, in the order of JOBS."""
    require("etcd")
    folder = tmp_path_factory.mktemp("stores")
    clusters = Cluster(folder / "kvnode", 3, *FLAGS), EtcdCluster(folder / "etcd", 3, *FLAGS)
    with ExitStack() as stack:
        started = []
        for cluster in clusters:
            stack.callback(cluster.kill)
            cluster.start()
            members = [cluster.leader(), *cluster.followers()]
            server = Server(members[0].port)
            stack.enter_context(server.channel)
            started.append(Store(members, server, [samples_of(node)[1] for node in members]))
        yield started


@pytest.fixture(scope="module")
def prometheus(
    tmp_path_factory: pytest.TempPathFactory, mixin: Mixin, stores: list[Store]
) -> Iterator[Prometheus]:
    """A Prometheus that has scraped both stores during the workload."""
    folder = tmp_path_factory.mktemp("prometheus")
    (folder / "rules.yml").write_text(json.dumps(mixin.rules))
    jobs = [
        static_job(job, [node.address for node in store.members])
        for job, store in zip(JOBS, stores, strict=True)
    ]
    with scraping(folder, jobs, folder / "rules.yml") as made, ExitStack() as watches:
        wait_for_scrapes(made)
        for (leader, *_), server, _ in stores:
            use_keys(server)
            use_leases(server)
            open_watch(server).close()
            watches.enter_context(closing(open_watch(server)))
            take_turns_at_a_lock(server)
            maintain(server, leader)
        wait_for_scrapes(made)
        yield made


def wait_for_scrapes(prometheus: Prometheus) -> None:
    """Waits until all members have been scraped from now on."""
    query = f"count(timestamp(etcd_server_has_leader) > {time.time()}) == 6"
    wait_until(lambda: prometheus.has_data(query), pause=0.5)


def raised_alerts(prometheus: Prometheus, mixin: Mixin) -> list[set[str]]:
    """Returns the alerts whose condition holds now, for each job. Time would make them fire."""
    raised: dict[str, set[str]] = {job: set() for job in JOBS}
    for group in mixin.rules["groups"]:
        for rule in group["rules"]:
            for labels, _ in prometheus.query(rule["expr"]):
                raised[labels["job"]].add(rule["alert"])
    # A prediction for four hours, made from a few seconds, is noise.
    ignored = ALERTS_ON_SPEED | {"etcdExcessiveDatabaseGrowth"}
    return [alerts - ignored for alerts in raised.values()]


@pytest.mark.usefixtures("prometheus")
def test_the_metrics_that_differ_are_those_listed(stores: list[Store]) -> None:
    listed = listed_under("Metrics that differ from etcd's")
    unlisted: dict[tuple[int, str, str], tuple[float, float]] = {}

    def agree() -> bool:
        unlisted.clear()
        for member in range(3):
            ours, theirs = (store.samples(member) for store in stores)
            for series in ours.keys() | theirs.keys():
                is_exempt = any(fnmatch(series[0], name) for name in (*MEASUREMENTS, *listed))
                if ours[series] != theirs[series] and not is_exempt:
                    unlisted[member, *series] = ours[series], theirs[series]
        return not unlisted

    with suppress(AssertionError):  # Some values follow with a delay.
        wait_until(agree, seconds=30, pause=1)
    assert unlisted == {}
    assert [name for name in listed if not any(fnmatch(row.name, name) for row in TABLE)] == []


def test_the_panels_show_the_same(prometheus: Prometheus, mixin: Mixin) -> None:
    def shown(query: str, job: str) -> list[float]:
        query = query.replace("$cluster", job).replace("$__rate_interval", "5m")
        return [value for _, value in prometheus.query(query)]

    assert len(mixin.queries) > 10
    for query in mixin.queries:
        assert len(shown(query, "kvnode")) == len(shown(query, "etcd")) > 0, query
    (watch_streams,) = (query for query in mixin.queries if "etcdserverpb.Watch" in query)
    assert [shown(watch_streams, job) for job in JOBS] == [[1], [1]]


def test_no_alert_is_raised(prometheus: Prometheus, mixin: Mixin) -> None:
    assert raised_alerts(prometheus, mixin) == [set(), set()]


def test_a_freed_quota_alerts_until_a_defragmentation(
    prometheus: Prometheus, mixin: Mixin, stores: list[Store]
) -> None:
    """This changes the stores, so it comes last."""

    def is_low_on_space() -> list[bool]:
        wait_for_scrapes(prometheus)
        ours, theirs = raised_alerts(prometheus, mixin)
        # How many puts a store takes before it refuses one decides whether this is raised.
        assert ours - {"etcdHighNumberOfFailedGRPCRequests"} <= {"etcdDatabaseQuotaLowSpace"}
        return ["etcdDatabaseQuotaLowSpace" in alerts for alerts in (ours, theirs)]

    for store in stores:
        fill_the_quota(store.server)
    for node in stores[0].members:
        wait_flushed(node)  # Otherwise the keys may be deleted before they reach the file.
    wait_until(lambda: is_low_on_space() == [True, True])

    for store in stores:
        call(store.server, "DeleteRange", key=b"large", range_end=b"largf")
        compact(store.server)
    wait_until(lambda: not call(stores[0].server, "Alarm").alarms, "kvnode clears NOSPACE itself")
    assert is_low_on_space() == [True, True]

    for store in stores:
        for node in store.members:
            assert ask(node.port, "POST", "/v3/maintenance/defragment", b"{}")[0] == 200
    wait_until(lambda: is_low_on_space() == [False, False])
