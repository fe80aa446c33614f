"""Tests recovery from a permanent loss of quorum, where one survivor continues alone."""

import shutil
import subprocess
from pathlib import Path

import pytest

from kvnode.base.errors import CompactedError
from kvnode.client.client import Client
from kvnode.server.bootstrap.identity import fence_off
from kvnode.server.process import NodeLayout
from tests.support.servers.cluster import Cluster, checked
from tests.support.servers.membership import add, members, remove, votes
from tests.support.servers.node import CLI, Node
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until


def recover(cluster: Cluster, *words: str, answer: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*CLI, "recover", *words],
        input=answer,
        capture_output=True,
        text=True,
        timeout=60,
        env=cluster.nodes[0].env,
    )


def fill(cluster: Cluster, count: int) -> None:
    with Client(cluster.endpoints, timeout=20) as client:
        for number in range(count):
            client.put(b"k/%03d" % number, b"v")


def check_no_revision_is_reused(node: Node, seen: int) -> None:
    """A client has seen the revision `seen`, and resumes its watch."""
    with Client(node.endpoint, timeout=20) as client:
        assert client.put(b"again", b"1").header.revision > seen
        with pytest.raises(CompactedError), client.watch(b"k", start_revision=seen + 1) as watch:
            next(iter(watch))


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("how", ["recover", "flag"])
def test_the_revisions_of_lost_writes_are_not_reused(tmp_path: Path, how: str) -> None:
    with checked(Cluster(tmp_path, 3)) as cluster:
        cluster.start()
        fill(cluster, 1)
        cluster.settle()
        survivor = cluster.followers()[0]
        survivor.kill()
        fill(cluster, 50)
        cluster.kill()
        if how == "flag":
            survivor.argv.append("--force-new-cluster")
        else:
            assert recover(cluster, str(survivor.data_dir), "--yes").returncode == 0
        cluster.nodes[:] = [survivor]
        survivor.start()
        check_no_revision_is_reused(survivor, 52)
        joining = cluster.new_node("n3")  # It gets the same state from the log.
        add(survivor, joining.peer_url)
        joining.start()
        check_no_revision_is_reused(joining, 52)


@pytest.mark.slow(seconds=20)
def test_a_removed_member_is_not_recovered(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2)
    try:
        cluster.start()
        removed = cluster.leader()  # Only a leader is sure to have its removal in its log.
        (remaining,) = cluster.followers()
        remove(removed, cluster.status(removed).header.member_id)
        removed.wait_end()
        remaining.stop()

        def check_refused(reason: str) -> None:
            result = recover(cluster, str(removed.data_dir), "--yes", "--force")
            assert result.returncode == 1 and reason in result.stderr
            assert "snapshot save --data-dir" in result.stderr and not result.stdout

        check_refused("it is fenced off")
        fence_off(NodeLayout(str(removed.data_dir)), why="")  # as if it was killed before that
        check_refused("was removed from its cluster, or had not finished joining")
        assert recover(cluster, str(remaining.data_dir), "--yes", "--force").returncode == 0
    finally:
        cluster.kill()


@pytest.mark.slow(seconds=30)
def test_survivor_continues_and_old_members_are_rejected(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, "--flush-interval", "200ms")
    first, survivor, last = cluster.nodes
    try:
        cluster.start()
        fill(cluster, 50)
        cluster.settle()
        cluster.kill()
        path = str(survivor.data_dir)
        result = recover(cluster, path, answer="n\n")
        assert result.returncode == 5 and "Lost: any writes that they" in result.stdout
        unattended = recover(cluster, path, answer="")
        assert unattended.returncode == 5 and "pass --yes" in unattended.stderr
        two = recover(cluster, path, str(first.data_dir), "--yes")
        assert two.returncode == 128 and "a quorum: nothing is lost" in two.stderr
        typo = recover(cluster, path, f"{first.data_dir}x", "--yes")
        assert typo.returncode == 1 and "leave that directory out" in typo.stderr
        result = recover(cluster, path, "--yes")
        assert result.returncode == 0, result.stderr
        survivor.start()
        with Client(survivor.endpoint, timeout=20) as client:
            assert client.get(b"k/049").value == b"v"
            client.put(b"again", b"1")
        assert [m.name for m in members(survivor)] == ["n1"]
        for old in (first, last):
            with pytest.raises(RuntimeError, match="permanently removed from the cluster"):
                old.start()
        cluster.nodes[:] = [survivor]
        joining = cluster.new_node("n3")
        add(survivor, joining.peer_url)
        joining.start()
        wait_until(lambda: votes(survivor, "n3"))
        cluster.settle()
        cluster.stop()
        cluster.fsck()
    finally:
        for node in {first, survivor, last, *cluster.nodes}:
            node.kill()


@pytest.mark.slow
def test_other_survivors_are_fenced_off(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 5, "--flush-interval", "200ms")
    try:
        cluster.start()
        fill(cluster, 20)
        cluster.settle()
        behind = cluster.followers()[0]
        behind.kill()
        fill(cluster, 40)
        best = cluster.followers()[1]
        cluster.kill()
        result = recover(cluster, str(behind.data_dir), str(best.data_dir), "--yes")
        assert result.returncode == 0, result.stderr
        lines = {line.split(":")[0]: line for line in result.stdout.splitlines()}
        assert lines[str(best.data_dir)].endswith("continues")
        assert lines[str(behind.data_dir)].endswith("fenced off")
        with pytest.raises(RuntimeError, match="is fenced off: the cluster was recovered"):
            behind.start()
        assert "it is fenced off" in recover(cluster, str(behind.data_dir)).stderr
        best.start()
        with Client(best.endpoint, timeout=20) as client:
            assert client.get(b"k/039") is not None
            client.put(b"again", b"1")
        best.stop()
        best.fsck()
    finally:
        cluster.kill()


@pytest.mark.slow
def test_force_new_cluster_works_as_in_etcd(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, "--flush-interval", "200ms")
    survivor = cluster.nodes[2]
    try:
        cluster.start()
        fill(cluster, 20)
        cluster.kill()
        survivor.argv.append("--force-new-cluster")
        for _ in range(2):  # a second start changes nothing
            survivor.start()
            with Client(survivor.endpoint, timeout=20) as client:
                client.put(b"again", b"1")
            assert [m.name for m in members(survivor)] == ["n2"]
            survivor.stop()
        survivor.start()
        add(survivor, f"http://127.0.0.1:{free_ports(1)[0]}")
        survivor.kill_process("consensus")  # this restart must not remove the new member
        with Client(survivor.endpoint, timeout=20) as client:
            client.put(b"again", b"2")
        assert len(members(survivor)) == 2
        survivor.stop()
        survivor.fsck()
    finally:
        cluster.kill()


@pytest.mark.slow(seconds=20)
def test_a_survivor_whose_database_is_ahead_of_its_wal_is_refused(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    survivor = cluster.nodes[2]
    wal = survivor.data_dir / "member" / "wal"
    try:
        cluster.start()
        survivor.stop()
        shutil.copytree(wal, tmp_path / "old")
        survivor.start()
        fill(cluster, 5)
        cluster.settle()
        survivor.stop()
    finally:
        cluster.kill()
    shutil.rmtree(wal)
    shutil.copytree(tmp_path / "old", wal)
    cause = "was known durable: its tail is missing"
    refused = recover(cluster, str(survivor.data_dir), "--yes")
    assert refused.returncode == 1 and cause in refused.stderr, refused
    survivor.argv.append("--force-new-cluster")
    with pytest.raises(RuntimeError, match=cause):
        survivor.start()
