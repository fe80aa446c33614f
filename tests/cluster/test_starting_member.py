"""The metrics port of a member that does not serve clients yet."""

import select
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.clients.http_requests import ask
from tests.support.servers.cluster import Cluster, EtcdCluster
from tests.support.servers.etcd import find, why_missing
from tests.support.servers.node import Node
from tests.support.servers.process import Server, free_ports
from tests.support.waiting import wait_until

PROBES = ("/livez", "/health?serializable=true", "/health", "/readyz")


def add_metrics_port(node: Server) -> int:
    (port,) = free_ports(1)
    node.argv.append(f"--listen-metrics-urls=http://127.0.0.1:{port}")
    return port


def page(port: int, path: str) -> str:
    status, body = ask(port, "GET", path)
    return f"{status} {body.decode().strip()}"


def wait_for_reason(port: int, reason: str) -> None:
    wait_until(lambda: reason in page(port, "/readyz"), reason, retry_on=ConnectionError)


@contextmanager
def restarted_alone(cluster: Cluster) -> Iterator[int]:
    """Runs the cluster once, and then only its first member. Yields that one's metrics port."""
    try:
        cluster.start()
        cluster.kill()
        port = add_metrics_port(cluster.nodes[0])
        cluster.nodes[0].begin()
        wait_until(lambda: ask(port, "GET", "/livez"), retry_on=ConnectionError)
        yield port
    finally:
        cluster.kill()


def assert_only_live(port: int) -> None:
    assert [ask(port, "GET", path)[0] for path in PROBES] == [200, 200, 503, 503]
    assert "RAFT NO LEADER" in page(port, "/health")
    assert "\netcd_server_has_leader 0" in page(port, "/metrics")


@pytest.mark.parametrize("gateways", [1, 4])
def test_a_member_that_restarts_without_a_quorum_can_be_watched(
    tmp_path: Path, gateways: int
) -> None:
    cluster = Cluster(tmp_path, 2, env={"KVNODE_GATEWAYS": str(gateways)})
    first, second = cluster.nodes
    with restarted_alone(cluster) as port, socket.socket() as early_client:
        early_client.connect(("127.0.0.1", first.port))
        early_client.sendall(b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n")
        wait_for_reason(port, "this member is not ready: it waits for a quorum")
        assert_only_live(port)
        assert page(port, "/version").startswith("200")
        assert page(port, "/members").startswith("503 this member is not ready")
        assert not select.select([early_client], [], [], 0)[0], "the client port is served"

        second.start()
        wait_until(lambda: page(port, "/readyz") == "200 ok")
        wait_until(lambda: page(port, "/members").startswith("200"))  # maybe on another gateway
        assert early_client.recv(12) == b"HTTP/1.1 200"


@pytest.mark.slow  # etcd's /readyz waits for its request timeout
@pytest.mark.skipif(find("etcd") is None, reason=why_missing())
def test_etcd_answers_in_the_same_way(tmp_path: Path) -> None:
    with restarted_alone(EtcdCluster(tmp_path, 2)) as port:
        assert_only_live(port)


def test_a_member_that_verifies_its_database_can_be_watched(tmp_path: Path) -> None:
    pause = tmp_path / "pause"
    env = {"KVNODE_TEST_SCRUB_PAUSE_FILE": str(pause), "KVNODE_TEST_SCRUB_START_SECONDS": "600"}
    node = Node(tmp_path / "data", env=env)
    port = add_metrics_port(node)
    with node:
        node.stop()
        pause.touch()
        node.begin()
        wait_for_reason(port, "this member is not ready: it is opening its database")
        assert_only_live(port)
        pause.unlink()
        wait_until(lambda: page(port, "/readyz") == "200 ok")
