"""A restored member forms a cluster only with members that restored the same state."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.cli.etcdctl.snapshot import restore
from kvnode.client.client import Client
from kvnode.client.reads.snapshot_download import save
from kvnode.server.bootstrap.identity import maybe_route
from tests.cluster.versions.upgrades import kvnode, refused
from tests.fuzz.fuzz_bolt_reader import with_checksum
from tests.support.clients.http_requests import ask
from tests.support.files.etcd_databases import database
from tests.support.metrics import values
from tests.support.servers.cluster import Cluster, MemberNode, serving
from tests.support.waiting import wait_until


def test_the_cluster_id_depends_on_what_is_restored(tmp_path: Path) -> None:
    def cluster_id(content: bytes, *flags: str) -> str:
        file, data = tmp_path / "s.db", tmp_path / "data"
        file.write_bytes(content)
        shutil.rmtree(data, ignore_errors=True)
        restore("restore", [str(file), f"--data-dir={data}", *flags])
        return json.loads((data / "member/identity.json").read_text())["cluster"]

    first, second = with_checksum(database(5)), with_checksum(database(6))
    ids = [
        cluster_id(first),
        cluster_id(second),
        cluster_id(first, "--at=3"),
        cluster_id(first, "--bump-revision=0"),
        cluster_id(first, "--initial-cluster-token=2"),
    ]
    assert len(set(ids)) == len(ids)
    assert cluster_id(first) == cluster_id(database(5), "--skip-hash-check") == ids[0]
    assert cluster_id(database(6) + first[-32:], "--skip-hash-check") == ids[1]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """The snapshots `old` and `new` in `tmp_path` have those values for the key k."""
    with serving(Cluster(tmp_path, 3)) as made:
        with Client(f"http://{made.leader().address}", timeout=30) as client:
            for value in ("old", "new"):
                client.put("k", value)
                save(client.snapshot(), tmp_path / value)
        yield made


def restore_with_usual_flags(node: MemberNode, snapshot: Path, *more: str) -> None:
    node.kill()
    shutil.rmtree(node.data_dir)
    names = "--name", "--data-dir", "--initial-cluster", "--initial-advertise-peer-urls"
    flags = [f"{name}={node.argv[node.argv.index(name) + 1]}" for name in names]
    restore("restore", [str(snapshot), *flags, *more])


def check_refused(node: MemberNode, by: MemberNode) -> None:
    def mismatches() -> float:
        page = ask(by.port, "GET", "/metrics")[1].decode()
        return values(page)["kvnode_cluster_id_mismatches_total", ""]

    before = mismatches()
    node.begin()
    node.wait_line("cluster ID mismatch")
    wait_until(lambda: mismatches() > before + 3)
    assert node.ready_seconds == 0
    node.kill()


@pytest.mark.slow(seconds=30)
def test_only_members_of_the_same_snapshot_form_a_cluster(cluster: Cluster, tmp_path: Path) -> None:
    first, second, third = cluster.nodes
    restore_with_usual_flags(third, tmp_path / "new")
    check_refused(third, by=first)

    for node in (first, second):
        restore_with_usual_flags(node, tmp_path / "old")
    cluster.start([first, second])
    check_refused(third, by=first)

    restore_with_usual_flags(third, tmp_path / "old")
    third.start()
    with Client(third.endpoint, timeout=30) as client:
        assert client.get("k").value == b"old"


def reinstall_two_of_three(cluster: Cluster, snapshot: Path, *flags: str) -> None:
    """Restores the cluster. Then only its first member keeps its data, and keeps running."""
    for node in cluster.nodes:
        restore_with_usual_flags(node, snapshot, *flags)
    cluster.start()
    for node in cluster.nodes[1:]:
        node.kill()
        shutil.rmtree(node.data_dir)


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("token", ["etcd-cluster", "other-member-ids"])
def test_reinstalled_members_do_not_bootstrap_beside_the_only_copy(
    cluster: Cluster, tmp_path: Path, token: str
) -> None:
    survivor, *reinstalled = cluster.nodes
    reinstall_two_of_three(cluster, tmp_path / "new", f"--initial-cluster-token={token}")
    for node in reinstalled:
        refused(node, "has already been bootstrapped")
        node.argv.append("--initial-cluster-token=new")
        refused(node, "stop all old members")
        node.argv.pop()
    survivor.stop()
    for node in reinstalled:
        refused(node, "has already been bootstrapped")
        node.argv.append("--initial-cluster-token=new")
    cluster.nodes = reinstalled
    cluster.start()


@pytest.mark.slow(seconds=15)
def test_empty_members_do_not_bootstrap_beside_an_unfinished_restore(
    cluster: Cluster, tmp_path: Path
) -> None:
    restored, empty, _ = cluster.nodes
    cluster.kill()
    restore_with_usual_flags(restored, tmp_path / "new")
    restored.begin()
    wait_until(lambda: maybe_route(restored.peer_url), "the peer port")
    shutil.rmtree(empty.data_dir)
    refused(empty, "has already been bootstrapped")
    for node in cluster.nodes[1:]:
        restore_with_usual_flags(node, tmp_path / "new")
    cluster.start(cluster.nodes[1:])
    wait_until(lambda: restored.ready_seconds)


@pytest.mark.slow(seconds=20)
def test_commands_warn_of_different_clusters(cluster: Cluster, tmp_path: Path) -> None:
    """The member with the data has no quorum, and only the empty cluster is healthy."""
    survivor, *lost = cluster.nodes
    for node in lost:
        node.kill()
    with serving(Cluster(tmp_path / "empty", 2)) as empty:
        for command in ["status"], ["endpoint", "status"], ["endpoint", "health"]:
            assert not kvnode(*command, f"--endpoints={empty.endpoints}").err
            for url in survivor.endpoint, f"http://{survivor.address}":
                said = kvnode(*command, f"--endpoints={empty.endpoints},{url}").err
                assert "belong to different clusters" in said and f"({url})" in said
    cluster.start(lost)
