"""Tests that slow links, disks and DNS make a cluster slow, and nothing worse.

pytest does not collect this file. test_networks runs each test in its own network namespace. The
tests count bytes and terms. They print their times, which depend on the machine.
"""

import contextlib
import os
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kvnode.client.client import Client
from tests.faults.disk.disk_faults import slow_disk
from tests.support.faults.name_server import NameServer
from tests.support.faults.netns import FAST, Net, shared_net
from tests.support.faults.switch import Speed
from tests.support.servers.authority import Authority
from tests.support.servers.catch_up import fill, generation, short_log_cluster
from tests.support.servers.cluster import Cluster, MemberNode, checked, serving
from tests.support.servers.membership import add
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

MB = 1_000_000
ONCE = 1.2  # times the data: this leaves room for keys and headers
HEARTBEATS = 10_000  # bytes per second, with pings and keep-alives
TIMEOUT = 150.0
NAMES = {f"n{m}.test": [Net.address(m)] for m in range(4)}


@pytest.fixture
def net() -> Net:
    shared_net().shape(FAST)
    return shared_net()


def three(net: Net, path: Path, tls: bool = False) -> Cluster:
    hosts, ca = net.hosts[:3], Authority(path)
    flags = ca.peer_flags(ca.member(hosts=[address for address, _ in hosts])) if tls else []
    return Cluster(path, 3, *flags, hosts=hosts, scheme="https" if tls else "http")


@contextlib.contextmanager
def sent_once(net: Net, cluster: Cluster, size: int, entrance: Node) -> Iterator[None]:
    """Checks that the block's `size` bytes reach each member once, without an election.

    A follower that is the `entrance` gets them twice: from the client, and from the leader.
    """
    leader, begun = cluster.leader(), time.monotonic()
    term, before = cluster.status(leader).raftTerm, [net.received_bytes(m) for m in range(3)]
    yield
    cluster.settle()
    seconds = time.monotonic() - begun
    times = [
        (net.received_bytes(m) - before[m]) / size - (node is entrance is not leader)
        for m, node in enumerate(cluster.nodes)
    ]
    print(
        f"\n{size / MB:g} MB took {seconds:.1f} s, and arrived "
        f"{', '.join(f'{seconds:.2f}' for seconds in times)} times"
    )
    assert max(times) < ONCE + seconds * HEARTBEATS / size
    assert cluster.status(leader).raftTerm == term
    assert not [line for node in cluster.nodes for line in list(node.tail) if "the disk" in line]


def import_through_each_role(net: Net, cluster: Cluster, size: int, *speeds: Speed) -> None:
    """Meanwhile another client writes, and a lease of 3 s is kept alive through a follower."""
    puts = {b"k/%06d" % n: os.urandom(10_000) for n in range(size // 10_000)}
    with serving(cluster), ThreadPoolExecutor() as pool:
        leader, follower = cluster.leader(), cluster.followers()[0]
        with Client(follower.endpoint, timeout=TIMEOUT) as other, other.lease(3) as lease:
            for speed in speeds:
                net.shape(speed)
                for entrance in (leader, follower):
                    with (
                        sent_once(net, cluster, size, entrance),
                        Client(entrance.endpoint, timeout=TIMEOUT) as client,
                    ):
                        published = pool.submit(client.publish, puts)
                        while not published.done():
                            other.put("other", "v", lease=lease.id)
                            time.sleep(0.2)
                        published.result()
                    other.delete("k/", prefix=True)


def test_large_import(net: Net, tmp_path: Path) -> None:
    import_through_each_role(net, three(net, tmp_path), 30 * MB, Speed(100), Speed(50, 80))


def test_large_import_with_tls(net: Net, tmp_path: Path) -> None:
    import_through_each_role(net, three(net, tmp_path, True), 30 * MB, Speed(100), Speed(50, 80))


def import_on_slow_disks(net: Net, path: Path, bytes_per_second: int) -> None:
    with contextlib.ExitStack() as stack:
        try:
            hosts = [
                (address, [*stack.enter_context(slow_disk(path, bytes_per_second)), *prefix])
                for address, prefix in net.hosts[:3]
            ]
        except OSError as error:
            pytest.skip(f"can't throttle the disk: {error}")
        cluster = Cluster(path, 3, "--wal-segment-bytes=64MiB", hosts=hosts)
        import_through_each_role(net, cluster, 30 * MB, Speed(100))


def test_large_import_on_slow_disks(net: Net, tmp_path: Path) -> None:
    import_on_slow_disks(net, tmp_path, 20 * MB)


def test_large_import_on_very_slow_disks(net: Net, tmp_path: Path) -> None:
    import_on_slow_disks(net, tmp_path, 5 * MB)


def test_import_on_a_very_slow_link(net: Net, tmp_path: Path) -> None:
    import_through_each_role(net, three(net, tmp_path, True), 3 * MB, Speed(2, 80))


def test_more_writes_than_the_link_carries(net: Net, tmp_path: Path) -> None:
    """Hundreds of small entries wait for the link, far longer than any timer."""
    with serving(three(net, tmp_path)) as cluster, ThreadPoolExecutor(400) as pool:
        net.shape(Speed(10, 20))
        for entrance in (cluster.leader(), cluster.followers()[0]):
            with (
                sent_once(net, cluster, 400 * 20_000, entrance),
                Client(entrance.endpoint, timeout=TIMEOUT) as client,
            ):
                puts = []
                for n in range(400):
                    puts.append(pool.submit(client.put, b"k/%d" % n, bytes(20_000)))
                    time.sleep(0.003)  # so that each gets an entry of its own
                for put in puts:
                    put.result()


def test_catching_up_from_the_log(net: Net, tmp_path: Path) -> None:
    with serving(three(net, tmp_path)) as cluster:
        leader, late = cluster.leader(), cluster.followers()[0]
        late.stop()
        with Client(leader.endpoint, timeout=TIMEOUT) as client:
            for size in (10, 1, 1, 8):
                client.publish({b"%d/%d" % (size, n): bytes(MB // 10) for n in range(10 * size)})
        net.shape(Speed(10, 80))
        with sent_once(net, cluster, 20 * MB, leader):
            late.start()


def test_catching_up_from_a_snapshot(net: Net, tmp_path: Path) -> None:
    """One chunk takes two seconds."""
    with serving(short_log_cluster(tmp_path, hosts=net.hosts[:3])) as cluster:
        leader, late = cluster.leader(), cluster.followers()[0]
        late.stop()
        fill(leader, 1000)
        net.shape(Speed(2, 80))
        with sent_once(net, cluster, 1000 * 4096, leader):
            late.begin()
            wait_until(lambda: generation(late) > 1, "the snapshot", TIMEOUT)


def named(net: Net, path: Path, scheme: str) -> Cluster:
    """Returns three members that know each other by name. Their certificate has no address."""
    ca = Authority(path)
    flags = ca.peer_flags(ca.member(hosts=list(NAMES))) if scheme == "https" else []
    cluster = Cluster(path, 3, *flags, hosts=net.hosts[:4], scheme=scheme)
    for node in cluster.nodes:
        use_names(node)
    return cluster


def use_names(node: MemberNode) -> None:
    for name, (address,) in NAMES.items():
        node.peer_url = node.peer_url.replace(address, name)
        for flag in ("--initial-advertise-peer-urls", "--initial-cluster"):
            at = node.argv.index(flag) + 1
            node.argv[at] = node.argv[at].replace(address, name)


def form_and_grow(net: Net, path: Path, scheme: str, delay: float) -> None:
    """A member joins, and one that has lost its directory is still recognized."""
    with (
        NameServer(NAMES, delay, reverse_delay=None).serving(path),
        checked(named(net, path, scheme)) as cluster,
    ):
        begun = time.monotonic()
        cluster.start()
        print(f"\nDNS answers after {delay} s: formed in {time.monotonic() - begun:.1f} s")
        for node in cluster.nodes if delay else ():
            node.wait_line("DNS answered after")
        late = cluster.new_node("late")
        use_names(late)
        add(cluster.leader(), late.peer_url)
        late.start()
        cluster.settle()
        assert not [line for node in cluster.nodes for line in list(node.tail) if "skip" in line]
        wiped = cluster.nodes.pop(0)
        wiped.stop()
        shutil.rmtree(wiped.data_dir)
        with pytest.raises(RuntimeError, match="already been bootstrapped"):
            wiped.start()


def test_slow_dns(net: Net, tmp_path: Path) -> None:
    form_and_grow(net, tmp_path, "http", 2.5)


def test_slow_dns_with_tls(net: Net, tmp_path: Path) -> None:
    form_and_grow(net, tmp_path, "https", 2.5)


def test_dns_that_is_slower_than_a_handshake_may_be(net: Net, tmp_path: Path) -> None:
    form_and_grow(net, tmp_path, "https", 7)


def test_no_reverse_dns_and_a_long_round_trip(net: Net, tmp_path: Path) -> None:
    net.shape(Speed(50, 300))
    form_and_grow(net, tmp_path, "https", 0)


def test_silent_dns(net: Net, tmp_path: Path) -> None:
    """The cluster forms once DNS is back. Later it reconnects without DNS."""
    with (
        NameServer(NAMES, None, None).serving(tmp_path) as dns,
        checked(named(net, tmp_path, "https")) as cluster,
    ):
        for node in cluster.nodes:
            node.begin()
        for node in cluster.nodes:
            node.wait_line("DNS did not answer (")
        dns.delay = 0
        with Client(cluster.endpoints, timeout=TIMEOUT) as client:
            client.put("k", "v")
            for node in cluster.nodes:
                node.wait_line('"ready"')
            dns.delay = None
            cluster.leader().kill_process("consensus")
            client.put("k", "w")
