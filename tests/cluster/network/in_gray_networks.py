"""Tests faults that leave a link half working: a wrong MTU, and a firewall before one port.

pytest does not collect this file. test_networks runs each test in its own network namespace. The
tests print their times, which depend on the machine.
"""

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import grpc
import pytest

from kvnode.proto import rpc_pb2 as rpcpb
from tests.cluster.network.in_slow_networks import three
from tests.support.config import TIMINGS
from tests.support.faults.netns import Net, shared_net
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

LARGE = 2000  # bytes of a value that fills a packet
HEAL_SECONDS_MAX = 40  # only ends a test that hangs


@pytest.fixture
def net() -> Net:
    return shared_net()


def try_put(node: Node, size: int) -> bool:
    request = rpcpb.PutRequest(key=b"k", value=bytes(size)).SerializeToString()
    with grpc.insecure_channel(node.address) as channel:
        try:
            channel.unary_unary("/etcdserverpb.KV/Put")(request, timeout=0.5)
        except grpc.RpcError:
            return False
    return True


def wait_for_writes(nodes: Sequence[Node]) -> None:
    """Writes small and large values through all `nodes` at once, until each has taken both."""

    def write(node: Node) -> None:
        wait_until(lambda: try_put(node, 1) and try_put(node, LARGE), "writes", HEAL_SECONDS_MAX)

    with ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(write, nodes))


def is_healthy(node: Node) -> bool:
    with closing(HTTPConnection(node.address, timeout=60)) as connection:
        connection.request("GET", "/health")
        return connection.getresponse().status == 200


def break_mtu(net: Net, cluster: Cluster, node: Node, outgoing: bool, incoming: bool) -> None:
    wait_for_writes(cluster.nodes)
    bad = cluster.nodes.index(node)
    for other in set(range(len(cluster.nodes))) - {bad}:
        if outgoing:
            net.drop_large(bad, other)
        if incoming:
            net.drop_large(other, bad)


def replace_leader(
    net: Net, cluster: Cluster, outgoing: bool = True, incoming: bool = True
) -> None:
    """The bad member loses its leadership for good, fails /health, and returns after the repair."""
    with serving(cluster):
        bad, others = cluster.leader(), cluster.followers()
        break_mtu(net, cluster, bad, outgoing, incoming)
        begun = time.monotonic()
        if outgoing:
            assert not try_put(bad, LARGE)  # now it has the longest log
        wait_for_writes(others)
        print(f"\nwrites resumed after {time.monotonic() - begun:.1f} s")
        term = cluster.status(others[0]).raftTerm
        (bad if outgoing else others[0]).wait_line("check the MTU")
        wait_until(lambda: not cluster.status(bad).leader, "the bad member has no leader")
        assert not is_healthy(bad) and all(map(is_healthy, others))
        net.restore()
        wait_for_writes(cluster.nodes)
        assert cluster.status(bad).raftTerm == term and is_healthy(bad)


def test_a_wrong_mtu_at_the_leader(net: Net, tmp_path: Path) -> None:
    replace_leader(net, three(net, tmp_path))


def test_a_wrong_mtu_at_the_leader_with_tls(net: Net, tmp_path: Path) -> None:
    replace_leader(net, three(net, tmp_path, tls=True))


def test_a_wrong_mtu_from_the_leader_of_five(net: Net, tmp_path: Path) -> None:
    replace_leader(net, Cluster(tmp_path, 5, hosts=net.hosts), incoming=False)


def test_a_wrong_mtu_towards_the_leader(net: Net, tmp_path: Path) -> None:
    """The leader notices nothing, because the forwarded writes never arrive."""
    replace_leader(net, three(net, tmp_path), outgoing=False)


def test_a_wrong_mtu_with_the_timers_of_k3s(net: Net, tmp_path: Path) -> None:
    heartbeat, election = TIMINGS["k3s"]
    flags = f"--heartbeat-interval={heartbeat}", f"--election-timeout={election}"
    replace_leader(net, Cluster(tmp_path, 3, *flags, hosts=net.hosts[:3]))


def test_a_wrong_mtu_at_a_follower_causes_no_election(net: Net, tmp_path: Path) -> None:
    with serving(three(net, tmp_path)) as cluster:
        leader, (bad, good) = cluster.leader(), cluster.followers()
        term = cluster.status(leader).raftTerm
        break_mtu(net, cluster, bad, outgoing=True, incoming=True)
        assert not try_put(bad, LARGE)
        wait_for_writes([leader, good])
        leader.wait_line("check the MTU")
        assert not is_healthy(bad)
        wait_for_writes([leader, good])
        net.restore()
        wait_for_writes([bad])
        assert cluster.status(leader).raftTerm == term


def restart_behind_a_firewall(net: Net, cluster: Cluster) -> None:
    with serving(cluster):
        leader, hidden = cluster.leader(), cluster.followers()[0]
        member = f"member {cluster.status(hidden).header.member_id:x}"
        url = hidden.flag("--listen-peer-urls")
        hidden.stop()
        leader.wait_line(f"{member} refuses connections at '{url}'")
        net.close_port(cluster.nodes.index(hidden), int(url.rpartition(":")[2]))
        hidden.begin()
        hidden.wait_line(f"can't connect to this member at '{url}'")
        leader.wait_line(f"{member} can't be reached at '{url}'")
        net.restore()
        wait_for_writes([hidden])


def test_the_server_logs_name_a_closed_port(net: Net, tmp_path: Path) -> None:
    restart_behind_a_firewall(net, three(net, tmp_path))


def test_the_server_logs_name_a_closed_port_with_tls(net: Net, tmp_path: Path) -> None:
    restart_behind_a_firewall(net, three(net, tmp_path, tls=True))
