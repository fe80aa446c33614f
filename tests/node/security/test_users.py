"""Tests authentication on a node: the JSON API, native clients, and internal requests."""

import json
import time
import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import bcrypt
import pytest
from google.protobuf import json_format
from google.protobuf.message import Message
from websockets.sync.client import connect
from websockets.typing import Subprotocol

from kvnode.base.codes import STATUS, Code, Kind
from kvnode.base.errors import RequestError
from kvnode.client.client import Client
from kvnode.client.links.link import ConnectionLost
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import rpc_pb2 as pb
from tests.support.clients.binding import WATCH, Binding, watch
from tests.support.clients.users import FLAGS, Server, both
from tests.support.metrics import values
from tests.support.servers.node import Node
from tests.support.waiting import wait_until


class AuthNode(Server):
    """A node with authentication enabled. root and `al`, who may access key k, are logged in."""

    def __init__(self, node: Node) -> None:
        super().__init__(node.port)
        self.node = node
        self.start_auth()
        self.make_user("al", both(b"k"))
        self.log_in("al")

    def client(self, user: str = "al", password: str = "pw", **more: Any) -> Client:
        """Returns a native client."""
        return Client(self.node.endpoint, user=user, password=password, **more)

    def put(self, user: str, key: bytes = b"k", **more: Any) -> Any:
        return self.call("KV/Put", pb.PutRequest(key=key, value=b"v", **more), user)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AuthNode]:
    """The node; its directory is verified at the end."""
    with Node(tmp_path_factory.mktemp("users") / "data", *FLAGS) as node:
        yield AuthNode(node)
    node.fsck()


def post(server: AuthNode, path: str, body: dict[str, Any], token: str = "") -> tuple[int, Any]:
    """Sends a POST and returns (status, response)."""
    headers = {"Authorization": token} if token else {}
    request = urllib.request.Request(
        f"http://{server.node.address}{path}", json.dumps(body).encode(), headers
    )
    try:
        with urllib.request.urlopen(request, timeout=20) as answer:
            return answer.status, json.load(answer)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)


@pytest.mark.smoke
def test_json(server: AuthNode) -> None:
    key = {"key": b64encode(b"k").decode()}
    assert post(server, "/v3/kv/put", key)[1]["message"] == "etcdserver: user name is empty"
    status, answer = post(server, "/v3/auth/authenticate", {"name": "al", "password": "pw"})
    assert status == 200
    for token in (answer["token"], f"Bearer {answer['token']}"):
        assert post(server, "/v3/kv/put", key, token)[0] == 200
    other = {"key": b64encode(b"x").decode()}
    assert post(server, "/v3/kv/range", other, answer["token"])[0] == 403
    assert post(server, "/v3/kv/range", key, "x")[0] == 401


@pytest.mark.parametrize("password", ["", "plain"])
def test_a_new_user_has_its_password_or_else_its_hash(server: AuthNode, password: str) -> None:
    name = f"hash and {password}"
    hashed = b64encode(bcrypt.hashpw(b"hashed", bcrypt.gensalt(4))).decode()
    request = pb.AuthUserAddRequest(name=name, password=password, hashedPassword=hashed)
    server.done("Auth/UserAdd", request)
    for guess in ("", "hashed", "plain", hashed):
        answer = server.log_in(name, guess)
        if guess == (password or "hashed"):
            assert isinstance(answer, Message)
        else:
            assert answer == STATUS[Code.AUTH_FAILED]


@pytest.mark.parametrize("hashed", ["$2a$04$no base64", "=", "bm8gYmNyeXB0", "JDJhJDA0JHg="])
def test_a_malformed_hash_lets_nobody_in(server: AuthNode, hashed: str) -> None:
    server.call("Auth/UserAdd", pb.AuthUserAddRequest(name=hashed, hashedPassword=hashed), "root")
    for guess in ("", hashed):
        assert server.log_in(hashed, guess) == STATUS[Code.AUTH_FAILED]


@pytest.mark.parametrize("hashed", ["AAAA=", "AAAA==", "AAAA====", "AAA==", "=", "AAAA\n="])
def test_excess_padding_is_refused_whatever_python_accepts(server: AuthNode, hashed: str) -> None:
    add = pb.AuthUserAddRequest(name=f"padded {hashed}", hashedPassword=hashed)
    assert server.call("Auth/UserAdd", add, "root") == STATUS[Code.NO_PASSWORD_USER]
    change = pb.AuthUserChangePasswordRequest(name="al", hashedPassword=hashed)
    assert server.call("Auth/UserChangePassword", change, "root") == STATUS[Code.NO_PASSWORD_USER]


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("offered", "chosen", "text"),
    [
        ("Bearer TOKEN", "Bearer", '"created":true}'),
        ("chat Bearer TOKEN", "Bearer", '"created":true}'),
        ("Bearer wrong", "Bearer", "invalid auth token"),
        ("chat TOKEN", None, "user name is empty"),
    ],
)
def test_a_websocket_takes_its_token_as_a_subprotocol(
    server: AuthNode, offered: str, chosen: str | None, text: str
) -> None:
    names = [*map(Subprotocol, offered.replace("TOKEN", server.tokens["al"]).split())]
    with connect(f"ws://{server.node.address}/v3/watch", subprotocols=names, proxy=None) as socket:
        socket.send('{"create_request": {"key": "aw=="}}')
        assert socket.subprotocol == chosen and text in str(socket.recv(60))


def refused(code: Code, client: Client, key: str = "k") -> None:
    with client, pytest.raises(RequestError) as error:
        client.put(key, "v")
    assert error.value.code == code


@pytest.mark.smoke
def test_native_clients_log_in(server: AuthNode) -> None:
    with server.client() as client:
        client.put("k", "native")
        assert client.get("k").value == b"native"
        for kind in (Kind.USER_LIST, Kind.DEFRAG):
            with pytest.raises(RequestError) as error:
                client.call(kind, b"")
            assert error.value.code is Code.PERMISSION_DENIED
    refused(Code.PERMISSION_DENIED, server.client(), "x")
    refused(Code.AUTH_FAILED, server.client(password="wrong"))
    refused(Code.AUTH_FAILED, server.client("eve"))
    refused(Code.USER_EMPTY, server.client("", password=""))
    refused(Code.INVALID_AUTH_TOKEN, Client(server.node.endpoint, token="x"))


@pytest.mark.slow(seconds=20)
def test_refused_logins_are_counted(server: AuthNode) -> None:
    def count() -> float:
        with urllib.request.urlopen(f"http://{server.node.address}/metrics", timeout=20) as page:
            return values(page.read().decode())["kvnode_logins_refused_total", ""]

    options = authpb.UserAddOptions(no_password=True)
    server.done("Auth/UserAdd", pb.AuthUserAddRequest(name="robot", options=options))
    before = count()
    server.log_in("al")
    refused(Code.INVALID_AUTH_TOKEN, Client(server.node.endpoint, token="x"))
    assert count() == before
    for name, code in (
        ("al", Code.AUTH_FAILED),
        ("unknown", Code.AUTH_FAILED),
        ("robot", Code.NO_PASSWORD_USER),
    ):
        before, login = count(), {"name": name, "password": "wrong"}
        assert server.call("Auth/Authenticate", pb.AuthenticateRequest(**login)) == STATUS[code]
        assert count() == before + 1
        assert post(server, "/v3/auth/authenticate", login)[1]["message"] == STATUS[code][1]
        assert count() == before + 2
        refused(code, server.client(name, "wrong"))
        assert count() == before + 3


def test_a_native_client_renews_its_login(server: AuthNode) -> None:
    """The client logs in again by itself when it reconnects with an invalid token."""
    with server.client() as client:
        client.put("k", "1")
        link = client._async._own_link
        link._handshake.token = "over"
        link.call_from_any_thread(link._fail_over, ConnectionLost("a test cut it"))
        client.put("k", "2")
        assert client.get("k").value == b"2"


def test_session_belongs_to_its_user(server: AuthNode) -> None:
    """Another user who presents the session's id gets a new session."""
    server.make_user("eve", role="al")
    with server.client() as client, server.client("eve") as other:
        client.put("k", "1")
        other.lock("unused")  # creates its link without connecting
        link = other._async._own_link
        link._requests.session.number = held = client._async._own_link._requests.session.number
        other.put("k", "2")
        assert link._requests.session.number not in (0, held)


def test_a_lease_expires(server: AuthNode) -> None:
    """Entries that the node proposes itself have no user and bypass permission checks."""
    server.done("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=9, TTL=1), "al")
    assert isinstance(server.put("al", lease=9), Message)
    wait_until(lambda: not server.done("KV/Range", pb.RangeRequest(key=b"k"), "al").count)


def test_alarm_is_raised_and_cleared(tmp_path: Path) -> None:
    with Node(tmp_path / "data", *FLAGS, "--quota-backend-bytes=400000") as node:
        server = AuthNode(node)
        full = STATUS[Code.NO_SPACE]
        value = pb.PutRequest(key=b"k", value=b"x" * 100_000)
        until = time.monotonic() + 60
        while server.call("KV/Put", value, "al") != full:
            assert time.monotonic() < until
        gone = server.done("KV/DeleteRange", pb.DeleteRangeRequest(key=b"k"), "al")
        server.done("KV/Compact", pb.CompactionRequest(revision=gone.header.revision))
        wait_until(lambda: server.put("al") != full)


# --- attacks from etcd's security advisories, over every protocol ---------------------------------

SECRET, LEASE = b"secret", 11


def deep(op: pb.RequestOp) -> pb.TxnRequest:
    """Wraps `op` in a nested transaction, in the branch that is not executed."""
    inner = pb.RequestOp(request_txn=pb.TxnRequest(failure=[op]))
    return pb.TxnRequest(success=[inner])


READ = pb.RangeRequest(key=SECRET)
BLIND = pb.PutRequest(key=b"blind", value=b"x", prev_kv=True)
FOREIGN = pb.PutRequest(key=b"k", value=b"x", lease=LEASE)
ATTACKS: list[tuple[str, int, str, Message]] = [
    ("/v3/kv/txn", Kind.TXN, "KV/Txn", deep(pb.RequestOp(request_range=READ))),
    ("/v3/kv/txn", Kind.TXN, "KV/Txn", deep(pb.RequestOp(request_put=BLIND))),
    ("/v3/kv/txn", Kind.TXN, "KV/Txn", deep(pb.RequestOp(request_put=FOREIGN))),
    ("/v3/kv/txn", Kind.TXN, "KV/Txn", pb.TxnRequest(compare=[pb.Compare(key=SECRET)])),
    ("/v3/kv/put", Kind.PUT, "KV/Put", BLIND),
    ("/v3/kv/put", Kind.PUT, "KV/Put", FOREIGN),
    ("/v3/kv/range", Kind.RANGE, "KV/Range", pb.RangeRequest(key=b"k", range_end=b"\0")),
    (
        "/v3/lease/timetolive",
        Kind.LEASE_TIME_TO_LIVE,
        "Lease/LeaseTimeToLive",
        pb.LeaseTimeToLiveRequest(ID=LEASE, keys=True),
    ),
    ("/v3/lease/leases", Kind.LEASE_LEASES, "Lease/LeaseLeases", pb.LeaseLeasesRequest()),
    ("/v3/lease/revoke", Kind.LEASE_REVOKE, "Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=LEASE)),
    ("/v3/cluster/member/list", Kind.MEMBER_LIST, "Cluster/MemberList", pb.MemberListRequest()),
    ("/v3/maintenance/status", Kind.STATUS, "Maintenance/Status", pb.StatusRequest()),
    ("/v3/maintenance/alarm", Kind.ALARM, "Maintenance/Alarm", pb.AlarmRequest()),
    (
        "/v3/maintenance/alarm",
        Kind.ALARM,
        "Maintenance/Alarm",
        pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, alarm=pb.NOSPACE),
    ),
    ("/v3/maintenance/hashkv", Kind.HASH_KV, "Maintenance/HashKV", pb.HashKVRequest()),
    ("/v3/kv/compaction", Kind.COMPACT, "KV/Compact", pb.CompactionRequest(revision=1)),
    ("/v3/auth/user/list", Kind.USER_LIST, "Auth/UserList", pb.AuthUserListRequest()),
]
ANY_USER = {"Cluster/MemberList", "Maintenance/Status"}
"""RPCs that any authenticated user may call. The same applies to listing alarms."""


def test_known_attacks_fail_over_every_protocol(server: AuthNode) -> None:
    server.done("Lease/LeaseGrant", pb.LeaseGrantRequest(ID=LEASE, TTL=1000))
    server.done("KV/Put", pb.PutRequest(key=SECRET, value=b"s", lease=LEASE))
    server.done(
        "Auth/RoleGrantPermission",
        pb.AuthRoleGrantPermissionRequest(
            name="al", perm=authpb.Permission(permType=authpb.Permission.WRITE, key=b"blind")
        ),
    )
    denied, empty = STATUS[Code.PERMISSION_DENIED], STATUS[Code.USER_EMPTY]
    with server.client(session=False) as al, Client(server.node.endpoint, session=False) as nobody:
        for path, kind, name, request in ATTACKS:
            body = json_format.MessageToDict(request)
            for user, client, refusal in (("al", al, denied), ("", nobody, empty)):
                if user and (name in ANY_USER or request == pb.AlarmRequest()):
                    continue
                assert server.call(name, request, user) == refusal, (name, request)
                status, answer = post(server, path, body, server.tokens[user])
                assert (answer["code"], answer["message"]) == refusal, (path, status)
                with pytest.raises(RequestError) as error:
                    client.call(kind, request.SerializeToString())
                assert STATUS[error.value.code] == refusal, kind


@pytest.mark.smoke
def test_watch_needs_permission_for_its_whole_range(server: AuthNode) -> None:
    """A from-key watch covers all later keys, so permission for the first one is not enough."""
    native = Binding(server.node.endpoint)
    native.hello(user="al", password="pw")
    native.stream(1, WATCH, watch(b"k"))
    assert pb.WatchResponse.FromString(native.message(1).body).canceled is False
    for key, end in ((b"k", b"\0"), (b"", b"\0"), (b"a", b"z"), (SECRET, b"")):
        create = pb.WatchCreateRequest(key=key, range_end=end)
        answer = server.call("Watch/Watch", pb.WatchRequest(create_request=create), "al")
        assert answer.canceled and "permission denied" in answer.cancel_reason
        native.stream(1, WATCH, watch(key, end))
        same = pb.WatchResponse.FromString(native.message(1).body)
        assert (same.canceled, same.cancel_reason) == (True, answer.cancel_reason)
    native.close()


def test_startup_logs_that_authentication_is_enabled(server: AuthNode) -> None:
    server.node.kill()
    server.node.start()
    server.node.wait_line("clients log in as users")
