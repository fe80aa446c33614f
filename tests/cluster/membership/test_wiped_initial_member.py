"""Restarts an initial member with its original flags after it has lost its data directory.

It has forgotten its votes and acknowledgements, so it must refuse to start and explain what to do.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from kvnode.client.client import Client
from tests.support.servers.cluster import Cluster, MemberNode, serving
from tests.support.servers.membership import add, remove, voter
from tests.support.waiting import wait_until

FLAGS = ("--flush-interval", "200ms")
WORDS = r"member [0-9a-f]+ has already been bootstrapped, .* is empty.*kvnode member remove"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with serving(Cluster(tmp_path, 3, *FLAGS)) as made:
        yield made


def set_state(node: MemberNode, state: str) -> None:
    node.argv[node.argv.index("--initial-cluster-state") + 1] = state


def refused(node: MemberNode) -> None:
    """Checks that the node fails to start as "new" or "existing", and leaves no state behind."""
    for state in ("new", "existing"):
        set_state(node, state)
        with pytest.raises(RuntimeError, match=WORDS):
            node.start()
        assert not (node.data_dir / "member" / "identity.json").exists()
        assert not list((node.data_dir / "member" / "wal").iterdir())


def test_a_wiped_initial_member_is_refused_with_and_without_a_leader(cluster: Cluster) -> None:
    """The member was started only once, so the start count alone cannot reveal the loss.

    The case without a leader is the dangerous one: the wiped member could form a majority with the
    remaining member.
    """
    wiped, other = cluster.followers()
    assert isinstance(wiped, MemberNode)
    ident = cluster.status(wiped).header.member_id
    published = lambda: cluster.starts(other).get(f"{ident}") == 1  # noqa: E731
    wait_until(published, "the published start count")
    with Client(cluster.endpoints, timeout=20) as client:
        for number in range(50):
            client.put(b"k/%d" % number, b"v")
    wiped.kill()
    shutil.rmtree(wiped.data_dir)
    refused(wiped)
    leader = cluster.leader()
    leader.kill()
    refused(wiped)
    with grpc.insecure_channel(other.address) as channel, pytest.raises(grpc.RpcError):
        channel.unary_unary("/etcdserverpb.KV/Range")(b"\x0a\x01k", timeout=2)
    other.kill()
    cluster.start([leader, other])
    remove(other, ident)
    ident = add(other, wiped.peer_url).member.ID
    wiped.start()
    wait_until(lambda: voter(other, ident), "the promotion")
    with Client(wiped.endpoint, timeout=20) as client:
        assert client.range(b"k/", prefix=True, count_only=True).count == 50
