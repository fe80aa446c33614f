"""`kvnode bench` as its users see it: flags, output, exit statuses and the report."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
import zmq

from kvnode import Client, Credentials, __version__
from kvnode.base.limits import MIB
from kvnode.client.load import fetch_load
from kvnode.loadgen.measurement import Observer
from kvnode.loadgen.output.terminal import LiveView
from kvnode.loadgen.workload import read_workload
from tests.integration.loadgen.loads import load, needs_etcd, url
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import Cluster, EtcdCluster
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports

Bench = Callable[..., str]
SMALL = "--key-space-size 50 --total 100"


def both(node: Node) -> str:
    return f"--target a={node.address} --target b={node.endpoint},{node.endpoint}"


@pytest.mark.parametrize(
    ("line", "status", "complaint"),
    [
        ("putt", 128, "neither a file nor a built-in workload"),
        ("put --slo fast", 128, "is not an objective"),
        ("put --target http://a:1", 128, "write NAME=URL"),
        ("put --target a=b:1 --target a=c:1", 128, "a new NAME"),
        ("put --target a=@nowhere", 128, "no context nowhere"),
        ("put --report no/such/report.html", 6, "a folder that exists"),
        ("kubernetes --slo compact:max<1s --endpoints 127.0.0.1:1", 128, "needs --compact"),
        ("put --endpoints al:secret@a:1", 128, "can't contain a user or a password"),
        ("put --save x.CSV --endpoints 127.0.0.1:1", 128, "name the file x.json"),
        ("put --report x.pdf --endpoints 127.0.0.1:1", 128, "name the file x.html"),
        ("put --clients 1,0", 128, "give at least 1"),
        ("put --clients 1,,2", 128, "whole number"),
        ("sweep put --clients 1,2 --slo p99<1s", 128, "only one number of --clients"),
        ("put --slo p99<+10% --endpoints 127.0.0.1:1", 128, "needs a baseline"),
        ("put --save x --report ./x --endpoints 127.0.0.1:1", 128, "would overwrite"),
        ("sweep put", 128, "needs --slo"),
        pytest.param(f"compare {shlex.quote(__file__)}", 128, "was not written by", id="compare"),
    ],
)
def test_wrong_arguments(bench: Bench, line: str, status: int, complaint: str) -> None:
    assert complaint in bench(line, status)


def test_an_unreachable_target_prevents_all_load(bench: Bench, node: Node, client: Client) -> None:
    before = client.range("any").revision
    said = bench(
        f"--target up={node.address} --target down=127.0.0.1:{free_ports(1)[0]} "
        "--command-timeout 3s",
        1,
    )
    assert re.fullmatch(r"Error: target down can't be used: .*\nHint: is the node up.*\n", said)
    assert client.range("any").revision == before


@pytest.mark.parametrize("key_size", [8, 55, 90])
def test_the_actual_settings_are_printed_and_saved(
    bench: Bench, node: Node, client: Client, tmp_path: Path, key_size: int
) -> None:
    start, path = client.range("any").revision + 1, tmp_path / "run-0.4"
    said = bench(
        f"put {SMALL} --clients 7 --key-size {key_size} --endpoints {node.address} --save {path}"
    )
    events = client.past_events("/kvnode-bench/", prefix=True, start_revision=start)
    [actual] = {len(event.kv.key) for batch in events for event in batch}
    [shape] = json.loads(path.read_text())["cases"][0]["workload"]["keys"].values()
    assert shape["key_size"] == actual
    assert "Settings: clients 7, conns 4, duration " in said
    assert f" s, keys 50, key size {actual} B, value size 256 B" in said
    assert ("longer than --key-size" in said) == (key_size < actual)


@pytest.mark.parametrize("way", ["grpc", "native"])
def test_the_load_has_a_name(node: Node, client: Client, way: str) -> None:
    names = set()

    class Top(Observer):
        def on_samples(self, *_: object) -> None:
            names.update(row.name for row in fetch_load(client).clients if row.watches)
            if names:
                self.stop()

    load(url(node, way), read_workload("watch", rate=50, warm_up=0, duration=60), Top())
    assert names == {"kvnode-bench"}


def with_few_files(limit: str, line: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["sh", "-c", f'ulimit {limit}; exec "$0" -m kvnode bench {line}', sys.executable],
        capture_output=True,
        text=True,
        timeout=300,
    )


def test_too_many_connections_prevent_all_load(node: Node, client: Client) -> None:
    before = client.range("any").revision
    done = with_few_files("-n 128", f"put {SMALL} --conns 200 --endpoints {node.address}")
    assert re.fullmatch(r"Error: 200 connections need .*ulimit -n.*\n", done.stderr)
    assert client.range("any").revision == before


@pytest.mark.slow(seconds=10)
def test_many_native_connections(node: Node) -> None:
    """They exceed the usual soft limit on files, and libzmq's default limit on sockets."""
    done = with_few_files("-Sn 1024", f"put {SMALL} --conns 400 --endpoints {node.endpoint}")
    assert done.returncode == 0, done.stderr


@pytest.mark.smoke
def test_targets_alternate_and_runs_can_be_compared(
    bench: Bench, node: Node, tmp_path: Path
) -> None:
    old, new = tmp_path / "old.json", tmp_path / "new.json"
    said = bench(f"put {SMALL} {both(node)} --slo p50<1h --save {old}")
    assert re.findall(r"(?m)^(.): put, 100 clients$", said) == list("abbaab")
    assert re.search(r"b / a +[\d.]+ × \[", said)
    said = bench(
        f"put {SMALL} --val-size 9 --target b={node.address} --slo p50<1us --save {new}", 1
    )
    assert "Failed: put on b, p50<1us" in said
    said = bench(f"compare {old} {new} --report {tmp_path / 'report.html'}")
    assert "of old/b in keys.pods.value_size (9 instead of 256)" in said and "×" not in said
    assert re.search(r"(?m)^put +old/a .* 256 B$", said) and re.search(
        r"(?m)^put +new .* 9 B$", said
    )
    page = (tmp_path / "report.html").read_text()
    assert page.index("new was not compared") < page.index('class="chart"')
    assert f"kvnode {__version__}, 1 member: " in page
    assert json.loads(bench(f"compare {old} -w json")) == json.loads(old.read_text())


@pytest.mark.slow(seconds=5)
def test_each_concurrency_level_runs_on_each_target(
    bench: Bench, node: Node, tmp_path: Path
) -> None:
    path = tmp_path / "run.json"
    said = bench(f"put {SMALL} {both(node)} --clients 20,1,20 --rounds 1 --save {path}")
    started = re.findall(r"(?m)^(.): put, (\d+) client", said)
    assert started == [("a", "1"), ("b", "1"), ("a", "20"), ("b", "20")]
    assert re.findall(r"put, (\d+) clients? +b / a +[\d.]+ ×", said) == ["1", "20"]
    assert bench(f"compare {path}") in said
    assert "put, 20 clients on b, p50<1us" in bench(f"compare {path} --slo p50<1us", 1)


@pytest.fixture
def any_speed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets a step of a sweep pass, however far it falls behind its rate."""
    monkeypatch.setattr("kvnode.loadgen.judging.verdicts.CARRIED_PART_MIN", 0)


@pytest.mark.usefixtures("any_speed")
def test_a_sweep_reports_the_load_that_was_carried(
    bench: Bench, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Whether the generator is the limit depends on the machine, and decides what a sweep reports.
    for bound in "BUSY_PART_MAX", "LATE_PART_MAX":
        monkeypatch.setattr(f"kvnode.loadgen.measurement.{bound}", float("inf"))
    sweep = f"sweep --endpoints {node.address} --key-space-size 5"
    said = bench(f"{sweep} kubernetes --total 20 --kubernetes-nodes 1000 --max 1500 --slo max<1h")
    assert said.index("at 1,000 nodes: it met the objectives") < said.index("removing the keys")
    assert "carries 1,500 nodes. No higher load was tried." in said
    assert "at any load" in bench(f"{sweep} put --total 1 --rate 3 --slo max<1us", 1)
    assert "samples" in bench(f"{sweep} put --total 1 --rate 3 --max 6 --slo p99<1h", 12)


@pytest.mark.slow(seconds=5)
@pytest.mark.usefixtures("any_speed")
@pytest.mark.parametrize("clients", [1, 20])
def test_a_sweep_warns_if_all_clients_were_busy(bench: Bench, node: Node, clients: int) -> None:
    """All 20 requests are due before the first response can arrive."""
    load = f"--total 20 --rate 1000000 --max 1000000 --clients {clients} --slo max<1h"
    said = bench(f"sweep put {load} --endpoints {node.address}")
    assert ("All --clients were busy" in said) == (clients == 1)


@pytest.mark.parametrize(
    "number", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=pytest.mark.slow)]
)
def test_a_signal_leaves_no_keys(node: Node, client: Client, number: int) -> None:
    """The signal comes twice, when the live view shows the load."""
    with subprocess.Popen(
        [
            sys.executable,
            "-m",
            "kvnode",
            "bench",
            "kubernetes",
            "--kubernetes-nodes=100",
            "--duration=10m",
            "--warm-up=0",
            "--endpoints",
            node.address,
        ],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        encoding="utf-8",
        env=os.environ | {"FORCE_COLOR": "1", "TERM": "xterm"},
    ) as process:
        for text in ("100 nodes", "ms p99"):
            assert any(text in line for line in process.stderr)
        assert client.range("", prefix=True, count_only=True).count
        process.send_signal(number)
        process.send_signal(number)
        assert "node-lease" in process.communicate()[0]
    assert process.returncode == (-number if number == signal.SIGINT else 5)
    assert not client.range("", prefix=True).kvs and not client.leases().leases


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("way", ["https", "curve", pytest.param("etcd", marks=pytest.mark.slow)])
def test_a_restricted_user_over_an_encrypted_port(bench: Bench, tmp_path: Path, way: str) -> None:
    if way == "etcd" and find("etcd") is None:
        pytest.skip(why_missing())
    authority = Authority(tmp_path)
    own, ann = authority.member(), authority.issue("ann")
    public, secret = zmq.curve_keypair()
    (key_file := tmp_path / "curve.key").touch(0o600)
    key_file.write_bytes(secret)
    (allowed := tmp_path / "allowed").write_bytes(public)
    curve = [f"--zmq-key-file={key_file}", f"--zmq-allowed-keys-file={allowed}"]
    flags = ["--bcrypt-cost=4"] + (
        curve
        if way == "curve"
        else [
            f"--cert-file={own.cert}",
            f"--key-file={own.key}",
            "--client-cert-auth",
            f"--trusted-ca-file={authority.root.cert}",
        ]
    )
    server = (Etcd if way == "etcd" else Node)(tmp_path / "data", *flags)
    if way == "curve":
        url = server.endpoint
        keys = {"curve_key": str(key_file), "curve_server_key": public.decode()}
    else:
        url = f"https://{server.address}"
        keys = {"cacert": str(authority.root.cert), "cert": str(ann.cert), "key": str(ann.key)}
        server.argv = [word.replace(f"http://{server.address}", url) for word in server.argv]
    with server, Client(url, timeout=60, credentials=Credentials(**keys)) as client:
        for name in ("root", "bob"):
            client.user_add(name, "secret")
            client.role_add(name)
            client.user_grant_role(name, name)
        client.role_grant_permission("bob", "READWRITE", "/bob/", prefix=True)
        client.auth_enable()
        line = f"ycsb-a {SMALL} --val-size 50000 --streams 1 --verify --endpoints {url} "
        line += " ".join(f"--{name.replace('_', '-')}={value}" for name, value in keys.items())
        assert "authentication failed" in bench(f"{line} --user bob:wrong", 1)
        assert "choose another --prefix" in bench(f"{line} --user bob:secret", 1)
        assert "may not compact" in bench(f"{line} --user bob:secret --prefix /bob/ --compact", 1)
        said = bench(f"{line} --user bob:secret --prefix /bob/ --slo max<1h -wjson")
        assert "secret" not in said
        assert re.search(r"\((kvnode|etcd) [\d.]+, 1 member", said)
        assert way == "curve" or "sync_seconds" in said


@pytest.mark.slow(seconds=10)
def test_puts_leave_only_their_own_history(bench: Bench, node: Node, client: Client) -> None:
    before = client.status()
    print(bench(f"put --total 6000 --endpoints {node.address}"))
    after = client.status()
    assert after.revision - before.revision == 6000 + 1  # one delete removes the keys
    assert after.db_size_in_use - before.db_size_in_use < 8 * MIB


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("way", ["native", "etcd"])
def test_one_endpoint_shows_an_election_on_all_members(
    bench: Bench, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    def move_leader(*_: object) -> None:
        if cluster.leader() is old:
            with Client(old.address, timeout=60) as client:
                client.move_leader(cluster.status(new).header.member_id)
            for member in cluster.nodes:
                with Client(member.address, timeout=60) as client:
                    client.put("seen", "the new leader")

    product = "etcd 3" if needs_etcd(way) else f"kvnode {__version__}"
    cluster = (EtcdCluster if way == "etcd" else Cluster)(tmp_path)
    with ExitStack() as stack:
        stack.callback(cluster.kill)
        cluster.start()
        old, new = cluster.leader(), cluster.followers()[0]
        monkeypatch.setattr(LiveView, "on_samples", move_leader)
        said = bench(f"put {SMALL} --slo errors<=100% --endpoints {url(new, way)}")
    print(said)
    names = re.search(rf"\({product}[\d.]*, 3 members: (\S+), (\S+), (\S+)\)", said).groups()
    for name in names:
        assert re.search(rf"put +{name}( +[\d.,]+){{3}} +[1-9]", said)


@pytest.mark.slow
def test_the_default_run_writes_at_most_100_mib(bench: Bench, node: Node, client: Client) -> None:
    before = client.status().db_size_in_use
    said = bench(f"--endpoints {node.endpoint}")
    assert all(f"\n{name}" in said for name in ("put", "range", "txn", "list", "watch", "lease"))
    assert client.status().db_size_in_use - before < 100 * MIB


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("chromium"), reason="needs chromium")
def test_a_browser_draws_the_report_offline(bench: Bench, node: Node, tmp_path: Path) -> None:
    report = tmp_path / "report.html"
    bench(
        f"put --key-space-size 50 --rate 200 --duration 2s --rounds 1 --report {report} "
        f"{both(node).replace('b=', '</script>=')}"
    )
    shown = subprocess.run(
        [
            "chromium",
            "--headless",
            "--no-sandbox",
            f"--user-data-dir={tmp_path / 'browser'}",
            "--host-resolver-rules=MAP * ~NOTFOUND",
            "--enable-logging=stderr",
            "--dump-dom",
            report.as_uri(),
        ],
        capture_output=True,
        text=True,
        check=True,
        timeout=300,
    )
    assert "CONSOLE" not in shown.stderr
    body = shown.stdout.rpartition("<body>")[2]
    assert re.findall(r'class="gtitle"[^>]*>([^<]*)', body) == [
        "Latency by percentile",
        "Throughput over time",
        "p99 latency over time",
    ]
    assert body.count('class="trace scatter') == 3 * 2
    assert "rate: 200" in body.partition("<details>")[2]
    for chart in body.split("data-figure=")[1:]:
        assert chart.count('class="xtick"') >= 2 and chart.count('class="ytick"') >= 2
