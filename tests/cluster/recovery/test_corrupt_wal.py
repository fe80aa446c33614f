"""A member with a corrupt WAL stops or, with --auto-join, replaces itself."""

import shutil
from pathlib import Path
from random import Random

import pytest

from kvnode import Client
from kvnode.base import failpoint
from kvnode.base.errors import KvnodeError
from kvnode.server.bootstrap.identity import maybe_route
from kvnode.storage.disk.real_disk import RealDisk
from kvnode.storage.wal.recover import index_before_log, scan_log
from tests.cluster.versions.upgrades import files, refused
from tests.support.faults.corruption import database_file
from tests.support.faults.flipped_bits import break_page_headers, flip
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.membership import members, remove, voter
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=30)

BLOCK = 4096
ZEROS, GARBAGE = bytes(BLOCK), Random(1).randbytes(BLOCK)
FLAGS = "--flush-interval=1h", "--wal-segment-bytes=64KiB"
PUTS = 20
STOPS = "a durable WAL record can't be read back"


def write(node: Node, value_bytes: int = 200) -> None:
    with Client(node.endpoint, timeout=60) as client:
        for number in range(PUTS):
            client.put(f"k{number}", b"v" * value_bytes)


def check_keys(node: Node) -> None:
    with Client(node.endpoint, timeout=60) as client:
        found = wait_until(lambda: client.range("k", prefix=True).kvs, retry_on=KvnodeError)
    assert len(found) == PUTS


def corrupt_last_block(node: Node, content: bytes = GARBAGE) -> None:
    disk, folder = RealDisk(), str(node.data_dir / "member/wal")
    scan = scan_log(disk, folder, index_before_log(disk, folder))
    scan.close(disk)
    with open(scan.segments[-1].path, "r+b") as file:
        file.seek((scan.end - 16) // BLOCK * BLOCK)  # A record may end with zeros.
        file.write(content)


def member_id(cluster: Cluster, node: Node) -> int:
    return cluster.status(node).header.member_id


def check_replaced(cluster: Cluster, node: Node, former: int) -> None:
    wait_until(lambda: node.ready_seconds, "the start", 60)
    check_keys(node)
    wait_until(lambda: voter(cluster.leader(), member_id(cluster, node)), "the promotion")
    ids = {member.ID for member in members(node)}
    assert former not in ids and len(ids) == len(cluster.nodes)


def kill_with_two_holders(cluster: Cluster) -> None:
    """Kills all members after writes that the last one lacks."""
    for node in cluster.nodes:
        wait_until(lambda node=node: all(cluster.starts(node).values()), "the published starts")
    cluster.nodes[-1].kill()
    write(cluster.nodes[0])
    cluster.kill()


@pytest.mark.parametrize("content", [ZEROS, GARBAGE], ids=["zeros", "garbage"])
def test_a_bad_last_block_loses_no_acknowledged_write(tmp_path: Path, content: bytes) -> None:
    with serving(Cluster(tmp_path, 3, *FLAGS)) as cluster:
        victim, holder, lagging = cluster.nodes
        kill_with_two_holders(cluster)
        corrupt_last_block(victim, content)
        lagging.begin()
        refused(victim, STOPS)
        cluster.nodes.remove(victim)
        holder.start()
        wait_until(lambda: lagging.ready_seconds)
        check_keys(lagging)


def test_one_of_two_holders_waits_for_the_other(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 3, "--auto-join", *FLAGS)) as cluster:
        victim, holder, lagging = cluster.nodes
        former = member_id(cluster, victim)
        kill_with_two_holders(cluster)
        corrupt_last_block(victim)
        before = files(victim.data_dir / "member")
        lagging.begin()
        victim.begin()
        victim.wait_line(f"joining needs a quorum, but {lagging.peer_url}")
        assert files(victim.data_dir / "member") == before
        holder.start()
        check_replaced(cluster, victim, former)


def test_a_crash_at_each_step_keeps_the_old_database(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, "--auto-join", *FLAGS)
    victim = cluster.nodes[0]
    victim.argv.append(f"--wal-dir={tmp_path / 'wal'}")
    with serving(cluster):
        former = member_id(cluster, victim)
        write(victim, 8000)
        victim.stop()
        corrupt_last_block(victim)
        (tmp_path / "wal/lost+found").mkdir()
        database = database_file(victim)
        content = database.read_bytes()
        for point in "removed", "added", "replaced", "quarantine-written", "wal-discarded":
            (tmp_path / point).mkdir()
            victim.env[failpoint.VARIABLE] = f"supervisor:{point}:1"
            victim.env[failpoint.FOLDER_VARIABLE] = str(tmp_path / point)
            victim.begin()
            assert victim.wait_end() == -9
        for node in cluster.nodes[1:]:
            node.kill()
        for _ in range(2):  # Nobody can send a snapshot.
            victim.begin()
            wait_until(lambda: maybe_route(victim.peer_url), "the peer port")
            victim.kill()
        assert database.read_bytes() == content
        cluster.start()
        check_replaced(cluster, victim, former)
        wait_until(lambda: not database.exists(), "the deletion of the old database")
        assert (tmp_path / "wal/lost+found").exists()


def test_a_corrupt_database_does_not_prevent_the_replacement(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 3, "--auto-join", *FLAGS)) as cluster:
        victim = cluster.leader()
        former = member_id(cluster, victim)
        write(victim)
        victim.stop()
        corrupt_last_block(victim)
        break_page_headers(database_file(victim))
        victim.begin()
        check_replaced(cluster, victim, former)


def test_the_first_member_of_a_grown_cluster_finds_the_others(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 1, "--auto-join", *FLAGS)) as cluster:
        (victim,) = cluster.nodes
        former = member_id(cluster, victim)
        cluster.start([cluster.new_node("n1"), cluster.new_node("n2")])
        wait_until(lambda: not any(member.isLearner for member in members(victim)))
        write(victim)
        victim.stop()
        corrupt_last_block(victim)
        victim.begin()
        check_replaced(cluster, victim, former)


@pytest.mark.parametrize(
    ("token", "end", "reason"),
    [
        ("other", "stop", "belongs to cluster"),
        ("etcd-cluster", "stop", "has another store ID"),
        ("etcd-cluster", "kill", "may have other data"),
    ],
)
def test_the_only_copy_does_not_join_an_empty_cluster(
    tmp_path: Path, token: str, end: str, reason: str
) -> None:
    with serving(Cluster(tmp_path, 3, "--auto-join", *FLAGS)) as cluster:
        write(cluster.nodes[0])
        getattr(cluster, end)()
        victim = cluster.nodes.pop(0)
        corrupt_last_block(victim)
        for node in cluster.nodes:
            shutil.rmtree(node.data_dir)
            node.argv.append(f"--initial-cluster-token={token}")
        cluster.start()
        before = files(victim.data_dir / "member")
        victim.begin()
        try:
            victim.wait_line(reason)
        finally:
            victim.kill()
        assert files(victim.data_dir / "member") == before


def test_the_last_voter_stops(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 2, "--auto-join", *FLAGS)) as cluster:
        last, (other,) = cluster.leader(), cluster.followers()
        remove(last, member_id(cluster, other))
        other.wait_end()
        cluster.nodes.remove(other)
        write(last)
    corrupt_last_block(last)
    refused(last, STOPS)


def test_other_problems_stop_the_member(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 3, "--auto-join", *FLAGS)) as cluster:
        victim, other, _ = cluster.nodes
        former = member_id(cluster, victim)
        write(victim)
        victim.stop()
        cluster.nodes.remove(victim)
        wal = victim.data_dir / "member/wal"

        (wal / "notes.wal").touch()
        refused(victim, "not the name of a WAL segment")
        (wal / "notes.wal").unlink()

        corrupt_last_block(victim)
        flip(wal.with_name("identity.json"), 30, 0)
        refused(victim, "identity.json is corrupt")
        flip(wal.with_name("identity.json"), 30, 0)

        shutil.rmtree(wal)
        refused(victim, "there is no WAL")

        shutil.copytree(other.data_dir / "member/wal", wal, dirs_exist_ok=True)
        corrupt_last_block(victim)
        refused(victim, STOPS)
        assert voter(other, former)
