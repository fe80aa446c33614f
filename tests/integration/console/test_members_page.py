"""Chromium shows the newest list of members that anybody has, and why one can't be asked."""

import re
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from kvnode import Client
from kvnode.base.errors import KvnodeError, RequestError
from kvnode.base.limits import KIB
from tests.integration.console.browsing import MARKS, badge, screenshot, tile, visit
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import Cluster, EtcdCluster, MemberNode
from tests.support.servers.console import WAIT_SECONDS, Console
from tests.support.servers.etcd import Etcd, require
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

pytestmark = MARKS


@pytest.fixture
def cluster(tmp_path: Path):
    """Three members that have not started yet."""
    cluster = Cluster(tmp_path, 3, "--bcrypt-cost=4")
    yield cluster
    cluster.kill()


def http(*nodes: Node) -> str:
    return ",".join(f"http://{node.address}" for node in nodes)


def row(page: Page, name: str) -> Locator:
    return page.get_by_role("row").filter(has=page.get_by_text(name, exact=True))


def when_healthy(change):
    """A cluster refuses a change of its members until they have been connected for a while."""

    def attempt():
        try:
            return change()
        except RequestError:
            return None

    return wait_until(attempt, "the change of the members")


def add_learner(cluster: Cluster, client: Client) -> tuple[MemberNode, int]:
    learner = cluster.new_node("standby")
    added = when_healthy(lambda: client.member_add([learner.peer_url], learner=True))
    learner.start()
    return learner, added.member.id


def test_the_only_endpoint_is_removed(page: Page, cluster: Cluster) -> None:
    cluster.start()
    first, *others = cluster.nodes
    with (
        Console(http(first), "--command-timeout=3s") as console,
        Client(http(*others), WAIT_SECONDS) as client,
    ):
        removed = cluster.status(first).header.member_id
        when_healthy(lambda: client.member_remove(removed))
        added = when_healthy(lambda: client.member_add(["http://127.0.0.1:1"])).member
        visit(page, console, "cluster")
        expect(row(page, f"{added.id:x}")).to_contain_text("has not started yet")
        expect(row(page, "n0")).to_have_count(0)
        expect(tile(page, "Leader")).to_have_text(re.compile("n[12]"))
        expect(page.get_by_text(f"--endpoints {http(*others)}")).to_be_visible()
        screenshot(page, "removed-endpoint")


def test_the_first_endpoint_is_cut_off(page: Page, cluster: Cluster) -> None:
    first, *others = cluster.nodes
    (port,) = free_ports(1)
    first.argv[first.argv.index("--listen-peer-urls") + 1] = f"http://127.0.0.1:{port}"
    with TcpProxy(port, port=int(first.peer_url.rpartition(":")[2])) as link:
        cluster.start()
        with (
            Console(http(first, *others)) as console,
            Client(http(*others), WAIT_SECONDS) as client,
        ):
            learner, learner_id = add_learner(cluster, client)
            visit(page, console, "cluster")
            expect(row(page, "standby")).to_contain_text("Learner")

            learner.stop()
            expect(tile(page, "Members")).to_have_text("3 of 3 voters up 0 of 1 learner up")
            expect(row(page, "standby")).to_contain_text(re.compile(r"Learner\s+Unreachable"))
            screenshot(page, "stopped-learner")
            learner.start()

            link.refuses = True
            link.cut()
            expect(row(page, "n0")).to_contain_text("No leader")
            when_healthy(lambda: client.member_promote(learner_id))
            expect(row(page, "standby")).to_contain_text("Follower")
            expect(tile(page, "Members")).to_have_text("4 of 4 up")
            screenshot(page, "cut-off-endpoint")


def test_a_certificate_from_another_ca(page: Page, cluster: Cluster, tmp_path: Path) -> None:
    cluster.use_mutual_tls(Authority(tmp_path))
    cluster.start()
    first, _, last = cluster.nodes
    keys = cluster.credentials
    flags = f"--cacert={keys.cacert}", f"--cert={keys.cert}", f"--key={keys.key}"
    with Console(f"https://{first.address}", *flags) as console:
        visit(page, console, "cluster")
        expect(tile(page, "Members")).to_have_text("3 of 3 up")
        last.stop()
        expect(row(page, "n2")).to_contain_text("refused")
        foreign = Authority(tmp_path, "foreign").server("foreign-server")
        last.argv += [f"--cert-file={foreign.cert}", f"--key-file={foreign.key}"]
        last.start()
        expect(row(page, "n2")).to_contain_text(re.compile("Unreachable.*certificate", re.DOTALL))
        screenshot(page, "foreign-certificate")


@pytest.mark.parametrize("store_kind", ["grpc", "native", "etcd", "etcd, expired token"])
def test_the_first_look_is_without_a_quorum(page: Page, tmp_path: Path, store_kind: str) -> None:
    on_etcd, expires = store_kind.startswith("etcd"), store_kind.endswith("token")
    if on_etcd:
        require("etcd")
    flags = ["--bcrypt-cost=4", *["--auth-token-ttl=1"] * expires]
    cluster = (EtcdCluster if on_etcd else Cluster)(tmp_path, 3, *flags)
    survivor, *others = cluster.nodes
    url = survivor.endpoint if store_kind == "native" else http(survivor)
    try:
        cluster.start()
        with Client(url, WAIT_SECONDS) as client:
            client.user_add("root", "pw")
            client.user_grant_role("root", "root")
            client.auth_enable()
        with Console(url, "--user=root:pw", "--command-timeout=3s") as console:
            for node in others:
                node.kill()
            if expires:
                page.wait_for_timeout(3000)
            visit(page, console, "cluster")
            expect(row(page, "n0")).to_contain_text(
                "no quorum to check" if expires else "No leader"
            )
            expect(row(page, "n1")).to_contain_text("Unreachable")
            expect(row(page, "n2")).to_contain_text("Unreachable")
            expect(badge(page)).to_have_text("No quorum")
            screenshot(page, f"first-look-{store_kind.split()[-1]}")
    finally:
        cluster.kill()


@pytest.mark.parametrize("on_etcd", [False, True], ids=["kvnode", "etcd"])
def test_the_meter_shows_what_the_quota_counts(page: Page, tmp_path: Path, on_etcd: bool) -> None:
    if on_etcd:
        require("etcd")
    server = (Etcd if on_etcd else Node)(tmp_path / "data", "--quota-backend-bytes=8388608")
    with server, Client(http(server), WAIT_SECONDS) as client, Console(http(server)) as console:
        with pytest.raises(KvnodeError, match="space exceeded"):
            for number in range(1000):
                client.put(f"big/{number}", bytes(64 * KIB))
        visit(page, console, "cluster")
        expect(page.get_by_role("alert")).to_contain_text("a revision after the deletion")
        client.delete("big/1", prefix=True)
        client.delete("big/", "big/9")
        client.compact(client.delete("big/", prefix=True).revision, physical=True)
        main, meter = page.get_by_role("main"), page.get_by_label("Quota used")
        if on_etcd:
            expect(main).to_contain_text(
                re.compile(r"of 8 MiB.* (KiB|[0-3]\S* MiB) after a defrag")
            )
        else:
            expect(main).to_contain_text(re.compile(r"KiB used of 8 MiB"))
        assert (int(meter.get_attribute("aria-valuenow")) > 80) == on_etcd
        screenshot(page, f"quota-{'etcd' if on_etcd else 'kvnode'}")
