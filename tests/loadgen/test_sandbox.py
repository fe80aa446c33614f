"""Loads on real servers: what is sent, what is counted, and what is left behind."""

from __future__ import annotations

import ctypes
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvnode import Client
from kvnode.base.limits import MIB
from kvnode.loadgen.quota import QuotaError
from kvnode.loadgen.recorder import Recorder
from kvnode.loadgen.results import ALL, Turn
from kvnode.loadgen.sandbox import PARENT_PREFIX, Sandbox
from kvnode.loadgen.target import Target
from kvnode.loadgen.turn import Observer
from kvnode.loadgen.workload import BUILT_IN, WATCH, Workload, build_workload, read_workload
from tests.support.cluster import Cluster, EtcdCluster
from tests.support.etcd import Etcd, find, why_missing
from tests.support.lying_proxy import lying_proxy
from tests.support.node import Node

ETCD = pytest.param("etcd", marks=pytest.mark.slow)


def url(server: Node | Etcd, way: str = "grpc") -> str:
    return server.endpoint if way == "native" else f"http://{server.address}"


def needs_etcd(way: str) -> bool:
    if way == "etcd" and find("etcd") is None:
        pytest.skip(why_missing())
    return way == "etcd"


def load(urls: str, workload: Workload, observer: Observer | None = None, **more: Any) -> Turn:
    with Sandbox(Target("test", urls.split(","), 60), observer, verify=True, **more) as sandbox:
        return sandbox.run(workload)


def errors(turn: Turn) -> set[str]:
    return {text for figures in turn.operations.values() for text in figures.errors}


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
        with Sandbox(Target(way, [url(server, way)], 60), verify=True) as sandbox:
            for name in BUILT_IN:
                size = {"nodes": 2000, "count": 20} if name == "kubernetes" else {"count": 1050}
                turn = sandbox.run(read_workload(name, total=100, clients=5, **size))
                assert (errors(turn), turn.operations[ALL].count) == (set(), 100), name
        assert [kv.value for kv in client.range("", prefix=True).kvs] == [b"stays"]
        assert client.get(f"{PARENT_PREFIX}other", revision=first)
        assert not client.leases().leases


@pytest.mark.parametrize("way", ["grpc", "native"])
def test_the_counts_match_the_store(node: Node, way: str) -> None:
    """The swaps conflict, and their events are large enough to be split into parts."""
    workload = read_workload("txn", count=20, total=200, clients=50, value_size=30_000, streams=13)
    with Sandbox(Target(way, [url(node, way)], 60), verify=True) as sandbox:
        sandbox.prepare(workload)
        before = sandbox.revision()
        turn = sandbox.run(workload)
        assert sandbox.revision() - before == turn.operations[ALL].count == 200
    assert turn.operations[WATCH].count == 13 * 200
    assert turn.conflicts and not errors(turn)


def test_a_list_returns_each_key_once(node: Node) -> None:
    pages = load(url(node), read_workload("list", count=1234, total=6)).operations[ALL]
    assert (pages.count, pages.keys) == (6, 2 * 1234)


def test_the_warm_up_is_not_counted(node: Node, client: Client) -> None:
    before = client.range("any").revision
    turn = load(url(node), read_workload("put", preload=False, total=50, warm_up=3600))
    assert client.range("any").revision > before + 50
    assert turn.operations[ALL].count == 0
    assert any("ended during its warm-up" in note for note in turn.notes)


@pytest.mark.parametrize("way", ["grpc", "native"])
def test_errors_are_not_throughput(node: Node, way: str) -> None:
    figures = load(url(node, way), read_workload("bulk", txn_ops=200, total=7)).operations[ALL]
    assert figures.errors == {"etcdserver: too many operations in txn request": 7}
    assert (figures.count, figures.rate) == (0, 0)


def test_a_rate_that_is_out_of_reach_leaves_no_request_uncounted(node: Node) -> None:
    workload = read_workload("put", preload=False, rate=1e7, duration=0.1, warm_up=0, clients=1)
    figures = load(url(node), workload).operations[ALL]
    assert figures.count + figures.errors["not sent: the load fell behind its rate"] == 1_000_000


@pytest.mark.parametrize("way", ["grpc", "native"])
def test_a_second_without_a_server_shows_in_the_percentiles(node: Node, way: str) -> None:
    """With one client, only one request is in flight during that second. 200 were planned."""
    def pause() -> None:
        node.signal_processes(signal.SIGSTOP, "gateway")
        time.sleep(1)
        node.signal_processes(signal.SIGCONT, "gateway")

    workload = read_workload("range", preload=False, rate=200, clients=1, warm_up=0, duration=600)
    turn = load(url(node, way), workload, Disturbance(pause, 300))
    figures = turn.operations[ALL]
    assert figures.latency(100) > 0.9
    assert figures.latency(100 - 100 * 80 / figures.count) > 0.5
    assert turn.gaps


def test_the_generator_says_when_it_was_the_limit(node: Node) -> None:
    def hold_the_interpreter() -> None:
        ctypes.PyDLL(None).usleep(500_000)

    workload = read_workload("range", preload=False, rate=200, warm_up=0, duration=600)
    turn = load(url(node), workload, Disturbance(hold_the_interpreter, 100))
    assert turn.generator_limited and "The generator was the limit" in turn.notes[0]


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("way", ["grpc", "native", ETCD])
def test_the_load_goes_on_when_the_leader_dies(tmp_path: Path, way: str) -> None:
    cluster = EtcdCluster(tmp_path) if needs_etcd(way) else Cluster(tmp_path)
    workload = read_workload("put", preload=False, rate=300, total=600, conns=3, streams=3)
    try:
        cluster.start()
        leader = cluster.leader()
        urls = ",".join(url(member, way) for member in cluster.nodes)
        turn = load(urls, workload, Disturbance(leader.kill, 1000))
        with Client(urls, timeout=60) as client:
            assert not client.range("", prefix=True).kvs
    finally:
        cluster.kill()
    puts = turn.operations[ALL]
    assert puts.count + puts.failed == 600 and puts.count >= 300
    assert turn.operations[WATCH].count >= 3 * puts.count and not turn.is_wrong
    assert any(f"{url(leader, way)} were lost" in note for note in turn.notes)


@pytest.mark.parametrize("allowed", [False, True])
def test_only_the_flag_allows_a_compaction(node: Node, client: Client, allowed: bool) -> None:
    first = client.put("history", "old").revision
    workload = read_workload("put", count=10, rate=100, total=20, compact_interval=0.25)
    turn = load(url(node), workload, compact=allowed)
    if allowed:
        assert turn.operations["compact"].count == 1
    else:
        assert client.get("history", revision=first)


@pytest.mark.parametrize("value_size", [10, 2100])
@pytest.mark.parametrize("way", ["grpc", ETCD])
def test_a_load_stops_before_the_quota(tmp_path: Path, way: str, value_size: int) -> None:
    server = (Etcd if needs_etcd(way) else Node)(tmp_path, f"--quota-backend-bytes={16 * MIB}")
    with server, Client(url(server), timeout=60) as client:
        with pytest.raises(QuotaError):
            load(url(server), read_workload("put"))
        for _ in range(3):
            turn = load(url(server), read_workload("bulk", value_size=value_size, duration=600))
            assert turn.reached_quota and not errors(turn)
        assert 4 * MIB < client.status().db_size_in_use < 0.8 * 16 * MIB


def damage(records: Any) -> None:
    for record in records:
        record.value = record.value[:-1] + bytes([record.value[-1] ^ 1])


def age(records: Any) -> None:
    for record in records:
        record.mod_revision -= 1


def skip_second_version(response: Any) -> None:
    for event in [event for event in response.events if event.kv.version == 2][:1]:
        response.events.remove(event)


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize(("method", "lie", "complaint"), [
    ("Range", lambda r: damage(r.kvs), "a value was never written to its key"),
    ("Range", lambda r: age(r.kvs), "a value is stale"),
    ("Range", lambda r: r.kvs and r.Clear(), "a key is missing"),
    ("Range", lambda r: r.kvs.reverse(), "keys are out of order"),
    ("Range", lambda r: r.more and r.kvs.pop(0), "the number of keys does not match the count"),
    ("Watch", lambda r: damage(e.kv for e in r.events), "a value was never written to its key"),
    ("Watch", lambda r: damage(e.prev_kv for e in r.events), "an event lacks its previous value"),
    ("Watch", lambda r: r.events.extend(r.events[-1:]), "events are missing or repeated"),
    ("Watch", skip_second_version, "events are missing or repeated"),
])
def test_verification_catches_a_lie(
    node: Node, method: str, lie: Callable[[Any], object], complaint: str
) -> None:
    workload = build_workload({
        "total": 30, "clients": 1, "conns": 1, "keys": {"a": {"count": 3}},
        "operations": {"put": {"kind": "put", "among": 1}, "get": {"kind": "range"},
                       "list": {"kind": "list", "limit": 2}},
        "watchers": [{"prev_kv": True}]})
    with lying_proxy(node.address, method, lie) as proxy:
        turn = load(proxy, workload)
    assert errors(turn) == {f"wrong: {complaint}"} and turn.is_wrong


def age_header(response: Any) -> None:
    response.header.revision -= 1


@pytest.mark.parametrize(("name", "lie", "complaint"), [
    ("list", age_header, "a read is older than an acknowledged write"),
    ("range", lambda r: age(r.kvs), "a value is stale"),
    ("range", lambda r: r.kvs and r.Clear(), "a key is missing"),
])
def test_verification_catches_a_stale_read_of_several_keys(
    node: Node, name: str, lie: Callable[[Any], object], complaint: str
) -> None:
    with lying_proxy(node.address, "Range", lie) as proxy:
        turn = load(proxy, read_workload(name, count=3, limit=5, total=5, clients=1))
    assert errors(turn) == {f"wrong: {complaint}"}


@pytest.mark.slow
def test_the_run_survives_a_failure_while_it_loads_the_keys(node: Node) -> None:
    failures = [ConnectionError()]

    def fail_once(_: object) -> None:
        if failures:
            raise failures.pop()

    with lying_proxy(node.address, "Txn", fail_once) as proxy, Sandbox(
            Target("test", [proxy]), verify=True) as sandbox:
        turn = sandbox.run(read_workload("range", count=300, total=20))
    assert not failures and not errors(turn) and turn.operations[ALL].keys == 20


def test_a_scan_may_start_at_a_deleted_key(node: Node) -> None:
    assert not errors(load(url(node), build_workload({
        "total": 500, "keys": {"a": {"count": 5}}, "clients": 5,
        "operations": {"put": {"kind": "put"}, "delete": {"kind": "delete"},
                       "scan": {"kind": "range", "limit": 2}}})))


def test_a_compaction_with_nothing_to_discard_is_no_error(node: Node) -> None:
    workload = read_workload("range", count=10, rate=100, total=30, compact_interval=0.05)
    assert not errors(load(url(node), workload, compact=True))


@pytest.mark.slow
@pytest.mark.parametrize("way", ["grpc", "native"])
def test_requests_and_watches_leave_a_frozen_member(tmp_path: Path, way: str) -> None:
    cluster = Cluster(tmp_path)
    workload = read_workload("put", preload=False, rate=100, total=300, conns=3, streams=3)
    try:
        cluster.start()
        freeze = Disturbance(
            lambda: cluster.nodes[2].signal_processes(signal.SIGSTOP, "gateway"), 1000)
        target = Target(way, [url(member, way) for member in cluster.nodes])
        with Sandbox(target, freeze, verify=True) as sandbox:
            turn = sandbox.run(workload)
    finally:
        cluster.kill()
    assert errors(turn) == {"timed out"}
    assert turn.operations[WATCH].count >= 3 * turn.operations[ALL].count


@pytest.mark.slow
@pytest.mark.parametrize("way", ["grpc", "native"])
def test_the_load_logs_in_again_when_its_token_ends(tmp_path: Path, way: str) -> None:
    workload = read_workload("put", preload=False, rate=100, warm_up=0, duration=100)
    with Node(tmp_path) as node, Client(url(node), 60, user="root", password="pw") as client:
        client.user_add("root", "pw")
        client.user_grant_role("root", "root")
        client.auth_enable()
        end_token = Disturbance(lambda: client.user_change_password("root", "pw"), 500)
        with Sandbox(Target(way, [url(node, way)], user="root", password="pw"), end_token) as box:
            assert box.run(workload).operations[ALL].failed
    assert end_token.stopped
