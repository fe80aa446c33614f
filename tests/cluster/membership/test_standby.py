"""A distant learner never holds up the voters."""

from pathlib import Path
from urllib.parse import urlsplit

import pytest

from kvnode.client.client import Client
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.servers.cluster import Cluster, checked
from tests.support.servers.process import free_ports


@pytest.mark.slow(seconds=20)
def test_the_voters_do_not_wait_for_a_distant_learner(tmp_path: Path) -> None:
    """With a frozen link, a write or a read that waited for the learner would never end."""
    cluster, (port,) = Cluster(tmp_path), free_ports(1)
    voters, endpoints = [*cluster.nodes], cluster.endpoints
    learner = cluster.new_node("standby")
    learner.argv[learner.argv.index("--listen-peer-urls") + 1] = f"http://127.0.0.1:{port}"
    link = TcpProxy(port, round_trip=0.1, port=urlsplit(learner.peer_url).port)
    with link, checked(cluster), Client(endpoints, timeout=60) as client:
        cluster.start(voters)
        client.member_add([learner.peer_url], learner=True)
        learner.start()
        cluster.settle()
        link.freeze()
        for number in range(300):  # 30 MB are more than the link and the sockets hold
            revision = client.put(f"key/{number}", bytes(100_000)).revision
            assert client.get(f"key/{number}").mod_revision == revision
        assert cluster.status(learner).header.revision == 1
        link.thaw()
        cluster.settle()
        assert cluster.status(learner).isLearner
