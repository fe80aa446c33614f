"""Compares the Maintenance, Cluster, Auth, Lock, Election and Health services with etcd.

Ids, sizes, indexes and terms are server-specific, so they are checked separately.
"""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvnode.proto import health_pb2, kv_pb2
from kvnode.proto import rpc_pb2 as pb
from kvnode.proto import v3election_pb2 as electionpb
from kvnode.proto import v3lock_pb2 as lockpb
from kvnode.server.gateway.handlers.rpc_table import RPCS, SERVICES
from tests.differential.responses import blank
from tests.support.clients.watch_stream import open_channel
from tests.support.servers.client_tls import ClientTls
from tests.support.servers.etcd import Etcd, find, require
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

M, C = "/etcdserverpb.Maintenance/", "/etcdserverpb.Cluster/"
A, H = "/etcdserverpb.Auth/", "/grpc.health.v1.Health/"
K, G = "/etcdserverpb.KV/", "/etcdserverpb.Lease/"
L, V = "/v3lockpb.Lock/", "/v3electionpb.Election/"
SECONDS = 20


class Server:
    """A gRPC connection to kvnode or etcd."""

    def __init__(self, endpoint: str, tls: ClientTls) -> None:
        self.channel = open_channel(endpoint, tls.credentials)

    def call(self, path: str, request: Any = b"") -> Any:
        """Returns the response, or (status, text) on failure."""
        rpc = RPCS[path]
        data = request if isinstance(request, bytes) else request.SerializeToString()
        make = self.channel.unary_stream if rpc.server_streams else self.channel.unary_unary
        method = make(path, response_deserializer=rpc.response.FromString)
        try:
            answer = method(data, timeout=SECONDS, wait_for_ready=True)
            return next(answer) if rpc.server_streams else answer
        except grpc.RpcError as error:
            return error.code().value[0], error.details()

    def put(self, key: bytes, value: bytes) -> None:
        self.call("/etcdserverpb.KV/Put", pb.PutRequest(key=key, value=value))


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory, tls: ClientTls) -> Iterator[Server]:
    """kvnode, which the module's tests share."""
    with tls.configure(Node(tmp_path_factory.mktemp("kvnode") / "data")) as node:
        yield Server(node.address, tls)


@pytest.fixture(scope="module")
def pair(
    ours: Server, tmp_path_factory: pytest.TempPathFactory, tls: ClientTls
) -> Iterator[tuple[Server, Server]]:
    """(kvnode, etcd)."""
    require("etcd")
    with tls.configure(Etcd(tmp_path_factory.mktemp("etcd") / "data")) as etcd:
        theirs = Server(etcd.endpoint, tls)
        wait_until(lambda: theirs.call(M + "Status").storageVersion == "3.7.0")  # 3.5.0 at first
        yield ours, theirs


def alarm(action: int, kind: int = 0) -> pb.AlarmRequest:
    return pb.AlarmRequest(action=action, memberID=7, alarm=kind)  # type: ignore[arg-type]


# These calls run in order on the same two servers.
CALLS: list[tuple[str, Any]] = [
    (M + "Status", b""),
    (M + "HashKV", pb.HashKVRequest()),
    (M + "HashKV", pb.HashKVRequest(revision=-5)),
    (M + "HashKV", pb.HashKVRequest(revision=1)),
    (M + "HashKV", pb.HashKVRequest(revision=2)),
    (M + "Alarm", alarm(0)),
    (M + "Alarm", alarm(1, 0)),
    (M + "Alarm", alarm(1, 1)),
    (M + "Alarm", alarm(1, 1)),
    (M + "Alarm", alarm(0)),
    (M + "Alarm", alarm(0, 2)),
    (M + "Status", b""),
    (M + "Alarm", alarm(2, 2)),
    (M + "Alarm", alarm(2, 1)),
    (M + "Alarm", alarm(2, 1)),
    (M + "Alarm", alarm(1, 9)),
    (M + "Status", b""),
    (M + "Alarm", alarm(2, 9)),
    (M + "Defragment", b""),
    (C + "MemberList", b""),
    (C + "MemberList", pb.MemberListRequest(linearizable=True)),
    (A + "AuthStatus", b""),
    (A + "Authenticate", pb.AuthenticateRequest(name="root", password="x")),
    (A + "AuthDisable", b""),
    (H + "Check", b""),
    (H + "Check", health_pb2.HealthCheckRequest(service="etcdserverpb.KV")),
    (H + "List", b""),
    (H + "Watch", b""),
    (H + "Watch", health_pb2.HealthCheckRequest(service="x")),
]


def assert_alike(pair: tuple[Server, Server], scenario: Callable[[Server], Iterator[Any]]) -> None:
    """Asserts that a scenario gives the same responses on both, except server-specific fields."""
    for number, step in enumerate(zip(*map(scenario, pair), strict=True)):
        ours, theirs = [
            [blank(answer) for answer in (got if isinstance(got, tuple) else (got,))]
            for got in step
        ]
        assert ours == theirs, number


def downgrade_scenario(server: Server) -> Iterator[Any]:
    """Runs a downgrade scenario and yields its responses."""
    validate, enable, cancel = range(3)

    def ask(action: int, version: str = "") -> Any:
        return server.call(M + "Downgrade", pb.DowngradeRequest(action=action, version=version))  # type: ignore[arg-type]

    def wait_for(version: str) -> Any:
        """Waits for the storage version to change, which takes etcd a few seconds."""
        wait_until(lambda: server.call(M + "Status").storageVersion == version)
        return server.call(M + "Status").downgradeInfo

    wait_for("3.7.0")
    for version in (
        "3.6",
        "3.6.0",
        "3.6.9",
        "3.6.0-rc.1",
        "3.5",
        "3.7",
        "3.8.0",
        "2.6",
        "",
        "x",
        "3",
        "v3.6",
        "3.06",
    ):
        yield ask(validate, version)
    for version in ("x", "3.5"):
        yield ask(enable, version)
    yield ask(cancel), ask(cancel, "x"), ask(7, "3.6")
    yield ask(enable, "3.6"), wait_for("3.6.0")
    for action in (validate, enable):
        yield ask(action, "3.6"), ask(action, "3.5"), ask(action, "3.7")
    yield ask(cancel), wait_for("3.7.0"), ask(validate, "3.6")


@pytest.mark.slow(seconds=20)
def test_downgrades_match_etcd(pair: tuple[Server, Server]) -> None:
    """Must run first: etcd exits on a downgrade once its log contains an unknown alarm."""
    assert_alike(pair, downgrade_scenario)


def test_responses_match_etcd(pair: tuple[Server, Server]) -> None:
    for path, request in CALLS:
        ours, theirs = [blank(server.call(path, request)) for server in pair]
        assert ours == theirs, (path, request)


def test_malformed_requests_get_the_same_status_as_in_etcd(
    ours: Server, request: pytest.FixtureRequest
) -> None:
    for server in request.getfixturevalue("pair") if find("etcd") else [ours]:
        for path in (M + "HashKV", M + "Alarm", C + "MemberList", H + "Check"):
            assert server.call(path, b"\xff\xff\xff")[0] == grpc.StatusCode.INTERNAL.value[0]


def test_hash_kv_of_an_equal_history(pair: tuple[Server, Server]) -> None:
    for server in pair:
        for number in range(40):
            server.put(b"k%d" % (number % 9), b"v%d" % number)
        server.call("/etcdserverpb.KV/DeleteRange", pb.DeleteRangeRequest(key=b"k3"))
        server.call("/etcdserverpb.KV/Compact", pb.CompactionRequest(revision=20, physical=True))
    for revision in (0, 19, 21, 30, 42, 43, 1000):
        ours, theirs = [
            blank(server.call(M + "HashKV", pb.HashKVRequest(revision=revision))) for server in pair
        ]
        assert ours == theirs, revision


class Contender:
    """A pending Lock or Campaign call. The constructor waits until its key exists."""

    def __init__(self, server: Server, path: str, request: Any) -> None:
        self.answer = server.channel.unary_unary(
            path, response_deserializer=RPCS[path].response.FromString
        ).future(request.SerializeToString(), timeout=SECONDS)
        key = b"%s/%x" % (request.name, request.lease)
        until = time.monotonic() + SECONDS
        while not server.call(K + "Range", pb.RangeRequest(key=key)).kvs:
            assert time.monotonic() < until

    def result(self) -> Any:
        """Returns the response, or (status, text) on failure."""
        try:
            return self.answer.result()
        except grpc.RpcError as error:
            return error.code().value[0], error.details()


def lock_scenario(server: Server) -> Iterator[Any]:
    """Runs a lock scenario and yields its responses."""
    for lease in range(7, 11):
        yield server.call(G + "LeaseGrant", pb.LeaseGrantRequest(TTL=600, ID=lease))

    def lock(name: bytes, lease: int) -> lockpb.LockRequest:
        return lockpb.LockRequest(name=name, lease=lease)

    def unlock(key: bytes) -> Any:
        return server.call(L + "Unlock", lockpb.UnlockRequest(key=key))

    for name, lease in ((b"a", 7), (b"a", 7), (b"", 7), (b"n", 999), (b"n", -5)):
        yield server.call(L + "Lock", lock(name, lease))
    own = server.call(L + "Lock", lock(b"own", 0))
    lease = int(own.key.removeprefix(b"own/"), 16)
    found = server.call(G + "LeaseTimeToLive", pb.LeaseTimeToLiveRequest(ID=lease, keys=True))
    assert list(found.keys) == [own.key]
    yield own.header, found.grantedTTL

    second, third, fourth = [Contender(server, L + "Lock", lock(b"a", n)) for n in (8, 9, 10)]
    yield server.call(G + "LeaseRevoke", pb.LeaseRevokeRequest(ID=9))
    yield unlock(b"a/7")
    yield second.result()
    assert not fourth.answer.done()
    yield unlock(b"a/8")
    yield third.result(), fourth.result()
    yield unlock(b"nothing"), unlock(b"")
    yield server.call(K + "Range", pb.RangeRequest(key=b"a/", range_end=b"a0"))


def election_scenario(server: Server) -> Iterator[Any]:
    """Runs an election scenario and yields its responses. It needs the lock scenario's leases."""

    def campaign(lease: int, value: bytes) -> electionpb.CampaignRequest:
        return electionpb.CampaignRequest(name=b"e", lease=lease, value=value)

    def proclaim(**key: int) -> Any:
        changed = electionpb.LeaderKey()
        changed.CopyFrom(first)
        for name, value in key.items():
            setattr(changed, name, value)
        return server.call(V + "Proclaim", electionpb.ProclaimRequest(leader=changed, value=b"p"))

    def resign() -> Any:
        return server.call(V + "Resign", electionpb.ResignRequest(leader=first))

    who = electionpb.LeaderRequest(name=b"e")
    seen = server.channel.unary_stream(
        V + "Observe", response_deserializer=electionpb.LeaderResponse.FromString
    )(who.SerializeToString(), timeout=2 * SECONDS)
    yield server.call(V + "Leader", who)
    won = server.call(V + "Campaign", campaign(7, b"v1"))
    first = won.leader
    yield won, next(seen).kv
    for request in (campaign(7, b"v2"), campaign(999, b"v")):
        yield server.call(V + "Campaign", request)
    yield server.call(V + "Leader", who), next(seen)
    yield proclaim(), next(seen)
    yield proclaim(rev=first.rev + 1), proclaim(lease=999)
    yield server.call(V + "Proclaim"), server.call(V + "Resign")
    for path, message in (
        ("Proclaim", electionpb.ProclaimRequest),
        ("Resign", electionpb.ResignRequest),
    ):
        yield server.call(V + path, message(leader=electionpb.LeaderKey()))
    other = Contender(server, V + "Campaign", campaign(8, b"w"))
    yield resign(), other.result(), next(seen).kv, resign()
    seen.cancel()


@pytest.mark.parametrize("scenario", [lock_scenario, election_scenario])
def test_locks_and_elections_match_etcd(
    pair: tuple[Server, Server], scenario: Callable[[Server], Iterator[Any]]
) -> None:
    assert_alike(pair, scenario)


@pytest.mark.smoke
def test_cancelled_lock_call_removes_its_key(ours: Server) -> None:
    ours.call(G + "LeaseGrant", pb.LeaseGrantRequest(TTL=600, ID=15))
    ours.call(L + "Lock", lockpb.LockRequest(name=b"g"))
    waiting = Contender(ours, L + "Lock", lockpb.LockRequest(name=b"g", lease=15))
    waiting.answer.cancel()
    until = time.monotonic() + SECONDS
    while ours.call(K + "Range", pb.RangeRequest(key=b"g/f")).kvs:
        assert time.monotonic() < until


@pytest.mark.smoke
def test_status_reports_correct_values(ours: Server) -> None:
    before = ours.call(M + "Status")
    assert before.header.member_id == before.leader == ours.call(C + "MemberList").members[0].ID
    for number in range(200):
        ours.put(b"big%d" % number, b"x" * 4096)
    after = ours.call(M + "Status")
    assert after.raftIndex == after.raftAppliedIndex > before.raftIndex
    assert after.header.revision == before.header.revision + 200
    assert after.dbSizeInUse >= before.dbSizeInUse + 200 * 4096
    assert after.dbSize >= after.dbSizeInUse
    assert (after.dbSizeQuota, after.raftTerm) == (2 << 30, after.header.raft_term)
    assert not after.isLearner and not after.errors


def test_health_watch_reports_shutdown(tmp_path: Path) -> None:
    node = Node(tmp_path / "data")
    node.start()
    channel = grpc.insecure_channel(f"127.0.0.1:{node.port}")
    watch = channel.unary_stream(
        H + "Watch", response_deserializer=health_pb2.HealthCheckResponse.FromString
    )(b"")
    assert next(watch).status == health_pb2.HealthCheckResponse.SERVING
    node.stop()
    assert next(watch).status == health_pb2.HealthCheckResponse.NOT_SERVING
    with pytest.raises(grpc.RpcError):
        next(watch)


def test_reflection_works_with_the_grpc_client(ours: Server) -> None:
    from google.protobuf.descriptor_pool import DescriptorPool
    from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
        ProtoReflectionDescriptorDatabase,
    )

    database = ProtoReflectionDescriptorDatabase(ours.channel)
    assert sorted(database.get_services()) == sorted(SERVICES)
    pool = DescriptorPool(database)
    service = pool.FindServiceByName("etcdserverpb.KV")
    assert [m.name for m in service.methods] == [r.name for r in SERVICES["etcdserverpb.KV"]]
    found = pool.FindMessageTypeByName("mvccpb.KeyValue")
    assert [f.name for f in found.fields] == [f.name for f in kv_pb2.KeyValue.DESCRIPTOR.fields]
