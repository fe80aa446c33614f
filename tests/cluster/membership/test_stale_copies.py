"""A stale data directory never votes or acknowledges while another member can detect it."""

import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.client.client import Client
from kvnode.config.node_config import Config
from kvnode.server.bootstrap.identity import open_identity
from kvnode.server.process import NodeLayout
from kvnode.storage.disk.files import read_numbers
from tests.support.servers.cluster import Cluster
from tests.support.servers.membership import remove
from tests.support.servers.node import CLI, Node
from tests.support.waiting import wait_until

OLD = "is an older copy: it was started"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path, 3)
    try:
        made.start()
        yield made
    finally:
        made.kill()


def put(node: Node, value: bytes) -> None:
    with Client(node.endpoint, timeout=60) as client:
        client.put(b"k", value)


def get(node: Node) -> bytes:
    with Client(node.endpoint, timeout=60) as client:
        return client.range(b"k").kvs[0].value


def copy_of(node: Node, target: Path) -> Path:
    node.stop()
    return Path(shutil.copytree(node.data_dir, target))


def copy_while_running(node: Node, target: Path) -> None:
    node.signal_processes(signal.SIGSTOP, "")
    shutil.copytree(node.data_dir / "member", target / "member")
    node.signal_processes(signal.SIGCONT, "")


def put_back(node: Node, copy: Path, unseen_starts: int = 0) -> None:
    """Replaces the node's directory. The copy has been started without reaching any member."""
    shutil.rmtree(node.data_dir)
    shutil.copytree(copy, node.data_dir)
    config = Config(name=node.argv[node.argv.index("--name") + 1])
    for _ in range(unseen_starts):
        open_identity(config, NodeLayout(str(node.data_dir), ""))


def refuse(old: Node, words: str, *others: Node) -> None:
    """Starts `old` at the same time as the `others`, which never get a quorum from it."""
    for node in others:
        node.begin()
    with pytest.raises(RuntimeError, match=words):
        old.start()


@pytest.mark.slow(seconds=20)
def test_an_acknowledged_write_survives_a_stale_copy(cluster: Cluster, tmp_path: Path) -> None:
    """Only `a` and the original of `c` have the write. `b` knows of the later start of `c`."""
    a, b, c = cluster.nodes
    put(c, b"old")
    copy = copy_of(c, tmp_path / "copy")
    c.start()
    ident = str(cluster.status(c).header.member_id)
    wait_until(lambda: cluster.starts(b).get(ident) == 2, "b knows of the start")
    b.stop()
    put(c, b"new")
    a.kill()
    c.kill()
    put_back(c, copy, unseen_starts=20)
    refuse(c, OLD, b)
    refuse(c, f"is fenced off: .*{OLD}")
    put_back(c, copy)  # as if it had crashed before it could remember
    refuse(c, OLD)
    a.start()
    assert get(b) == b"new"


@pytest.mark.slow(seconds=30)
def test_one_member_that_knows_is_enough(cluster: Cluster, tmp_path: Path) -> None:
    """`b` was down for the later start, and would give the copy a quorum.

    `a` loses power before a flush, so its member table starts out empty.
    """
    a, b, c = cluster.nodes
    put(c, b"old")
    copy = copy_of(c, tmp_path / "copy")
    b.stop()
    c.start()
    put(c, b"new")
    original = copy_of(c, tmp_path / "original")
    a.kill()
    for node in (a, b):
        node.argv += ["--election-timeout", "5000"]
    c.argv += ["--election-timeout", "20000"]  # `a` has this long to start
    put_back(c, copy, unseen_starts=3)
    refuse(c, OLD, b, a)
    put_back(c, original)  # The copy has not displaced it.
    c.start()
    assert [get(node) for node in cluster.nodes] == [b"new"] * 3


@pytest.mark.slow(seconds=20)
def test_a_copy_that_runs_elsewhere_does_not_displace_the_member(
    cluster: Cluster, tmp_path: Path
) -> None:
    a, b, c = cluster.nodes
    put(c, b"old")
    known = [node.data_dir / "member" / "known-starts" for node in (a, b)]
    wait_until(lambda: all(len(read_numbers(path)) == 4 for path in known), "all starts are known")
    before = [path.read_text() for path in known]
    clone = Cluster(tmp_path / "elsewhere", 3).nodes[2]
    copy_while_running(c, clone.data_dir)
    clone.argv += ["--election-timeout", "500"]
    try:
        clone.begin()
        wait_until(lambda: sum("established TCP" in s for s in clone.tail) >= 2, "the copy runs")
        time.sleep(3)  # Nothing shows that its frames have no effect.
    finally:
        clone.kill()
    put(c, b"new")
    assert [path.read_text() for path in known] == before


@pytest.mark.slow(seconds=20)
def test_a_copy_that_only_the_leader_can_expose_stays_refused(
    cluster: Cluster, tmp_path: Path
) -> None:
    """The copy has the latest start, but lacks entries that the member has acknowledged."""
    leader, (old, other) = cluster.leader(), cluster.followers()
    copy_while_running(old, tmp_path / "copy")
    put(leader, b"new")
    cluster.settle()
    old.kill()
    put_back(old, tmp_path / "copy")
    old.begin()
    assert old.wait_end() == 1
    cluster.kill()
    refuse(old, "is fenced off: this member acknowledged entry", other)


@pytest.mark.slow(seconds=20)
def test_recover_does_not_count_a_stale_copy_for_a_quorum(cluster: Cluster, tmp_path: Path) -> None:
    _, b, c = cluster.nodes
    copy = copy_of(c, tmp_path / "copy")
    c.start()
    ident = str(cluster.status(c).header.member_id)
    wait_until(lambda: cluster.starts(b).get(ident) == 2, "b knows of the start")
    b.stop()
    put(c, b"new")
    printed = subprocess.check_output(
        [*CLI, "recover", copy, b.data_dir, "--yes", "--force"], text=True, env=b.env, timeout=60
    )
    assert f"{copy} is an older copy" in printed
    assert "Lost: any writes that they acknowledged" in printed


@pytest.mark.slow(seconds=20)
def test_a_directory_of_an_earlier_cluster_fences_off_only_itself(
    cluster: Cluster, tmp_path: Path
) -> None:
    """The cluster is bootstrapped again with the same flags, so it has the same ids."""
    a, b, c = cluster.nodes

    def all_know_each_other() -> bool:
        return all(list(cluster.starts(node).values()) == [1] * 3 for node in cluster.nodes)

    wait_until(all_know_each_other, "the starts are known")
    copy = copy_of(c, tmp_path / "copy")
    cluster.kill()
    for node in cluster.nodes:
        shutil.rmtree(node.data_dir)
    cluster.start()
    wait_until(all_know_each_other, "the starts are known")
    c.stop()
    put_back(c, copy)
    c.argv += ["--heartbeat-interval", "2000", "--election-timeout", "20000"]  # it speaks last
    refuse(c, OLD)
    put(a, b"new")
    assert get(b) == b"new"


@pytest.mark.slow(seconds=20)
def test_other_refusals_hold_when_no_member_is_reachable(cluster: Cluster) -> None:
    leader, (removed, wiped) = cluster.leader(), cluster.followers()
    ident = str(cluster.status(wiped).header.member_id)
    wait_until(lambda: cluster.starts(leader).get(ident) == 1, "the published start")
    remove(leader, cluster.status(removed).header.member_id)
    assert removed.wait_end() == 0
    wiped.kill()
    shutil.rmtree(wiped.data_dir)
    refuse(wiped, "has already been bootstrapped")
    leader.kill()
    refuse(wiped, "has already been bootstrapped")
    removed.begin()
    assert removed.wait_end() == 0
    removed.wait_line("permanently removed from the cluster")
