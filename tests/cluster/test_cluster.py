"""Tests a cluster of three real members, including crashes of members and single processes."""

import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from urllib.request import urlopen

import grpc
import pytest

from kvnode.base.codes import Kind
from kvnode.base.wire import protos
from kvnode.client.client import Client
from kvnode.client.messages import put_request
from kvnode.proto import rpc_pb2 as rpcpb
from tests.faults.history import Writers
from tests.support.clients.outcomes import start
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

ROLES = ("gateway", "consensus", "applier")
FLAGS = ("--flush-interval", "200ms")


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three members for all tests; their directories are checked at the end."""
    with serving(Cluster(tmp_path_factory.mktemp("cluster"), 3, *FLAGS)) as made:
        yield made


@pytest.fixture
def cluster(members: Cluster) -> Iterator[Cluster]:
    """The three members, without keys; their states are compared at the end."""
    if down := [node for node in members.nodes if not node.running()]:
        members.start(down)  # a test before this one failed
    with Client(members.endpoints, timeout=60) as client:
        client.delete("", prefix=True)
    members.settle()
    yield members
    members.settle()


def grpc_put(node: Node, key: bytes, value: bytes = b"1") -> int:
    """Sends a put over gRPC and returns its revision."""
    with grpc.insecure_channel(f"127.0.0.1:{node.port}") as channel:
        call = channel.unary_unary("/etcdserverpb.KV/Put")
        raw = call(rpcpb.PutRequest(key=key, value=value).SerializeToString(), timeout=20)
    return rpcpb.PutResponse.FromString(raw).header.revision


def grpc_get(node: Node, key: bytes, serializable: bool = False) -> rpcpb.RangeResponse:
    with grpc.insecure_channel(f"127.0.0.1:{node.port}") as channel:
        call = channel.unary_unary("/etcdserverpb.KV/Range")
        body = rpcpb.RangeRequest(key=key, serializable=serializable).SerializeToString()
        return rpcpb.RangeResponse.FromString(call(body, timeout=20))


@pytest.mark.smoke
def test_every_member_serves_reads_and_writes_over_both_protocols(cluster: Cluster) -> None:
    revision = cluster.status(cluster.nodes[0]).header.revision
    for number, writer in enumerate(cluster.nodes):
        revision += 1
        assert grpc_put(writer, b"g%d" % number, b"1") == revision
        for reader in cluster.nodes:
            found = grpc_get(reader, b"g%d" % number)
            assert [kv.mod_revision for kv in found.kvs] == [revision]
            assert found.header.raft_term >= 2 and found.header.revision == revision
        with Client(writer.endpoint) as client:
            revision += 1
            assert client.put(b"n%d" % number, b"2").header.revision == revision
        for reader in cluster.nodes:
            with Client(reader.endpoint) as client:
                found = client.get(b"n%d" % number)
                assert found is not None and found.mod_revision == revision
    statuses = [cluster.status(node) for node in cluster.nodes]
    assert len({s.leader for s in statuses}) == 1 and statuses[0].leader
    assert len({s.header.member_id for s in statuses}) == 3
    assert len({s.header.cluster_id for s in statuses}) == 1


def test_every_member_reports_the_backup_age(cluster: Cluster) -> None:
    follower, age = cluster.followers()[0], 5000
    with Client(f"http://{follower.address}", timeout=60) as client:
        revision = client.status().header.revision
        client.call(Kind.RECORD_BACKUP, protos.RecordBackupRequest.encode(age_seconds=age))
        assert client.status().header.revision == revision
    cluster.settle()
    for node in cluster.nodes:
        with urlopen(f"http://{node.address}/metrics") as page:
            (found,) = re.findall(rb"^kvnode_backup_age_seconds (\S+)", page.read(), re.MULTILINE)
        assert age <= float(found) < age + 600


@pytest.mark.smoke
def test_failover_loses_no_acknowledged_write(cluster: Cluster) -> None:
    writers = Writers(cluster.endpoints, count=3, timeout=60, pause=0.01)
    writers.start()
    writers.wait_answered(100)
    leader = cluster.leader()
    other = next(node for node in cluster.nodes if node is not leader)
    with Client(other.endpoint, timeout=30) as probe:
        probe.put(b"probe")
        leader.kill()
        probe.put(b"probe")
        assert probe.get(b"probe").version == 2
    writers.wait_answered(200)
    writers.finish()
    leader.start()
    verdict = writers.check()
    assert verdict.ok, f"{verdict}\n{verdict.notes}"


def test_restarted_follower_catches_up_from_the_log(cluster: Cluster) -> None:
    for hard in (False, True):
        follower = cluster.followers()[0]
        if hard:
            follower.kill()
        else:
            follower.stop()
        with Client(cluster.leader().endpoint) as client:
            for number in range(300):
                client.put(b"away/%d" % number, b"%d" % hard)
        follower.start()
        cluster.settle()
        found = grpc_get(follower, b"away/299", serializable=True)
        assert [kv.value for kv in found.kvs] == [b"%d" % hard]


@pytest.mark.slow(seconds=20)
def test_processes_of_every_member_die_under_load(cluster: Cluster) -> None:
    writers = Writers(cluster.endpoints, count=3, timeout=60, pause=0.01)
    writers.start()
    for node in cluster.nodes:
        for role in ROLES:
            writers.wait_answered(60)
            node.kill_process(role)
    writers.wait_answered(100)
    writers.finish()
    verdict = writers.check()
    assert verdict.ok, f"{verdict}\n{verdict.notes}"


@pytest.mark.smoke
def test_all_members_killed_at_once_and_started_again(cluster: Cluster) -> None:
    writers = Writers(cluster.endpoints, count=3, timeout=60, pause=0.01)
    writers.start()
    for _ in range(2):
        writers.wait_answered(100)
        cluster.kill()
        cluster.start()
    writers.wait_answered(100)
    writers.finish()
    verdict = writers.check()
    assert verdict.ok, f"{verdict}\n{verdict.notes}"


@pytest.mark.slow(seconds=20)
def test_proposals_stay_pending_without_a_quorum(cluster: Cluster) -> None:
    alone = cluster.leader()
    grpc_put(alone, b"before", b"1")
    others = [node for node in cluster.nodes if node is not alone]
    for node in others:
        node.kill()
    assert grpc_get(alone, b"before", serializable=True).count == 1
    with Client(alone.endpoint, timeout=60) as client:
        pending = start(client, Kind.PUT, put_request(b"native", b"1"))
        with ThreadPoolExecutor(2) as pool:
            asked = [pool.submit(ask, alone, b"over grpc") for ask in (grpc_put, grpc_get)]
        for answer in asked:
            with pytest.raises(grpc.RpcError) as caught:
                answer.result()
            assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
            assert caught.value.details() in (
                "etcdserver: request timed out",
                "etcdserver: no leader",
            )
        assert cluster.status(alone).leader == 0
        # Together, the others could elect one of themselves, and discard the put that timed out.
        cluster.start(others[:1])
        pending.result()
        cluster.start(others[1:])
        found = client.get(b"native")
        assert found is not None and found.version == 1
    # The put that timed out stayed pending and was applied exactly once.
    assert [kv.version for kv in grpc_get(alone, b"over grpc").kvs] == [1]


def test_leases_are_renewed_through_any_member_and_expire_on_all(
    cluster: Cluster,
) -> None:
    clients = [Client(node.endpoint, timeout=30) for node in cluster.nodes]
    leases = [client.grant(3).id for client in clients]
    for lease, client in zip(leases, clients, strict=True):
        client.put(b"leased/%d" % lease, b"v", lease=lease)
    for lease in leases:
        # Most requests go to a member that did not grant the lease, or that is not the leader.
        for client in clients:
            assert client.keep_alive(lease).ttl == 3
            assert client.time_to_live(lease).granted_ttl == 3
    for client in clients:
        assert {found.id for found in client.leases().leases} == set(leases)
    leader = cluster.leader()
    alive = [c for c, n in zip(clients, cluster.nodes, strict=True) if n is not leader]
    leader.kill()
    until = time.monotonic() + 6
    while time.monotonic() < until:
        for client in alive:
            assert client.keep_alive(leases[0]).ttl == 3
        time.sleep(0.3)
    wait_until(lambda: len(alive[0].leases().leases) <= 1)
    assert [found.id for found in alive[1].leases().leases] == leases[:1]
    assert alive[1].get(b"leased/%d" % leases[1]) is None
    assert alive[0].get(b"leased/%d" % leases[0]) is not None
    leader.start()
    for client in clients:
        client.close()


@pytest.mark.smoke
def test_leader_transfers_leadership_before_it_stops(cluster: Cluster) -> None:
    term = cluster.status(cluster.nodes[0]).raftTerm
    leader = cluster.leader()
    other = next(node for node in cluster.nodes if node is not leader)
    with Client(other.endpoint) as client:
        client.put(b"before")
        leader.stop()
        # Without a transfer, the others would still be waiting for their election timeout.
        assert any(cluster.status(node).raftTerm > term for node in cluster.nodes if node.running())
        client.put(b"after")
    assert cluster.status(other).raftTerm == term + 1
    leader.start()
