"""Members with --auto-join lose their data directories, and come back without an operator."""

import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvnode.base import failpoint
from kvnode.client.client import Client
from kvnode.proto.rpc_pb2 import StatusRequest, StatusResponse
from tests.support.servers.cluster import Cluster, MemberNode, serving
from tests.support.servers.membership import call, members, voter
from tests.support.servers.node import CLI, Node
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=60)


@contextmanager
def running(folder: Path, count: int = 3, *flags: str) -> Iterator[Cluster]:
    """Yields a cluster with one key. In the end, all members must vote and have that key."""
    with serving(Cluster(folder, count, "--auto-join", *flags)) as cluster:
        with Client(cluster.endpoints, timeout=30) as client:
            client.put(b"k", b"v")
        cluster.settle()
        for node in cluster.nodes:
            set_flag(node, "--initial-cluster-state", "existing")
        yield cluster
        for node in cluster.nodes:
            wait_votes(cluster, node)
        cluster.settle()
        for node in cluster.nodes:
            with Client(node.endpoint, timeout=30) as client:
                assert client.get(b"k").value == b"v"
        assert len(ids(cluster.leader())) == len(cluster.nodes)


def set_flag(node: Node, flag: str, value: str) -> None:
    node.argv[node.argv.index(flag) + 1] = value


def wait_votes(cluster: Cluster, node: Node) -> None:
    wait_until(lambda: node.ready_seconds > 0)
    member = call(node, "Maintenance/Status", StatusRequest(), StatusResponse).header.member_id
    wait_until(lambda: voter(cluster.leader(), member))


def ids(node: Node) -> set[int]:
    return {member.ID for member in members(node, linearizable=False)}


def wipe(nodes: Sequence[Node]) -> None:
    for node in nodes:
        node.kill()
    for node in nodes:
        shutil.rmtree(node.data_dir)


def test_each_member_is_replaced_in_turn(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        initial_members = ids(cluster.leader())
        for node in cluster.nodes:
            wipe([node])
            node.start()
            wait_votes(cluster, node)
        assert ids(cluster.leader()).isdisjoint(initial_members)


def test_two_of_five_join_at_once(tmp_path: Path) -> None:
    with running(tmp_path, 5) as cluster:
        lost = [cluster.leader(), cluster.followers()[0]]
        wipe(lost)
        cluster.start(lost)


def test_a_member_joins_while_another_of_five_is_down(tmp_path: Path) -> None:
    with running(tmp_path, 5) as cluster:
        lost, down, *_ = cluster.followers()
        down.stop()
        wipe([lost])
        lost.start()
        wait_votes(cluster, lost)
        down.start()


def test_a_cluster_grows(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        cluster.start([cluster.new_node("n3"), cluster.new_node("n4")])


@pytest.mark.parametrize("point", ["removed", "added"])
def test_a_crash_between_the_steps(tmp_path: Path, point: str) -> None:
    with running(tmp_path) as cluster:
        node = cluster.followers()[0]
        wipe([node])
        node.env |= {
            failpoint.VARIABLE: f"supervisor:{point}:1",
            failpoint.FOLDER_VARIABLE: str(tmp_path),
        }
        node.begin()
        assert node.wait_end() == -9
        node.start()


def test_joining_needs_no_login(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        node = cluster.followers()[0]
        with Client(f"http://{cluster.leader().address}", timeout=30) as client:
            client.user_add("root", "secret")
            client.user_grant_role("root", "root")
            client.auth_enable()
        wipe([node])
        node.start()
        with Client(cluster.endpoints, timeout=30, user="root", password="secret") as client:
            client.auth_disable()


def test_without_a_quorum_a_member_waits_until_it_is_back(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        lost, down, survivor = cluster.nodes
        before = ids(survivor)
        down.kill()
        wipe([lost])
        lost.begin()
        lost.wait_line(f"joining needs a quorum, but {survivor.peer_url} has no leader")
        assert ids(survivor) == before
        assert not (lost.data_dir / "member" / "identity.json").exists()
        down.start()


def test_two_of_three_wait_until_the_survivor_is_recovered(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        survivor, lost = cluster.leader(), cluster.followers()
        wipe(lost)
        for node in lost:
            node.begin()
        for node in lost:
            node.wait_line("has no leader")
        survivor.stop()
        lost[0].wait_line("no other member responds")
        subprocess.run([*CLI, "recover", "--yes", survivor.data_dir], check=True, env=survivor.env)
        survivor.start()


def test_a_running_member_is_not_replaced(tmp_path: Path) -> None:
    """A pod was started again elsewhere, although the first one still runs."""
    with running(tmp_path, 3, "--election-timeout=20000") as cluster:  # None seems to be silent.
        first = cluster.nodes[0]
        before = ids(first)
        twin = MemberNode(tmp_path / "twin", *first.argv[first.argv.index("--name") :])
        set_flag(twin, "--listen-peer-urls", f"http://127.0.0.1:{free_ports(1)[0]}")
        twin.begin()
        try:
            twin.wait_line(f"still hears from member {cluster.status(first).header.member_id:x}")
        finally:
            twin.stop()
        assert ids(first) == before


def test_another_cluster_at_a_members_address_is_not_joined(tmp_path: Path) -> None:
    """The name of a member leads to an address that now belongs to an unrelated server."""
    with running(tmp_path, 1) as other:
        alias = other.nodes[0].peer_url.replace("127.0.0.1", "localhost")
        node = other.new_node("lost")
        other.nodes.remove(node)
        set_flag(node, "--initial-cluster", f"lost={node.peer_url},peer={alias}")
        node.begin()
        try:
            node.wait_line("no other member responds")
        finally:
            node.stop()
