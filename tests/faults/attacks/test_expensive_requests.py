"""Small requests that name much data cannot stop other clients or fill the disk."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from kvnode.base.codes import STATUS, Code, Kind
from kvnode.base.limits import MIB
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import rpc_pb2 as pb
from kvnode.proto.kvnodepb_pb2 import BatchResponse
from tests.oracle.requests import (
    Compare,
    Guard,
    LeaseGrant,
    LeaseRevoke,
    Publish,
    Put,
    PutBatch,
    Range,
    Txn,
)
from tests.support.clients.binding import GOODBYE, Binding
from tests.support.clients.users import FLAGS, Server, both
from tests.support.servers.cluster import Cluster
from tests.support.servers.node import Node

KEYS, LEASE = 100_000, 7
COUNT = Range(b"a/", b"a0", count_only=True)
ALL_EXIST = Compare(b"a/", target=0, result=1, end=b"a0")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("node") / "data", *FLAGS) as made:
        server = Server(made.port)
        server.make_user("reader", authpb.Permission(key=b"a/", range_end=b"a0"))
        server.make_user("writer", both(b"a/", b"c"))
        server.start_auth()
        with log_in(made, "writer") as writer:
            assert writer.ask(Kind.LEASE_GRANT, LeaseGrant(LEASE, 3600).encode()).code == Code.OK
            puts = tuple(Put(b"a/%06d" % n, lease=LEASE) for n in range(KEYS))
            assert send_batch(writer, PutBatch(puts)).applied == KEYS
        yield made


def log_in(node: Node, user: str) -> closing[Binding]:
    binding = Binding(node.endpoint)
    binding.hello(user=user, password="pw")
    return closing(binding)


def send_batch(binding: Binding, batch: PutBatch) -> BatchResponse:
    response = binding.ask(batch.kind, batch.encode())
    assert response.code == Code.OK
    return BatchResponse.FromString(response.body)


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize(
    ("attack", "times"),
    [
        (Txn((), (COUNT,) * 128), 400),
        (Txn((), (Txn((ALL_EXIST,) * 64),) * 64), 40),
        (PutBatch((Txn((ALL_EXIST,) * 10),), Kind.TXN_BATCH), 20_000),
        (Range(b"a/", b"a/019000", count_only=True), 100_000),
        (LeaseRevoke(LEASE), 4000),
        (Publish((), (), 1, (Guard(b"a/", b"a0"),)), 100_000),
    ],
    ids=["counts", "nested compares", "batches", "short ranges", "revokes", "guards"],
)
def test_a_reader_cannot_hold_up_writes(
    node: Node, attack: Txn | PutBatch | Range | LeaseRevoke | Publish, times: int
) -> None:
    """Each attack is minutes of work, so a write that had to wait for it would time out."""
    body = attack.encode()
    with log_in(node, "reader") as reader, log_in(node, "writer") as writer:
        reader.request(
            (0, Kind.RANGE, 0, Range(b"a/").encode()),
            *((n + 1, attack.kind, 0, body) for n in range(times)),
        )
        assert reader.answer(0).code == Code.OK
        for write in [Put(b"b"), Txn((ALL_EXIST,), (Put(b"b"),))] * 3:
            assert writer.ask(write.kind, write.encode()).code == Code.OK
        reader.send(GOODBYE)
        writer.ask(Kind.PUT, Put(b"b").encode())  # gives the socket time to send it


def test_requests_that_python_serves_are_interleaved(node: Node) -> None:
    with log_in(node, "reader") as reader:
        reader.request(*((n, Kind.STATUS, 0, b"") for n in range(1000)))
        counts = [reader.receive()[1]]
        while sum(counts) < 1000:
            counts.append(reader.receive()[1])
        assert counts[0] < 1000, "one turn has served them all"


def test_a_read_only_txn_needs_permission_for_both_branches(node: Node) -> None:
    with log_in(node, "reader") as reader:
        allowed = reader.ask(Kind.TXN, Txn((ALL_EXIST,), (COUNT,)).encode())
        assert pb.TxnResponse.FromString(allowed.body).responses[0].response_range.count == KEYS
        for txn in (Txn((Compare(b"b", 0, 0),)), Txn((), (), (Txn((), (Range(b"b"),)),))):
            assert reader.ask(Kind.TXN, txn.encode()).code == Code.PERMISSION_DENIED


def test_a_batch_of_range_compares_is_cut_short(node: Node) -> None:
    body = PutBatch((Txn((ALL_EXIST,) * 128),)).encode() * 4000
    with log_in(node, "reader") as reader:
        response = BatchResponse.FromString(reader.ask(Kind.TXN_BATCH, body).body)
        assert reader.ask(Kind.TXN_BATCH, body * 2).code == Code.TOO_MUCH_WORK
    assert [refusal.code for refusal in response.refused] == [Code.TOO_MUCH_WORK] * 4000


def test_flags_apply_inside_a_batch(node: Node) -> None:
    with log_in(node, "writer") as writer:
        for txn, code in (
            (Txn((ALL_EXIST,) * 129), Code.TOO_MANY_OPS),
            (Txn((), (Put(b"b", bytes(2 * MIB)),)), Code.REQUEST_TOO_LARGE),
        ):
            assert writer.ask(Kind.TXN_BATCH, PutBatch((Txn(), txn)).encode()).code == code


def test_a_batch_checks_the_keys_of_a_lease_once(node: Node) -> None:
    with log_in(node, "writer") as writer:
        assert send_batch(writer, PutBatch((Put(b"b", lease=LEASE),) * 10_000)).applied == 10_000


@pytest.mark.parametrize("batches", [1, 600])
def test_the_quota_holds_before_the_alarm(tmp_path: Path, batches: int) -> None:
    with (
        Node(tmp_path / "data", "--quota-backend-bytes", str(32 * MIB)) as node,
        closing(Binding(node.endpoint)) as client,
    ):
        client.hello()
        assert client.ask(Kind.PUT, Put(b"k", bytes(MIB)).encode()).code == Code.OK
        copies = PutBatch((Put(b"k", ignore_value=True),) * (600 // batches)).encode()
        for n in range(batches):
            client.request((n, Kind.PUT_BATCH, 0, copies))
        responses = [BatchResponse.FromString(client.answer(n).body) for n in range(batches)]
        assert 28 <= sum(response.applied for response in responses) <= 34
        copy = pb.PutRequest(key=b"k", ignore_value=True)
        assert Server(node.port).call("KV/Put", copy) == STATUS[Code.NO_SPACE]


def test_a_serializable_txn_needs_no_quorum(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2)
    try:
        cluster.start()
        server = Server(cluster.nodes[0].port)
        server.done("KV/Put", pb.PutRequest(key=b"k", value=b"v"))
        cluster.nodes[1].kill()
        get = pb.RequestOp(request_range=pb.RangeRequest(key=b"k", serializable=True))
        response = server.done("KV/Txn", pb.TxnRequest(success=[get]))
        assert response.responses[0].response_range.kvs[0].value == b"v"
    finally:
        cluster.kill()
