"""Loads on real servers: what is sent, what is counted, and what is left behind."""

import ctypes
import itertools
import signal
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hdrh.histogram import HdrHistogram

from kvnode import Client
from kvnode.loadgen.measurement import Observer
from kvnode.loadgen.prefix_sandbox import PARENT_PREFIX, PrefixSandbox
from kvnode.loadgen.recorder import Recorder
from kvnode.loadgen.results import ALL, Case, by_round
from kvnode.loadgen.runner import run_rounds
from kvnode.loadgen.target import Target
from kvnode.loadgen.workload import BUILT_IN, WATCH, Workload, build_workload, read_workload
from tests.integration.loadgen.loads import ETCD, errors, load, needs_etcd, url
from tests.integration.loadgen.lying_proxy import lying_proxy
from tests.support.servers.cluster import Cluster, EtcdCluster
from tests.support.servers.etcd import Etcd
from tests.support.servers.node import Node


class Disturbance(Observer):
    """Acts once the load is running, and stops it when `requests` more have succeeded."""

    def __init__(self, action: Callable[[], object], requests: int) -> None:
        self._action, self._requests, self._before = action, requests, 0

    def on_samples(self, recorder: Recorder, *_: object) -> None:
        if recorder.count and not self._before:
            self._before = recorder.count
            self._action()
        self.stopped = recorder.count > self._before + self._requests


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("way", ["grpc", "native", ETCD])
def test_each_built_in_workload_is_correct_and_leaves_nothing(tmp_path: Path, way: str) -> None:
    server = Etcd(tmp_path) if needs_etcd(way) else Node(tmp_path)
    with server, Client(url(server), timeout=60) as client:
        first = client.put(f"{PARENT_PREFIX}other", "stays").revision
        with PrefixSandbox(Target(way, [url(server, way)], 60), verify=True) as sandbox:
            for name in BUILT_IN:
                size = {"nodes": 2000, "count": 20} if name == "kubernetes" else {"count": 1050}
                measurement = sandbox.run(read_workload(name, total=100, clients=5, **size))
                assert not errors(measurement) and measurement.operations[ALL].count == 100, name
        assert [kv.value for kv in client.range("", prefix=True).kvs] == [b"stays"]
        assert client.get(f"{PARENT_PREFIX}other", revision=first)
        assert not client.leases().leases


def test_a_rare_operation_keeps_its_rate_across_rounds(node: Node) -> None:
    workload = read_workload("put", duration=0.1, warm_up=0, rate=100)
    workload.operations["rare"] = msgspec.structs.replace(workload.operations["put"], every=0.25)
    case = Case(workload)
    with PrefixSandbox(Target("a", [url(node)], 60)) as sandbox:
        run_rounds([sandbox], case, rounds=5)
    rare = by_round(case.measurements["a"], "rare")
    assert [figures.count + figures.failed for figures in rare] == [0, 1, 0, 1, 0]


@pytest.mark.parametrize("way", ["grpc", "native"])
def test_the_counts_match_the_store(node: Node, way: str) -> None:
    """The swaps conflict, and their events are large enough to be split into parts."""
    workload = read_workload("txn", count=20, total=200, clients=50, value_size=30_000, streams=13)
    with PrefixSandbox(Target(way, [url(node, way)], 60), verify=True) as sandbox:
        sandbox.prepare(workload)
        before = sandbox.revision()
        measurement = sandbox.run(workload)
        assert sandbox.revision() - before == measurement.operations[ALL].count == 200
    assert measurement.operations[WATCH].count == 13 * 200
    assert measurement.conflicts and not errors(measurement)


def test_a_list_returns_each_key_once(node: Node) -> None:
    pages = load(url(node), read_workload("list", count=1234, total=6)).operations[ALL]
    assert (pages.count, pages.keys) == (6, 2 * 1234)


def test_the_warm_up_is_not_counted(node: Node, client: Client) -> None:
    before = client.range("any").revision
    measurement = load(url(node), read_workload("put", total=50, warm_up=3600))
    assert client.range("any").revision > before + 50
    assert measurement.operations[ALL].count == 0
    assert any("ended during its warm-up" in note for note in measurement.notes)


@pytest.mark.parametrize("way", ["grpc", "native"])
def test_errors_are_not_throughput(node: Node, way: str) -> None:
    figures = load(url(node, way), read_workload("bulk", txn_ops=200, total=7)).operations[ALL]
    assert figures.errors == {"etcdserver: too many operations in txn request": 7}
    assert (figures.count, figures.rate) == (0, 0)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("warm_up", [0, 0.1])
def test_a_rate_that_is_out_of_reach_leaves_no_request_uncounted(
    node: Node, warm_up: float
) -> None:
    """The million requests of a warm-up are not errors. One client never gets beyond them."""
    workload = read_workload("put", rate=1e7, duration=0.1, warm_up=warm_up, clients=1)
    figures = load(url(node), workload).operations[ALL]
    unsent = figures.errors["not sent: the load fell behind its rate"]
    assert unsent + (0 if warm_up else figures.count) == 1_000_000
    assert HdrHistogram.decode(figures.histogram).get_total_count() == unsent + figures.count
    assert figures.latency(10) >= 1


@pytest.mark.parametrize("way", ["grpc", "native"])
def test_a_second_without_a_server_shows_in_the_percentiles(node: Node, way: str) -> None:
    """With one client, only one request is in flight during that second. 200 were planned."""

    def pause() -> None:
        node.signal_processes(signal.SIGSTOP, "gateway")
        time.sleep(1)
        node.signal_processes(signal.SIGCONT, "gateway")

    workload = read_workload("range", preload=False, rate=200, clients=1, warm_up=0, duration=600)
    measurement = load(url(node, way), workload, Disturbance(pause, 300))
    figures = measurement.operations[ALL]
    assert figures.latency(100) > 0.9
    assert figures.latency(100 - 100 * 80 / figures.count) > 0.5
    assert measurement.gaps


class Freeze(Observer):
    """Freezes the gateway for four seconds, once `requests` have succeeded."""

    def __init__(self, node: Node, requests: int) -> None:
        self._signal, self._requests = node.signal_processes, requests
        self.thaw = threading.Timer(4, self._signal, (signal.SIGCONT, "gateway"))

    def on_samples(self, recorder: Recorder, *_: object) -> None:
        if recorder.count >= self._requests and self.thaw.ident is None:
            self._signal(signal.SIGSTOP, "gateway")
            self.thaw.start()


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("clients", [1, 200])
def test_a_freeze_at_the_end_shows_in_the_percentiles_and_charts(node: Node, clients: int) -> None:
    """With one client, most of the delayed requests are never sent. With 200, each has a client."""
    workload = read_workload(
        "range", preload=False, rate=50, clients=clients, warm_up=0, duration=4
    )
    measurement = load(url(node), workload, Freeze(node, 90))
    figures = measurement.operations[ALL]
    assert figures.count + figures.failed == 200 and bool(figures.failed) == (clients == 1)
    assert figures.latency(90) > 1
    assert max(point.p99 or 0 for point in measurement.series) >= 0.98 * figures.latency(99)
    assert sum(point.errors for point in measurement.series) == figures.failed


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("end", [{"total": 200}, {"duration": 4, "warm_up": 0}])
def test_one_slow_response_does_not_lower_the_rate(node: Node, end: dict[str, int]) -> None:
    numbers = itertools.count(1)

    def delay_the_last(response: Any) -> None:
        if response.kvs and next(numbers) == 200:
            time.sleep(3)

    with lying_proxy(node.address, "Range", delay_the_last) as proxy:
        figures = load(proxy, read_workload("range", count=5, rate=50, **end)).operations[ALL]
    assert figures.count == 200 and figures.latency(100) > 3
    assert figures.rate > 40


@pytest.mark.slow(seconds=10)
def test_a_request_that_timed_out_is_in_the_percentiles(node: Node) -> None:
    ended = threading.Event()
    with (
        lying_proxy(node.address, "Put", lambda _: ended.wait(60)) as proxy,
        PrefixSandbox(target := Target("test", [proxy], 60)) as sandbox,
    ):
        sandbox.target = replace(target, timeout=2)
        figures = sandbox.run(read_workload("put", total=3)).operations[ALL]
        ended.set()
    assert (figures.count, figures.errors) == (0, {"timed out": 3}) and figures.latency(50) >= 2


def test_kept_keys_serve_the_next_run(node: Node, client: Client) -> None:
    def sandbox() -> PrefixSandbox:
        return PrefixSandbox(
            Target("test", [url(node)], 60), parent="/kept/", verify=True, keep=True
        )

    def records(operation: dict[str, Any], **fields: Any) -> Workload:
        return build_workload(
            {
                "keys": {"a": {"count": 250, "preload": True}},
                "operations": {"x": operation},
                "total": 20,
                "clients": 1,
                **fields,
            }
        )

    with sandbox() as first, sandbox() as beside:
        assert beside.prefix != first.prefix
        assert not errors(first.run(records({"kind": "put", "distribution": "new"})))
    assert f"del --prefix {first.prefix}" in first.leftover
    stored = client.range("/kept/", prefix=True, count_only=True).count
    with sandbox() as second:
        before = second.revision()
        measurement = second.run(records({"kind": "list"}, total=1, seed=2))
        assert second.revision() == before and measurement.operations[ALL].keys == stored == 270
        swaps = second.run(records({"kind": "swap"}))
        assert not errors(measurement) and not errors(swaps) and not swaps.conflicts
    assert client.delete("/kept/", prefix=True).deleted == stored and not client.leases().leases


def test_the_generator_says_when_it_was_the_limit(node: Node) -> None:
    def hold_the_interpreter() -> None:
        ctypes.PyDLL(None).usleep(500_000)

    workload = read_workload("range", preload=False, rate=200, warm_up=0, duration=600)
    measurement = load(url(node), workload, Disturbance(hold_the_interpreter, 100))
    assert measurement.generator_limited and "The generator was the limit" in measurement.notes[0]
    assert any("No read found a key" in note for note in measurement.notes)


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("way", ["grpc", "native", ETCD])
def test_the_load_goes_on_when_the_leader_dies(tmp_path: Path, way: str) -> None:
    cluster = EtcdCluster(tmp_path) if needs_etcd(way) else Cluster(tmp_path)
    workload = read_workload("put", rate=300, total=600, conns=3, streams=3)
    try:
        cluster.start()
        leader = cluster.leader()
        urls = ",".join(url(member, way) for member in cluster.nodes)
        measurement = load(urls, workload, Disturbance(leader.kill, 1000))
        with Client(urls, timeout=60) as client:
            assert not client.range("", prefix=True).kvs
    finally:
        cluster.kill()
    puts = measurement.operations[ALL]
    assert puts.count + puts.failed == 600 and puts.count >= 300
    assert measurement.operations[WATCH].count >= 3 * puts.count and not measurement.is_wrong
    assert any(f"{url(leader, way)} were lost" in note for note in measurement.notes)


@pytest.mark.parametrize("allowed", [False, True])
def test_only_the_flag_allows_a_compaction(node: Node, client: Client, allowed: bool) -> None:
    first = client.put("history", "old").revision
    workload = read_workload("put", count=10, rate=100, total=20, compact_interval=0.25)
    measurement = load(url(node), workload, compact=allowed)
    if allowed:
        assert measurement.operations["compact"].count == 1
    else:
        assert client.get("history", revision=first)


@pytest.mark.slow
def test_the_run_survives_a_failure_while_it_loads_the_keys(node: Node) -> None:
    failures = [ConnectionError()]

    def fail_once(_: object) -> None:
        if failures:
            raise failures.pop()

    with (
        lying_proxy(node.address, "Txn", fail_once) as proxy,
        PrefixSandbox(Target("test", [proxy]), verify=True) as sandbox,
    ):
        measurement = sandbox.run(read_workload("range", count=300, total=20))
    assert not failures and not errors(measurement) and measurement.operations[ALL].keys == 20


def test_a_scan_may_start_at_a_deleted_key(node: Node) -> None:
    assert not errors(
        load(
            url(node),
            build_workload(
                {
                    "total": 500,
                    "keys": {"a": {"count": 5}},
                    "clients": 5,
                    "operations": {
                        "put": {"kind": "put"},
                        "delete": {"kind": "delete"},
                        "scan": {"kind": "range", "limit": 2},
                    },
                }
            ),
        )
    )


def test_a_compaction_with_nothing_to_discard_is_no_error(node: Node) -> None:
    workload = read_workload("range", count=10, rate=100, total=30, compact_interval=0.05)
    assert not errors(load(url(node), workload, compact=True))


@pytest.mark.slow
@pytest.mark.parametrize("way", ["grpc", "native"])
def test_requests_and_watches_leave_a_frozen_member(tmp_path: Path, way: str) -> None:
    cluster = Cluster(tmp_path)
    workload = read_workload("put", rate=100, total=300, conns=3, streams=3)
    try:
        cluster.start()
        freeze = Disturbance(
            lambda: cluster.nodes[2].signal_processes(signal.SIGSTOP, "gateway"), 1000
        )
        target = Target(way, [url(member, way) for member in cluster.nodes])
        with PrefixSandbox(target, freeze, verify=True) as sandbox:
            measurement = sandbox.run(workload)
    finally:
        cluster.kill()
    assert errors(measurement) == {"timed out"}
    assert measurement.operations[WATCH].count >= 3 * measurement.operations[ALL].count


@pytest.mark.slow
@pytest.mark.parametrize("way", ["grpc", "native"])
def test_the_load_logs_in_again_when_its_token_ends(tmp_path: Path, way: str) -> None:
    workload = read_workload("put", rate=100, warm_up=0, duration=100)
    with Node(tmp_path) as node, Client(url(node), 60, user="root", password="pw") as client:
        client.user_add("root", "pw")
        client.user_grant_role("root", "root")
        client.auth_enable()
        end_token = Disturbance(lambda: client.user_change_password("root", "pw"), 500)
        with PrefixSandbox(
            Target(way, [url(node, way)], user="root", password="pw"), end_token
        ) as box:
            assert box.run(workload).operations[ALL].failed
    assert end_token.stopped


def test_a_sole_client_uses_the_first_endpoint(node: Node) -> None:
    """The clients of an operation with its own rate must not push it to another one."""
    workload = build_workload(
        {
            "total": 5,
            "clients": 1,
            "conns": 2,
            "keys": {"a": {"count": 1}},
            "operations": {"read": {"kind": "range"}, "put": {"kind": "put", "every": "1h"}},
        }
    )
    seen: list[Any] = []
    with (
        lying_proxy(node.address, "Range", lambda r: seen.extend(r.kvs)) as proxy,
        PrefixSandbox(Target("test", [proxy, url(node)], 60)) as sandbox,
    ):
        sandbox.run(workload)
    assert len(seen) == 5
