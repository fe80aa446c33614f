"""Clusters and clients in networks with IPv6. test_networks.py runs each in its own namespace."""

import sys
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.base.errors import RequestError
from kvnode.client.credentials import Credentials
from kvnode.client.reads.metrics_page import read_metrics
from tests.support.faults.local_addresses import add_addresses, name_hosts, remove_ipv4
from tests.support.faults.netns import run
from tests.support.files.archives import ArchiverProcess
from tests.support.servers.authority import Authority
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.migrating_cluster import MigratingCluster
from tests.support.servers.node import Node

ZONED = "[fe80::1%25eth0]"


def listen_everywhere(node: Node) -> None:
    """Replaces the host of each of the node's listeners by 0.0.0.0."""
    for flag in ("--listen-client-urls", "--listen-peer-urls", "--listen-zmq-urls"):
        url = node.flag(flag)
        scheme, port = url.partition(":")[0], url.rpartition(":")[2]
        node.argv[node.argv.index(flag) + 1] = f"{scheme}://0.0.0.0:{port}"


def kvnode(*words: str) -> str:
    return run(sys.executable, "-m", "kvnode", *words)


def test_names_with_only_ipv6_addresses_and_tls(tmp_path: Path) -> None:
    add_addresses("fd00::1")
    name_hosts(tmp_path, "fd00::1 six.test")
    cluster = Cluster(tmp_path, hosts=[("six.test", ())] * 3)
    cluster.use_mutual_tls(Authority(tmp_path))
    for node in cluster.nodes:
        listen_everywhere(node)
    remove_ipv4()
    with serving(cluster), Client(cluster.endpoints) as native:
        revision = native.put("key", "value").revision
        assert cluster.status(cluster.leader()).header.revision == revision


def test_link_local_members_and_a_join_with_another_spelling(tmp_path: Path) -> None:
    add_addresses("fe80::1")
    cluster = Cluster(tmp_path, 2, hosts=[(ZONED, ())] * 3)
    with serving(cluster), Client(cluster.endpoints) as client:
        joining = cluster.new_node("n2")
        other_spelling = joining.peer_url.replace("fe80::1", "FE80:0:0:0:0:0:0:01")
        client.member_add([other_spelling])
        with pytest.raises(RequestError, match="Peer URLs already exists"):
            client.member_add([joining.peer_url], learner=True)
        joining.start()
        with Client(f"http://{joining.address}") as over_grpc:
            over_grpc.put("key", "value")
        assert [other_spelling] in [member.peer_urls for member in client.member_list().members]


def test_certificates_are_checked_without_the_zone(tmp_path: Path) -> None:
    add_addresses("fe80::1")
    authority = Authority(tmp_path)
    own = authority.member(hosts=["fe80::1"])
    flags = [*authority.peer_flags(own), f"--cert-file={own.cert}", f"--key-file={own.key}"]
    cluster = Cluster(tmp_path, 2, *flags, hosts=[(ZONED, ())] * 2, scheme="https")
    for node in cluster.nodes:
        node.argv = [word.replace("http://", "https://") for word in node.argv]
        listen_everywhere(node)
    remove_ipv4()
    with serving(cluster):
        url, cacert = f"https://{cluster.nodes[0].address}", str(authority.root.cert)
        assert kvnode("put", "key", "value", f"--endpoints={url}", f"--cacert={cacert}") == "OK\n"
        assert read_metrics(url, Credentials(cacert), 60, "etcd_server_has_leader")


def test_an_ipv4_client_keeps_its_plain_address(tmp_path: Path) -> None:
    add_addresses("10.99.0.1")
    Path("/proc/sys/net/ipv6/bindv6only").write_text("1")
    (node,) = Cluster(tmp_path, 1, hosts=[("10.99.0.1", ())]).nodes
    listen_everywhere(node)
    with node:
        for scheme, port in (("http", node.port), ("tcp", node.zmq_port)):
            for host in ("10.99.0.1", "[::1]"):
                with Client(f"{scheme}://{host}:{port}") as client:
                    client.put("key", "value")
        history = kvnode("history", "key", f"--endpoints={node.endpoint}")
    assert history.count("10.99.0.1") == history.count("::1") == 2
    assert "ffff" not in history + "".join(node.tail)


def test_the_tools_with_a_link_local_endpoint(tmp_path: Path) -> None:
    add_addresses("fe80::1")
    node = Node(tmp_path / "data", host=ZONED)
    archiver = ArchiverProcess(tmp_path / "archive", node.address)
    archiver.argv[-1] = "--listen-metrics=0.0.0.0:2381"
    remove_ipv4()
    with node, archiver:
        assert read_metrics(f"http://{ZONED}:2381", Credentials(), 60, "kvnode_archive_lag_seconds")
        for url in (node.endpoint, f"http://{node.address}"):
            kvnode("bench", "put", "--clients=1", "--duration=200ms", f"--endpoints={url}")


def test_a_migration(tmp_path: Path) -> None:
    add_addresses("fd00::1")
    cluster = MigratingCluster(tmp_path, host="[fd00::1]")
    remove_ipv4()
    with cluster:
        cluster.follow()
        cluster.finish()
        cluster.check_moved()
