"""Members whose disks fill up report it at once, keep running, and recover by themselves."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from kvnode.base.limits import MIB
from kvnode.client.client import Client
from tests.faults.disk.disk_faults import fill, small_disk, why_not
from tests.support.faults.corruption import page
from tests.support.faults.full_disk import health, put_until_full
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import Node
from tests.support.servers.node_storage import metric
from tests.support.waiting import wait_until

FULL = "NOSPACE: the disk is full"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three members with a disk each. At the end, no process may have been restarted."""
    if reason := why_not("mount"):
        pytest.skip(reason)
    with ExitStack() as stack:
        folders = {
            n: stack.enter_context(small_disk(tmp_path / str(n), 192)) / "data" for n in range(3)
        }
        made = stack.enter_context(
            serving(Cluster(tmp_path, 3, "--wal-segment-bytes=4MiB", folders=folders))
        )
        pids = [node.process_ids() for node in made.nodes]
        yield made
        assert [node.process_ids() for node in made.nodes] == pids


def assert_refuses(node: Node, reason: str) -> None:
    wait_until(lambda: health(node) == reason, "the report")
    assert metric(node, "kvnode_disk_full") == (reason == FULL)
    assert page(node, "/livez").startswith("200")
    with Client(f"http://{node.address}") as client, pytest.raises(RequestError) as refused:
        client.put(b"refused", timeout=60)
    assert refused.value.code == Code.NO_SPACE


def assert_recovers(cluster: Cluster) -> None:
    wait_until(lambda: not any(map(health, cluster.nodes)), "the all-clear")
    for node in cluster.nodes:
        with Client(f"http://{node.address}", timeout=60) as client:
            client.put(b"accepted")


@pytest.mark.slow(seconds=40)
def test_a_full_follower_refuses_and_catches_up_later(cluster: Cluster) -> None:
    leader, follower = cluster.leader(), cluster.followers()[0]
    filler = fill(follower.data_dir.parent, 0)
    assert_refuses(follower, FULL)
    with Client(leader.endpoint, timeout=60) as client:
        for number in range(30):  # more than the follower's WAL can take
            client.put(b"k/%d" % number, bytes(MIB))
    assert_refuses(follower, FULL)
    assert not health(leader)
    with Client(f"http://{leader.address}", timeout=60) as client:
        with pytest.raises(RequestError, match=rf"\({follower.flag('--name')}\) has a full disk"):
            client.member_remove(client.status().leader)
        client.put(b"accepted")
    filler.unlink()
    assert_recovers(cluster)


@pytest.mark.slow(seconds=60)
def test_a_quorum_keeps_its_room_to_delete(cluster: Cluster) -> None:
    """The leader's disk is larger than the others."""
    leader, followers = cluster.leader(), cluster.followers()
    for node in followers:
        fill(node.data_dir.parent, 100 * MIB)
    with Client(leader.endpoint, timeout=60) as client:
        stored = put_until_full(client, 10, 150_000)
        assert_refuses(leader, "NOSPACE: too many disks are full")
    assert_refuses(followers[0], FULL)
    with Client(f"http://{followers[0].address}", timeout=60) as client:
        deleted = client.delete(b"k", prefix=True)
        assert deleted.deleted == stored
        client.compact(deleted.header.revision, physical=True)
    assert_recovers(cluster)


@pytest.mark.slow(seconds=90)
def test_a_member_that_has_filled_its_disk_catches_up_after_a_compaction(tmp_path: Path) -> None:
    """The others have larger disks. The member could never apply their puts before their delete."""
    if reason := why_not("mount"):
        pytest.skip(reason)
    with (
        small_disk(tmp_path, 128) as disk,
        serving(
            Cluster(tmp_path, 3, "--wal-segment-bytes=4MiB", folders={0: disk / "data"})
        ) as cluster,
    ):
        small, large, _ = cluster.nodes
        with Client(large.endpoint, timeout=60) as client:
            for number in range(150):
                client.put(b"k/%d" % number, bytes(MIB))
            assert_refuses(small, FULL)
            small.kill()
            fill(disk, 0)
            small.begin()  # This start is too early, and must not use up the reserve.
            small.wait_line("is the leader")
            small.kill()
            client.compact(client.delete(b"k/", prefix=True).header.revision, physical=True)
            client.put(b"last", b"kept")
        (disk / "more").mkdir()
        fill(disk / "more", 0)
        small.start()
        with Client(small.endpoint, timeout=60) as client:
            assert client.get(b"last").value == b"kept"
        assert_recovers(cluster)
