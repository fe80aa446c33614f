"""Replaces a cluster machine by machine with an empty one, and follows the errors' advice."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.client.client import Client
from kvnode.server.bootstrap.identity import NEW_CLUSTER, maybe_route
from tests.cluster.recovery.runbook import BLOCKS
from tests.cluster.versions.upgrades import refused
from tests.support.servers.cluster import Cluster, MemberNode, serving
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=15)


def reinstall(node: MemberNode, token: str) -> None:
    node.kill()
    shutil.rmtree(node.data_dir)
    node.argv.append(f"--initial-cluster-token={token}")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """The old members are gone. Two new ones were refused, and the last one waits for them."""
    with serving(Cluster(tmp_path, 3)) as made:
        with Client(made.endpoints, timeout=30) as client:
            client.put("old", "")
        *others, last = made.nodes
        for node in others:
            reinstall(node, "second")
            refused(node, NEW_CLUSTER)
        reinstall(last, "second")
        last.begin()
        wait_until(lambda: maybe_route(last.peer_url), "the peer port")
        yield made


def check_is_new(cluster: Cluster) -> None:
    for node in cluster.nodes:
        with Client(node.endpoint, timeout=30) as client:
            client.put("new", "")
            assert not client.get("old")


def test_a_member_of_a_rebuilt_cluster_is_refused(cluster: Cluster) -> None:
    """The refusal holds until its file is deleted."""
    (command,) = BLOCKS["A member of a rebuilt cluster is refused"]
    for node in cluster.nodes[:2]:
        words = [word.replace("/var/lib/kvnode", str(node.data_dir)) for word in command.split()]
        refused(node, "is still refused: an earlier start found")
        refused(node, f"delete {words[-1]}, and start again")
        assert "acknowledged writes" not in "".join(node.tail)
        subprocess.run(words, check=True)
        node.start()
    check_is_new(cluster)


def test_an_unused_token_is_accepted(cluster: Cluster) -> None:
    for node in cluster.nodes[:2]:
        node.argv.append("--initial-cluster-token=third")
    reinstall(cluster.nodes[2], "third")
    cluster.start()
    check_is_new(cluster)
