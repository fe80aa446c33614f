"""A member catches up with a leader that is not in its own member table yet."""

from pathlib import Path

import pytest

from kvnode.client.client import Client
from tests.support.servers.cluster import Cluster, MemberNode, serving
from tests.support.servers.membership import add, voter
from tests.support.waiting import wait_until


def add_leader(cluster: Cluster, name: str) -> MemberNode:
    """Adds a member and makes it the leader."""
    leader, node = cluster.leader(), cluster.new_node(name)
    member = add(leader, node.peer_url).member.ID
    node.start()
    wait_until(lambda: voter(leader, member))
    with Client(f"http://{cluster.leader().address}", timeout=30) as client:
        client.move_leader(member)
    return node


@pytest.mark.slow(seconds=30)
def test_a_member_was_down_while_the_leader_was_added(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 3, "--strict-reconfig-check=false")) as cluster:
        absent = cluster.followers()[0]
        absent.stop()
        add_leader(cluster, "n3")
        absent.start()


@pytest.mark.slow(seconds=45)
def test_a_new_member_applies_the_log_from_before_the_leader_was_added(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 2)) as cluster:
        with Client(cluster.endpoints, timeout=30) as client:
            for _ in range(40):
                client.put(b"k", bytes(1 << 20))
        leader = add_leader(cluster, "n2")
        late = cluster.new_node("n3")
        member = add(leader, late.peer_url).member.ID
        late.start()
        wait_until(lambda: voter(leader, member))
