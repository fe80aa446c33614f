"""What Chromium says about a cluster that is busy, or that the console can reach only in part."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from kvnode import Client
from tests.integration.console.browsing import MARKS, badge, paused, screenshot, tile, value, visit
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import Cluster, EtcdCluster, serving
from tests.support.servers.console import WAIT_SECONDS, Console, busy
from tests.support.servers.etcd import require
from tests.support.servers.node import Node

pytestmark = MARKS
STEADY_LEADER = "--election-timeout=5000"  # even on a busy machine


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Only the first member has a native port."""
    cluster = Cluster(tmp_path_factory.mktemp("cluster"), 3, STEADY_LEADER)
    for node in cluster.nodes[1:]:
        node.argv[node.argv.index(node.endpoint)] = "off"
    with serving(cluster):
        yield cluster


@pytest.mark.parametrize("is_dead", [False, True], ids=["a slow link", "a dead endpoint"])
def test_no_lag_comes_from_asking_at_different_times(
    page: Page, cluster: Cluster, is_dead: bool
) -> None:
    """The console finds the other members only after its endpoints have answered or timed out."""
    leader = cluster.leader()
    with TcpProxy(leader.port, round_trip=0.4) as link:
        link.refuses = is_dead
        urls = [f"http://{link.address}", *[f"http://{leader.address}"] * is_dead]
        with (
            busy(cluster.nodes[0].endpoint, "busy/", rate=40),
            Console(",".join(urls)) as console,
        ):
            visit(page, console, "cluster")
            expect(tile(page, "Members")).to_have_text("3 of 3 up")
            expect(page.get_by_role("cell", name="0 entries", exact=True)).to_have_count(3)


def test_a_member_that_is_behind_has_a_lag(page: Page, cluster: Cluster) -> None:
    late = cluster.followers()[0]
    url = f"http://{cluster.leader().address}"
    row = page.get_by_role("row", name=late.flag("--name"))
    with Console(url) as console, Client(url, WAIT_SECONDS) as client:
        visit(page, console, "cluster")
        expect(row).to_contain_text("0 entries")
        with paused(late, "applier"):
            for _ in range(20):
                client.put("k", "v")
            expect(row).to_contain_text(re.compile(r"2\d entries"))


@pytest.mark.parametrize("store_kind", ["grpc", "native"])
def test_a_learner(page: Page, tmp_path: Path, store_kind: str) -> None:
    with serving(Cluster(tmp_path, 1)) as cluster:
        (voter,) = cluster.nodes
        learner = cluster.new_node("standby")
        with Client(voter.endpoint, WAIT_SECONDS) as client:
            client.member_add([learner.peer_url], learner=True)
        learner.start()
        url = voter.endpoint if store_kind == "native" else f"http://{voter.address}"
        with Console(url) as console:
            visit(page, console, "cluster")
            row = page.get_by_role("row", name="standby")
            expect(row).to_contain_text(re.compile("Learner.*0 entries"))
            expect(tile(page, "Members")).to_have_text("1 of 1 voter up 1 of 1 learner up")
            expect(page.get_by_role("alert")).to_have_count(0)


def test_members_without_a_native_port(page: Page, cluster: Cluster) -> None:
    with Console(cluster.nodes[0].endpoint) as console:
        visit(page, console, "cluster")
        expect(tile(page, "Members")).to_have_text("1 up, 2 not asked")
        expect(tile(page, "Leader")).to_have_text(cluster.leader().flag("--name"))
        expect(page.get_by_role("row", name="n1")).to_contain_text("no tcp:// address")
        expect(page.get_by_role("alert")).to_contain_text(re.compile("partial.*n1.*n2"))
        expect(page.get_by_role("main")).not_to_contain_text("Unreachable")
        screenshot(page, "not-asked")


def test_a_private_ca_on_the_client_port(page: Page, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    server = authority.server()
    flags = f"--cert-file={server.cert}", f"--key-file={server.key}", "--zmq-insecure"
    node = Node(tmp_path / "data", *flags)
    url = node.argv[node.argv.index("--listen-client-urls") + 1] = f"https://{node.address}"
    with node:
        with Console(node.endpoint) as console:
            visit(page, console, "cluster")
            expect(page.get_by_role("main")).to_contain_text(
                re.compile(f"certificate of {url} is not trusted.*--endpoints {url}.*--cacert")
            )
            screenshot(page, "private-ca")
        with Console(url, f"--cacert={authority.root.cert}") as console:
            visit(page, console, "cluster")
            expect(page.get_by_role("region", name="Requests")).to_be_visible()
            expect(page.get_by_role("alert")).to_have_count(0)


@pytest.mark.parametrize("store_kind", ["grpc", "native", "etcd"])
def test_a_password_without_a_quorum(page: Page, tmp_path: Path, store_kind: str) -> None:
    if store_kind == "etcd":
        require("etcd")
    kind = EtcdCluster if store_kind == "etcd" else Cluster
    cluster = kind(tmp_path, 3, "--bcrypt-cost=4")
    *others, survivor = cluster.nodes
    urls = ",".join(
        node.endpoint if store_kind == "native" else f"http://{node.address}"
        for node in cluster.nodes
    )
    try:
        cluster.start()
        with Client(urls, WAIT_SECONDS) as client:
            client.put("k", "v")
            client.user_add("root", "pw")
            client.user_grant_role("root", "root")
            client.auth_enable()
        for node in others:
            node.kill()
        with Console(urls, "--user=root:pw", "--command-timeout=3s") as console:
            visit(page, console, "key", path="k")
            expect(badge(page)).to_have_text("No quorum")
            expect(page.get_by_role("alert")).to_contain_text("no quorum to check the password")
            expect(page.get_by_text("This view needs a quorum")).to_be_visible()
            screenshot(page, "unchecked-password")
            survivor.kill()
            expect(badge(page)).to_have_text("Disconnected")
            cluster.start()
            expect(value(page)).to_have_text("v")
            expect(badge(page)).to_have_text("Live")
    finally:
        cluster.kill()


def test_the_reads_of_metrics_are_labelled(page: Page, tmp_path: Path) -> None:
    rows = page.get_by_role("region", name="Load").locator("tbody tr")
    with Node(tmp_path / "data") as node, Console(f"http://{node.address}") as console:
        for _ in range(5):
            console.get("cluster")  # as a second window does
        visit(page, console, "clients", sort="bytes")
        expect(rows.first).to_contain_text("Console")
        assert all("Console" in text for text in rows.all_inner_texts())
