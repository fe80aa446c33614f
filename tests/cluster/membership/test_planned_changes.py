"""The removal and the promotion of a running member fail no request that could have succeeded."""

import itertools
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from kvnode.base.codes import Code
from kvnode.client.client import Client
from kvnode.proto import rpc_pb2 as rpcpb
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.membership import add, call, members, remove
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

WRITERS = 8


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """The leader's wait for a member grows with the election timeout, and must not run out here."""
    with serving(Cluster(tmp_path, 1, "--election-timeout=20000")) as made:
        yield made


def join(cluster: Cluster, name: str, learner: bool = False) -> tuple[Node, int]:
    node = cluster.new_node(name)
    member = add(cluster.nodes[0], node.peer_url, learner).member.ID
    node.start()
    wait_until(lambda: any(row.name == name for row in members(cluster.nodes[0])))
    return node, member


def put_until_refused(node: Node, prefix: bytes, written: list[bytes]) -> grpc.RpcError:
    with grpc.insecure_channel(node.address) as channel:
        put = channel.unary_unary("/etcdserverpb.KV/Put")
        for number in itertools.count():
            key = b"%s/%d" % (prefix, number)
            try:
                put(rpcpb.PutRequest(key=key).SerializeToString(), timeout=60)
            except grpc.RpcError as error:
                return error
            written.append(key)
    raise AssertionError


@pytest.mark.parametrize("leaving", ["leader", "follower"])
@pytest.mark.parametrize("asked", ["leaving", "staying"])
def test_a_removed_member_executes_each_write_or_refuses_it(
    cluster: Cluster, leaving: str, asked: str
) -> None:
    first = cluster.nodes[0]
    second, _ = join(cluster, "n1")
    join(cluster, "n2")
    node, other = (first, second) if leaving == "leader" else (second, first)
    written: list[bytes] = []
    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(put_until_refused, node, b"%d" % n, written) for n in range(WRITERS)]
        wait_until(lambda: len(written) > 5 * WRITERS)
        response = remove(
            node if asked == "leaving" else other, cluster.status(node).header.member_id
        )
    assert len(response.members) == 2 and node.wait_end() == 0
    cluster.nodes.remove(node)
    for writer in writers:
        assert writer.result().code() != grpc.StatusCode.DEADLINE_EXCEEDED
        # A call that the client has not sent before the GOAWAY finds no connection.
        text = writer.result().details()
        assert text == Code.REMOVED.status[1] or not text.startswith(("etcdserver", "kvnode"))
    with Client(other.endpoint) as client:
        assert [kv.key for kv in client.range(b"", prefix=True).kvs] == sorted(written)


def test_a_promoted_learner_refuses_nothing_although_it_lags(cluster: Cluster) -> None:
    learner, member = join(cluster, "n1", learner=True)
    learner.signal_processes(signal.SIGSTOP, "applier")
    try:
        request = rpcpb.MemberPromoteRequest(ID=member)
        call(cluster.nodes[0], "Cluster/MemberPromote", request, rpcpb.MemberPromoteResponse)
        assert not cluster.status(learner).isLearner
        read = rpcpb.RangeRequest(key=b"k", serializable=True)
        txn = rpcpb.TxnRequest(success=[rpcpb.RequestOp(request_range=read)])
        assert call(learner, "KV/Txn", txn, rpcpb.TxnResponse).succeeded  # a learner refuses that
    finally:
        learner.signal_processes(signal.SIGCONT, "applier")
    call(learner, "KV/Put", rpcpb.PutRequest(key=b"k"), rpcpb.PutResponse)


def test_a_frozen_member_can_be_removed(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 3)) as cluster:
        leader, (frozen, _) = cluster.leader(), cluster.followers()
        member = cluster.status(frozen).header.member_id
        frozen.signal_processes(signal.SIGSTOP, "consensus")
        cluster.nodes.remove(frozen)
        try:
            assert len(remove(leader, member).members) == 2
        finally:
            frozen.kill()
