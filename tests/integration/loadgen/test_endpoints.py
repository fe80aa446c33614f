"""The endpoints of a target must belong to one cluster."""

import shutil
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.base.errors import CallerError
from kvnode.loadgen.prefix_sandbox import PrefixSandbox
from kvnode.loadgen.target import Target, check_endpoints
from kvnode.loadgen.workload import read_workload
from tests.integration.loadgen.loads import errors, limited_user, needs_etcd, url
from tests.support.servers.cluster import Cluster, EtcdCluster, serving
from tests.support.servers.etcd import Etcd
from tests.support.servers.node import Node


def test_two_clusters_are_refused_before_any_write(
    bench: Callable[..., str], node: Node, client: Client, tmp_path: Path
) -> None:
    with Node(tmp_path) as other, Client(url(other), timeout=60) as second:
        before = client.store_identity(), second.store_identity()
        assert before[0].cluster_id == before[1].cluster_id
        for flag, way in (
            ("--endpoints ", "grpc"),
            (f"--target ok={url(node)} --target x=", "native"),
        ):
            a, b = url(node, way), url(other, way)
            said = bench(f"put --total 9 --keep-keys {flag}{a},{a},{b}", 1)
            assert "different clusters" in said and f"--target a={a} --target b={b}" in said
        assert "one protocol" in bench(f"put --endpoints {url(node)},{node.endpoint}", 1)
        assert [own.range("any").revision for own in (client, second)] == [
            identity.revision for identity in before
        ]


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("way", ["grpc", "etcd"])
def test_a_copy_with_the_same_ids_is_another_cluster(tmp_path: Path, way: str) -> None:
    kind = Etcd if needs_etcd(way) else Node
    with kind(tmp_path / "a", "--bcrypt-cost=4") as server, Client(url(server), 60) as root:
        target = limited_user(server, root)
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    with kind(tmp_path / "a") as original, kind(tmp_path / "b") as copy:
        target.urls = [url(original), url(copy)]
        with pytest.raises(CallerError, match="different clusters"):
            check_endpoints(target)
        with Client(url(copy), 60, user="root", password="pw") as root:
            assert len(root.leases().leases) == 1  # that of `limited_user`
            root.user_change_password("bob", "another")
        with pytest.raises(CallerError, match=r"authentication failed.*--target"):
            check_endpoints(target)


@pytest.mark.slow(seconds=15)
@pytest.mark.parametrize("way", ["native", "etcd"])
def test_a_user_without_root_may_list_all_members(tmp_path: Path, way: str) -> None:
    cluster = (EtcdCluster if needs_etcd(way) else Cluster)(tmp_path)
    with ExitStack() as stack:
        stack.callback(cluster.kill)
        cluster.start()
        leader = cluster.leader()
        target = limited_user(leader, stack.enter_context(Client(url(leader), 60)))
        members = [url(member, way) for member in cluster.nodes]
        for first in range(len(members)):
            target.urls = members[first:] + members[:first]
            assert check_endpoints(target)[0] is target


@pytest.mark.slow(seconds=15)
def test_an_endpoint_that_was_down_gets_no_load(node: Node, tmp_path: Path) -> None:
    late = Node(tmp_path)
    with (
        PrefixSandbox(Target(late.address, [url(late), url(node)])) as sandbox,
        late,
        Client(url(late), timeout=60) as client,
    ):
        measurement = sandbox.run(read_workload("put", total=200))
        assert client.range("any").revision == 1
    assert not errors(measurement) and f"{url(late)} got no load" in "".join(measurement.notes)
    assert sandbox.target.name == node.address and late.address not in sandbox.about


@pytest.mark.slow(seconds=10)
def test_a_learner_gets_no_load(bench: Callable[..., str], tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 1)) as cluster, Client(cluster.endpoints, 60) as client:
        voter = cluster.leader()
        learner = cluster.new_node("learner")
        client.member_add([learner.peer_url], learner=True)
        learner.start()
        for way in "grpc", "native":
            endpoints = f"{url(learner, way)},{url(voter, way)}"
            said = bench(f"put --total 50 --slo errors<=0% --endpoints {endpoints}")
            assert f"{url(learner, way)} got no load, because it is a learner" in said
