"""The handlers with a fake node. tests/ecosystem tests them over the network."""

import random

import pytest

from kvnode.base.codes import Code, Grpc, Kind
from kvnode.base.connections.authors import NO_CLIENT
from kvnode.config.validation import complete
from kvnode.net.members import Member, MemberOp
from kvnode.proto import POOL, health_pb2, kvnodepb_pb2, reflection_pb2, reflection_v1alpha_pb2
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.context.callers import Done
from kvnode.server.gateway.handlers.routes import NATIVE_HANDLERS, attach, serve_native
from kvnode.server.gateway.handlers.rpc_table import RPCS
from kvnode.server.gateway.maintenance.hash_queue import HashOfKeys
from kvnode.server.gateway.member.status import MemberStatus
from kvnode.state.members import MemberTable
from tests.support.faults.random_protobuf import corrupt_bytes, fill
from tests.unit.server.gateway.handlers.calls import Router

HOT = (
    "/etcdserverpb.KV/",
    "/etcdserverpb.Watch/",
    "/etcdserverpb.Lease/",
    "/kvnodepb.Publisher/",
    "/kvnodepb.LeaseOwners/Purge",
)
PYTHON_PATHS = {path for path in RPCS if not path.startswith(HOT)}
M = "/etcdserverpb.Maintenance/"
HEADER = rpcpb.ResponseHeader(cluster_id=7, member_id=8, revision=9, raft_term=2)


class FakeUsers:
    """A user table without users or roles."""

    def refresh_state(self) -> tuple[bool, int]:
        return False, 1

    def user(self, name: str) -> None:
        return None

    def role(self, name: str) -> None:
        return None

    def user_names(self) -> list[str]:
        return []

    def role_names(self) -> list[str]:
        return []

    def log_in(self, name: str, password: str, caller, done) -> None:
        done(Code.AUTH_NOT_ENABLED, "", 0)

    def hash_password(self, password: str, caller, done) -> None:
        done(b"hash")


class FakeNode:
    """A node whose responses are set by the test."""

    def __init__(self) -> None:
        self.users = FakeUsers()
        self.config = complete(
            {"name": "n1", "advertise-client-urls": ("http://10.0.0.1:2379",)}, 1 << 40
        )
        self.member_id, self.cluster_id = 8, 7
        self.table = [
            Member(
                8,
                "n1",
                ("http://localhost:2380",),
                ("http://10.0.0.1:2379",),
                zmq_urls=("tcp://10.0.0.1:2382", "tcp://10.0.0.1:9"),
            ),
            Member(9, "n2", ("http://h:2380",), (), True, ("tcp://h:2382",)),
        ]
        self.changes: list[tuple[int, int, Member | None]] = []
        self.change_outcome: tuple[int, int] = (Code.OK, 9)
        self.proposed: list[tuple[int, bytes]] = []
        self.outcome: tuple[int, bytes] = (Code.OK, b"")
        self.ready = Code.OK
        self.read_indexes = 0
        self.found: tuple[int, HashOfKeys | None] = (Code.OK, None)
        self.hashed: list[tuple[int, bool]] = []
        self.seen = MemberStatus(4096, 1024, 2 << 30, 8, 20, 19, 2)

    def members(self):
        return self.table

    def member_table(self) -> MemberTable:
        return MemberTable.of(self.table)._replace(format=self.seen.format)

    def change_member(self, op, member, row, done, author=b"") -> None:
        self.changes.append((op, member, row))
        done(*self.change_outcome)

    def header(self) -> rpcpb.ResponseHeader:
        header = rpcpb.ResponseHeader()
        header.CopyFrom(HEADER)
        return header

    def snapshot(self) -> Code:
        return Code.UNAVAILABLE

    def history_start(self) -> tuple[int, int]:
        return 1, 0

    def status(self) -> MemberStatus:
        return self.seen

    def propose(
        self, kind: int, body: bytes, caller: object, done: Done, user: int, author: bytes = b""
    ) -> None:
        self.proposed.append((kind, body))
        done(*self.outcome)

    def read(self, body: bytes, done: Done) -> None:
        done(self.ready, b"")

    def wait_read_index(self, done) -> None:
        self.read_indexes += 1
        done(self.ready)

    def query_load(self, request: object, caller: object, done: Done) -> None:
        done(*self.outcome)

    def log_call(self, message: str, caller: object, details: object) -> None:
        pass

    def defragment(self, caller: object, done: Done) -> None:
        done(*self.outcome)

    def wait_to_export(self, on_place):
        on_place()
        return lambda: None

    def export(self, news) -> None:
        """Does nothing, because this node has no database."""

    def hash_keys(self, revision: int, whole: bool, caller, done) -> None:
        self.hashed.append((revision, whole))
        done(*self.found)


@pytest.fixture
def node() -> FakeNode:
    return FakeNode()


@pytest.fixture
def router(node: FakeNode) -> Router:
    made = Router()
    made.health = attach(made, node, node)  # type: ignore[attr-defined]
    return made


def test_every_rpc_that_is_not_hot_is_registered_once(router):
    assert set(router.handlers) == PYTHON_PATHS
    assert router.client_streams == {p for p in PYTHON_PATHS if RPCS[p].client_streams}


@pytest.mark.parametrize(
    ("format", "code"), [(0, Code.UNAVAILABLE), (2, Code.OK), (3, Code.UNAVAILABLE)]
)
def test_only_format_2_reports_that_it_has_no_store_id(node, format, code):
    node.seen = MemberStatus(1, 1, 1, 8, 1, 1, 1, format=format)
    assert native_call(node, Kind.REVISION_AT, kvnodepb_pb2.RevisionAtRequest(now=True))[0] == code


def test_status(node, router):
    assert router.call(M + "Status", rpcpb.StatusRequest()) == rpcpb.StatusResponse(
        header=HEADER, version="3.7.5", dbSize=4096, dbSizeInUse=1024, dbSizeQuota=2 << 30,
        leader=8, raftIndex=20, raftAppliedIndex=19, raftTerm=2, storageVersion="3.7.0",
        downgradeInfo=rpcpb.DowngradeInfo(),
    )  # fmt: skip


def test_status_reports_a_missing_leader_and_each_alarm(node, router):
    node.seen = MemberStatus(1, 1, 1, 0, 1, 1, 1, ((1, 8), (2, 5), (9, 4)), ("the disk is old",))
    status = router.call(M + "Status", rpcpb.StatusRequest())
    assert list(status.errors) == [
        "etcdserver: no leader", "memberID:8  alarm:NOSPACE", "memberID:5  alarm:CORRUPT",
        "memberID:4  alarm:9", "the disk is old",
    ]  # fmt: skip


def test_active_alarms_are_listed_after_a_read_index(node, router):
    node.seen = MemberStatus(1, 1, 1, 8, 1, 1, 1, ((1, 8), (2, 5)))
    nospace = rpcpb.AlarmMember(memberID=8, alarm=rpcpb.NOSPACE)
    corrupt = rpcpb.AlarmMember(memberID=5, alarm=rpcpb.CORRUPT)
    for kind, found in ((0, [nospace, corrupt]), (2, [corrupt]), (9, [])):
        request = rpcpb.AlarmRequest(alarm=kind)
        answer = rpcpb.AlarmResponse(header=HEADER, alarms=found)
        assert router.call(M + "Alarm", request) == answer
        assert native_call(node, Kind.ALARM, request) == (Code.OK, answer.SerializeToString())
    assert (node.read_indexes, node.proposed) == (6, [])
    node.ready = Code.NO_LEADER
    assert router.call(M + "Alarm", b"") == (Grpc.UNAVAILABLE, "etcdserver: no leader")


def test_an_alarm_is_set_through_the_log(node, router):
    answer = rpcpb.AlarmResponse(header=HEADER)
    node.outcome = (Code.OK, answer.SerializeToString())
    request = rpcpb.AlarmRequest(action=rpcpb.AlarmRequest.ACTIVATE, memberID=3, alarm=1)
    assert router.call(M + "Alarm", request) == answer
    assert node.proposed == [(Kind.ALARM, request.SerializeToString())]


def test_a_refused_proposal_returns_etcds_status(node, router):
    node.outcome = (Code.NO_SPACE, b"")
    request = rpcpb.AlarmRequest(action=rpcpb.AlarmRequest.DEACTIVATE)
    assert router.call(M + "Alarm", request) == (
        Grpc.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded",
    )  # fmt: skip


def test_an_alarm_action_that_crashes_etcd_is_refused(node, router):
    status, text = router.call(M + "Alarm", rpcpb.AlarmRequest(action=7))
    assert (status, text) == (Grpc.INVALID_ARGUMENT, "kvnode: unknown alarm action")
    assert not node.proposed


def test_defragment_has_no_header(node, router):
    assert router.call(M + "Defragment", b"") == rpcpb.DefragmentResponse()
    node.outcome = (Code.UNAVAILABLE, b"one is under way")
    assert router.call(M + "Defragment", b"")[0] == Grpc.UNAVAILABLE
    assert router.call(M + "Defragment", b"")[1].endswith("one is under way")


def test_hash_kv(node, router):
    node.found = (Code.OK, HashOfKeys(0xDEADBEEF, 5, -1, 9))
    assert router.call(M + "HashKV", rpcpb.HashKVRequest(revision=5)) == rpcpb.HashKVResponse(
        header=HEADER, hash=0xDEADBEEF, compact_revision=-1, hash_revision=5
    )
    assert router.call(M + "Hash", b"") == rpcpb.HashResponse(header=HEADER, hash=0xDEADBEEF)
    assert node.hashed == [(5, False), (0, True)]
    node.found = (Code.FUTURE_REV, None)
    assert router.call(M + "HashKV", rpcpb.HashKVRequest(revision=50)) == (
        Grpc.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision",
    )  # fmt: skip


def test_member_list(node, router):
    path = "/etcdserverpb.Cluster/MemberList"
    expected = rpcpb.MemberListResponse(
        header=rpcpb.ResponseHeader(cluster_id=7, member_id=8, raft_term=2),
        members=[
            rpcpb.Member(
                ID=8, name="n1", peerURLs=["http://localhost:2380"],
                clientURLs=["http://10.0.0.1:2379"],
            ),
            rpcpb.Member(ID=9, name="n2", peerURLs=["http://h:2380"], isLearner=True),
        ],
    )  # fmt: skip
    assert router.call(path, rpcpb.MemberListRequest()) == expected
    assert node.read_indexes == 0
    assert router.call(path, rpcpb.MemberListRequest(linearizable=True)) == expected
    assert node.read_indexes == 1
    node.ready = Code.NO_LEADER
    assert router.call(path, rpcpb.MemberListRequest(linearizable=True)) == (
        Grpc.UNAVAILABLE, "etcdserver: no leader",
    )  # fmt: skip


def test_membership_changes_are_passed_to_the_node(node, router):
    path = "/etcdserverpb.Cluster/Member"
    header = rpcpb.ResponseHeader(cluster_id=7, member_id=8, raft_term=2)
    urls = ["http://b:1", "http://a:1"]
    added = router.call(path + "Add", rpcpb.MemberAddRequest(peerURLs=urls, isLearner=True))
    row = Member(0, "", ("http://a:1", "http://b:1"), learner=True)
    assert node.changes.pop() == (MemberOp.ADD, 0, row)
    assert added.member.ID == 9 and len(added.members) == 2 and added.header == header
    removed = router.call(path + "Remove", rpcpb.MemberRemoveRequest(ID=9))
    assert node.changes.pop() == (MemberOp.REMOVE, 9, None) and removed.header == header
    router.call(path + "Update", rpcpb.MemberUpdateRequest(ID=9, peerURLs=urls))
    assert node.changes.pop() == (MemberOp.UPDATE, 9, Member(9, "", row.peer_urls))
    promoted = router.call(path + "Promote", rpcpb.MemberPromoteRequest(ID=9))
    assert node.changes.pop() == (MemberOp.PROMOTE, 9, None) and len(promoted.members) == 2
    assert router.call(M + "MoveLeader", rpcpb.MoveLeaderRequest(targetID=9)) == (
        rpcpb.MoveLeaderResponse()
    )
    assert node.changes.pop() == (MemberOp.MOVE_LEADER, 9, None)
    node.change_outcome = (Code.NOT_LEADER, 0)
    assert router.call(M + "MoveLeader", rpcpb.MoveLeaderRequest(targetID=9)) == (
        Grpc.FAILED_PRECONDITION,
        "etcdserver: not leader",
    )


@pytest.mark.parametrize("leader", [8, 9, 0])
def test_only_the_leader_confirms_a_transfer_to_itself(node, router, leader):
    node.seen = MemberStatus(1, 1, 1, leader, 1, 1, 1)
    node.change_outcome = (Code.NOT_LEADER, 0)
    refused = Grpc.FAILED_PRECONDITION, "etcdserver: not leader"
    response = router.call(M + "MoveLeader", rpcpb.MoveLeaderRequest(targetID=8))
    assert response == (rpcpb.MoveLeaderResponse() if leader == 8 else refused)


@pytest.mark.parametrize("urls", [[], ["h:1"], ["ftp://h:1"], ["http://h"], ["http://h:1/x"]])
def test_invalid_member_urls_are_refused(node, router, urls):
    for name, request in (
        ("Add", rpcpb.MemberAddRequest(peerURLs=urls)),
        ("Update", rpcpb.MemberUpdateRequest(ID=9, peerURLs=urls)),
    ):
        assert router.call(f"/etcdserverpb.Cluster/Member{name}", request) == (
            Grpc.INVALID_ARGUMENT,
            "etcdserver: given member URLs are invalid",
        )
    assert not node.changes


def native_call(node, kind, request):
    answers = []
    body = request if isinstance(request, bytes) else request.SerializeToString()
    serve_native(
        node, kind, body, lambda code, body: answers.append((code, body)), NO_CLIENT, lambda: None
    )
    assert len(answers) == 1
    return answers[0]


def test_the_native_member_list_includes_native_urls(node, router):
    code, body = native_call(node, Kind.MEMBER_LIST, rpcpb.MemberListRequest())
    found = kvnodepb_pb2.MemberListResponse.FromString(body)
    assert (code, node.read_indexes) == (Code.OK, 0)
    assert [list(member.zmqURLs) for member in found.members] == [
        ["tcp://10.0.0.1:2382", "tcp://10.0.0.1:9"],
        ["tcp://h:2382"],
    ]
    # etcd's clients read the same bytes and skip the field.
    as_etcds = rpcpb.MemberListResponse.FromString(body)
    as_etcds.DiscardUnknownFields()
    assert router.call("/etcdserverpb.Cluster/MemberList", rpcpb.MemberListRequest()) == as_etcds
    node.ready = Code.NO_LEADER
    asked = native_call(node, Kind.MEMBER_LIST, rpcpb.MemberListRequest(linearizable=True))
    assert asked == (Code.NO_LEADER, b"") and node.read_indexes == 1


def test_hash_kv_over_the_native_protocol(node):
    node.found = (Code.OK, HashOfKeys(0xDEADBEEF, 5, -1, 9))
    code, body = native_call(node, Kind.HASH_KV, rpcpb.HashKVRequest(revision=5))
    assert code == Code.OK
    assert rpcpb.HashKVResponse.FromString(body) == rpcpb.HashKVResponse(
        header=HEADER, hash=0xDEADBEEF, compact_revision=-1, hash_revision=5
    )
    node.found = (Code.FUTURE_REV, None)
    assert native_call(node, Kind.HASH_KV, rpcpb.HashKVRequest()) == (Code.FUTURE_REV, b"")


def test_membership_changes_over_the_native_protocol(node):
    def call(kind, request, response):
        code, body = native_call(node, kind, request)
        assert code == Code.OK
        return response.FromString(body)

    urls = ["http://b:1", "http://a:1"]
    request = rpcpb.MemberAddRequest(peerURLs=urls)
    added = call(Kind.MEMBER_ADD, request, rpcpb.MemberAddResponse)
    assert added.member.ID == 9 and len(added.members) == 2
    assert node.changes.pop() == (MemberOp.ADD, 0, Member(0, "", ("http://a:1", "http://b:1")))
    call(Kind.MEMBER_REMOVE, rpcpb.MemberRemoveRequest(ID=9), rpcpb.MemberRemoveResponse)
    assert node.changes.pop() == (MemberOp.REMOVE, 9, None)
    request = rpcpb.MemberUpdateRequest(ID=9, peerURLs=urls)
    call(Kind.MEMBER_UPDATE, request, rpcpb.MemberUpdateResponse)
    assert node.changes.pop()[:2] == (MemberOp.UPDATE, 9)
    call(Kind.MEMBER_PROMOTE, rpcpb.MemberPromoteRequest(ID=9), rpcpb.MemberPromoteResponse)
    assert node.changes.pop() == (MemberOp.PROMOTE, 9, None)
    call(Kind.MOVE_LEADER, rpcpb.MoveLeaderRequest(targetID=9), rpcpb.MoveLeaderResponse)
    assert node.changes.pop() == (MemberOp.MOVE_LEADER, 9, None)
    node.change_outcome = (Code.NOT_LEADER, 0)
    moved = native_call(node, Kind.MOVE_LEADER, rpcpb.MoveLeaderRequest(targetID=9))
    assert moved == (Code.NOT_LEADER, b"")
    node.changes.clear()
    refused = native_call(node, Kind.MEMBER_ADD, rpcpb.MemberAddRequest(peerURLs=["x"]))
    assert refused == (Code.MEMBER_BAD_URLS, b"") and not node.changes


def test_a_failing_native_handler_returns_an_error(node, caplog):
    node.members = lambda: 1 // 0
    code, detail = native_call(node, Kind.MEMBER_LIST, rpcpb.MemberListRequest())
    assert code and detail == b"kvnode: the handler failed, see the server log"
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.parametrize("kind", NATIVE_HANDLERS)
def test_a_native_body_that_does_not_decode_is_refused(node, kind):
    assert native_call(node, kind, b"\xff\xff") == (Code.MALFORMED, b"")


def test_a_malformed_request_fails_its_call(router):
    assert router.call(M + "HashKV", b"\xff\xff")[0] == Grpc.INTERNAL


def test_a_handler_that_fails_ends_its_call(node, router, caplog):
    node.status = lambda: 1 // 0
    assert router.call(M + "Status", b"")[0] == Grpc.INTERNAL
    assert "ZeroDivisionError" in caplog.text


def test_a_response_after_a_disconnect_is_dropped(node, router):
    waiting = []
    node.defragment = lambda caller, done: waiting.append(done)
    call = router.open(M + "Defragment")
    call.on_message(b"")
    call.on_gone()
    waiting[0](Code.OK, b"")
    assert (call.sent, call.status) == ([], None)


def test_auth_queries_wait_for_a_read_index(node, router):
    assert router.call("/etcdserverpb.Auth/AuthStatus", b"") == rpcpb.AuthStatusResponse(
        header=HEADER, authRevision=1
    )
    assert node.read_indexes == 1
    node.ready = Code.NO_LEADER
    for name in ("AuthStatus", "Authenticate", "UserGet", "UserList", "RoleGet", "RoleList"):
        assert router.call(f"/etcdserverpb.Auth/{name}", b"") == (
            Grpc.UNAVAILABLE,
            "etcdserver: no leader",
        )


def test_no_password_is_proposed(node, router):
    add = rpcpb.AuthUserAddRequest(name="a", password="secret")
    passwd = rpcpb.AuthUserChangePasswordRequest(name="a", password="secret")
    without = rpcpb.AuthUserAddRequest(name="a", password="secret")
    without.options.no_password = True
    for name, request in (("UserAdd", add), ("UserChangePassword", passwd), ("UserAdd", without)):
        router.call(f"/etcdserverpb.Auth/{name}", request)
    bodies = [body for _, body in node.proposed]
    assert [b"secret" in body for body in bodies] == [False] * 3
    assert [b"aGFzaA==" in body for body in bodies] == [True, True, False]


# --- health ---------------------------------------------------------------------------------------

H = "/grpc.health.v1.Health/"
Health = health_pb2.HealthCheckResponse


def test_health_of_the_server_and_of_an_unknown_service(router):
    assert router.call(H + "Check", b"").status == Health.SERVING
    request = health_pb2.HealthCheckRequest(service="x")
    assert router.call(H + "Check", request) == (Grpc.NOT_FOUND, "unknown service")
    listed = router.call(H + "List", b"")
    assert {name: entry.status for name, entry in listed.statuses.items()} == {"": Health.SERVING}


def test_health_watch_sends_nothing_after_a_disconnect(router):
    call, other = router.open(H + "Watch"), router.open(H + "Watch")
    call.on_message(b"")
    other.on_message(health_pb2.HealthCheckRequest(service="x").SerializeToString())
    call.on_gone()
    router.health.drain()
    assert [Health.FromString(m).status for m in call.sent] == [Health.SERVING]
    assert [Health.FromString(m).status for m in other.sent] == [Health.SERVICE_UNKNOWN]
    assert router.call(H + "Check", b"").status == Health.NOT_SERVING


def test_health_watchers_are_notified_of_shutdown(router):
    call = router.open(H + "Watch")
    call.on_message(b"")
    router.health.drain()
    assert Health.FromString(call.sent[-1]).status == Health.NOT_SERVING
    assert (call.status, call.text) == (Grpc.UNAVAILABLE, "etcdserver: server stopped")
    router.health.set_serving(True)
    assert router.call(H + "Check", b"").status == Health.NOT_SERVING


# --- reflection -----------------------------------------------------------------------------------


class Reflection:
    """One reflection stream."""

    def __init__(self, router: Router, version: str) -> None:
        self.module = {"v1": reflection_pb2, "v1alpha": reflection_v1alpha_pb2}[version]
        path = f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo"
        self.call = router.open(path)

    def ask(self, **what):
        request = self.module.ServerReflectionRequest(host="h", **what)
        self.call.on_message(request.SerializeToString())
        response = self.module.ServerReflectionResponse.FromString(self.call.sent[-1])
        assert (response.valid_host, response.original_request) == ("h", request)
        return response


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
def test_reflection(router, version):
    stream = Reflection(router, version)
    names = [s.name for s in stream.ask(list_services="*").list_services_response.service]
    assert names == sorted({rpc.service for rpc in RPCS.values()})
    kv = POOL.FindFileByName("kvnode/proto/rpc.proto").serialized_pb
    for symbol in ("etcdserverpb.KV", "etcdserverpb.KV.Range", "etcdserverpb.PutRequest.key"):
        found = stream.ask(file_containing_symbol=symbol).file_descriptor_response
        assert found.file_descriptor_proto[0] == kv
    by_name = stream.ask(file_by_filename="kvnode/proto/kv.proto").file_descriptor_response
    assert len(by_name.file_descriptor_proto) == 1
    none = stream.ask(all_extension_numbers_of_type="etcdserverpb.PutRequest")
    assert none.all_extension_numbers_response.base_type_name == "etcdserverpb.PutRequest"
    assert not none.all_extension_numbers_response.extension_number
    stream.call.on_half_close()
    assert stream.call.status == Grpc.OK


def test_reflection_sends_an_import_once(router):
    stream = Reflection(router, "v1")
    first = stream.ask(file_containing_symbol="v3lockpb.Lock").file_descriptor_response
    again = stream.ask(file_containing_symbol="v3lockpb.Lock").file_descriptor_response
    assert len(first.file_descriptor_proto) > 1
    assert list(again.file_descriptor_proto) == [first.file_descriptor_proto[0]]


@pytest.mark.parametrize(
    ("what", "code"),
    [
        ({"file_containing_symbol": "no.Such"}, Grpc.NOT_FOUND),
        ({"file_by_filename": "no.proto"}, Grpc.NOT_FOUND),
        ({"all_extension_numbers_of_type": "no.Such"}, Grpc.NOT_FOUND),
        ({"file_containing_extension": {"containing_type": "a", "extension_number": 1}},
         Grpc.NOT_FOUND),
        ({}, Grpc.INVALID_ARGUMENT),
    ],
)  # fmt: skip
def test_reflection_errors(router, what, code):
    assert Reflection(router, "v1").ask(**what).error_response.error_code == code


# --- arbitrary input ------------------------------------------------------------------------------


@pytest.mark.parametrize("path", sorted(p for p in PYTHON_PATHS if not p.startswith("/v3")))
def test_arbitrary_input_does_not_crash_a_handler(node, router, path, caplog):
    """Random and corrupted messages get a response or an error status.

    Locks and elections need a real node, so tests/faults/attacks/test_rpc_bytes.py covers them.
    """
    rng = random.Random(path)
    node.found = (Code.OK, HashOfKeys(1, 2, 3, 4))
    for _ in range(60):
        message = RPCS[path].request()
        fill(rng, message)
        data = message.SerializeToString()
        if rng.random() < 0.7:
            data = (
                corrupt_bytes(rng, data) if rng.random() < 0.7 else rng.randbytes(rng.randrange(40))
            )
        call = router.open(path)
        if call.status is None:
            call.on_message(data)
        if RPCS[path].client_streams:
            call.on_half_close()
        call.on_gone()
        assert call.status is not None or RPCS[path].server_streams
        for sent in call.sent:
            RPCS[path].response.FromString(sent)
    assert not caplog.records
