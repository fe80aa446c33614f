"""Every request passes admission, which checks its user. The Raft log records that user."""

from collections.abc import Callable, Iterable, Iterator

import pytest

from kvnode.base.codes import NEEDS, REQUESTS, STATUS, USER_UNRESOLVED, Code, Kind, Need
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.admission.admission import Login
from kvnode.server.gateway.gateway import Gateway
from kvnode.server.gateway.handlers.rpc_table import RPCS
from tests.ext.codec_probe import parse_batch
from tests.ext.memory_store import MemStore
from tests.support.in_memory.gateway import Applier, Call, applier, gateway, quarantine, store
from tests.support.in_memory.native_client import NativeClient

__all__ = ["applier", "gateway", "store"]  # fixtures

ROOT, AL = 1, 2
"""The IDs of the users that the `users` fixture creates."""
PUT, RANGE, WATCH = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/etcdserverpb.Watch/Watch"
EMPTY, DENIED, INVALID = [
    STATUS[code] for code in (Code.USER_EMPTY, Code.PERMISSION_DENIED, Code.INVALID_AUTH_TOKEN)
]


def change(gateway: Gateway, applier: Applier, kind: Kind, request: object) -> None:
    """Applies one change to users or roles on behalf of the node itself."""
    codes: list[int] = []
    body = request.SerializeToString()  # type: ignore[attr-defined]
    gateway.paths.own.propose(kind, body, lambda code, _: codes.append(code))
    applier.turn()
    gateway.pump()
    assert codes == [Code.OK]


def permission(key: bytes, end: bytes = b"") -> pb.AuthRoleGrantPermissionRequest:
    perm = authpb.Permission(permType=authpb.Permission.READWRITE, key=key, range_end=end)
    return pb.AuthRoleGrantPermissionRequest(name="r", perm=perm)


@pytest.fixture
def users(gateway: Gateway, applier: Applier, store: MemStore) -> Callable[[Kind, object], None]:
    """Enables authentication with two users: root, and al, who may read and write the key k.

    Returns a function that applies further changes.
    """
    gateway.view.store = store  # type: ignore[assignment]

    def more(kind: Kind, request: object) -> None:
        change(gateway, applier, kind, request)

    for name, role in (("root", "root"), ("al", "r")):
        more(Kind.USER_ADD, pb.AuthUserAddRequest(name=name))
        more(Kind.ROLE_ADD, pb.AuthRoleAddRequest(name=role))
        more(Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=name, role=role))
    more(Kind.ROLE_GRANT_PERMISSION, permission(b"k"))
    more(Kind.AUTH_ENABLE, pb.AuthEnableRequest())
    tokens = {b"root": ROOT, b"al": AL}
    gateway.paths.admission.user_of = lambda token, name: tokens.get(token, USER_UNRESOLVED)
    gateway.paths.reads.serve()
    assert gateway.ports.member.users.refresh_state() == (True, 8)
    Call(gateway, RANGE, pb.RangeRequest(key=b"k").SerializeToString())
    applier.turn()
    assert gateway.paths.admission.auth_enabled
    return more


def settled(applier: Applier, *calls: Call) -> list[tuple[int, str] | None]:
    """Runs the applier until the calls have settled, and returns their final statuses."""
    for _ in range(4):
        applier.turn()
        applier.gateway.on_database_changed()
    return [call.ended for call in calls]


GUARDED = sorted(path for path in RPCS if NEEDS[path] not in (Need.NOTHING, Need.TOKEN))


@pytest.mark.usefixtures("users")
def test_admission_rejects_missing_and_invalid_tokens(gateway: Gateway, applier: Applier) -> None:
    who = ({}, {"token": "x"})
    watches = [Call(gateway, WATCH, b"\x0a\x03\x0a\x01k", data) for data in who]
    calls = {
        path: [Call(gateway, path, b"", data) for data in who] for path in GUARDED if path != WATCH
    }
    settled(applier)
    assert len(calls) > 30
    for path, (nobody, untrusted) in calls.items():
        assert (nobody.ended, untrusted.ended) == (EMPTY, INVALID), path
    reasons = [pb.WatchResponse.FromString(call.messages[0]) for call in watches]
    assert [
        (response.canceled, response.cancel_reason.partition("desc = ")[2]) for response in reasons
    ] == [
        (True, EMPTY[1]),
        (True, INVALID[1]),
    ]


def test_every_rpc_has_an_access_rule() -> None:
    """The node refuses to start if a rule is missing."""
    assert RPCS.keys() <= NEEDS.keys()
    assert {row.rpc for row in REQUESTS.values() if row.rpc} <= NEEDS.keys()


class Native:
    """A client of the native port that has completed the handshake."""

    def __init__(self, gateway: Gateway) -> None:
        self.server = gateway.ports.native
        self.binding = NativeClient(gateway)

    def turn(self) -> None:
        """Lets the gateway process the messages that have arrived."""
        self.binding.wait_for_router()
        self.server.on_socket()

    def ask(self, kinds: Iterable[int], applier: Applier) -> dict[int, int]:
        """Sends an empty request of each kind and returns the response codes."""
        wanted = list(kinds)
        self.binding.request(*[(number, kind, 0, b"") for number, kind in enumerate(wanted)])
        self.turn()
        settled(applier)
        return {kind: self.binding.answer(number).code for number, kind in enumerate(wanted)}


@pytest.fixture
def native(gateway: Gateway, applier: Applier) -> Iterator[Native]:
    made = Native(gateway)
    yield made
    made.binding.close()


RPC_OF = {kind: row.rpc for kind, row in REQUESTS.items() if row.rpc}


@pytest.mark.usefixtures("users")
def test_every_native_request_passes_admission(native: Native, applier: Applier) -> None:
    # A watch is rejected in a watch response, which tests/node/security/test_users.py checks.
    guarded = [
        kind
        for kind, rpc in RPC_OF.items()
        if NEEDS[rpc] not in (Need.NOTHING, Need.TOKEN, Need.WATCH)
    ]
    assert set(native.ask(guarded, applier).values()) == {Code.USER_EMPTY}


@pytest.mark.parametrize("seen", [True, False])
def test_a_quarantined_member_only_reports_its_status(
    gateway: Gateway, applier: Applier, native: Native, request: pytest.FixtureRequest, seen: bool
) -> None:
    """Without a database the member cannot authenticate users.

    After a restart it does not even know whether authentication is enabled. With `seen`, the
    gateway learned that before the quarantine.
    """
    if seen:
        request.getfixturevalue("users")
        gateway.view.store = None
    quarantine(gateway)
    status = "/etcdserverpb.Maintenance/Status"
    calls = [Call(gateway, status, b"", data) for data in ({}, {"token": "al"}, {"token": "x"})]
    assert settled(applier, *calls) == [(0, "")] * 3
    restricted = [kind for kind, rpc in RPC_OF.items() if NEEDS[rpc] in (Need.USER, Need.ROOT)]
    answers = native.ask(restricted, applier)
    assert answers.pop(Kind.STATUS) == Code.OK
    assert answers.pop(Kind.LEASE_PURGE) in (Code.MALFORMED, Code.USER_EMPTY)  # it names no owner
    assert Code.QUARANTINED in answers.values()
    assert set(answers.values()) <= {Code.QUARANTINED, Code.USER_EMPTY}


@pytest.mark.full
@pytest.mark.parametrize("code", [Code.QUARANTINED, Code.UNAVAILABLE])
@pytest.mark.usefixtures("users")
def test_nobody_is_root_while_the_database_cannot_be_read(gateway: Gateway, code: Code) -> None:
    admission = gateway.paths.admission
    assert admission.admit(ROOT, Need.ROOT) == Code.OK
    admission.attach(user_of=admission.user_of, newest=lambda: code)
    assert admission.admit(ROOT, Need.ROOT) == admission.admit(AL, Need.ROOT) == code


def test_clients_cannot_send_internal_requests(
    gateway: Gateway, native: Native, applier: Applier
) -> None:
    """Internal requests cover gateway sessions, lease checkpoints, quarantine and tokens."""
    assert set(native.ask(set(Kind) - RPC_OF.keys(), applier).values()) == {Code.UNKNOWN_KIND}
    gateway.paths.proposals.send_queued()
    assert not gateway.paths.proposals.open


@pytest.mark.usefixtures("users")
def test_the_log_records_the_user_of_each_request(gateway: Gateway, applier: Applier) -> None:
    put = pb.PutRequest(key=b"k").SerializeToString()
    alarm = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.NOSPACE).SerializeToString()
    calls = [Call(gateway, PUT, put, {"token": token}) for token in ("al", "al", "root", "al")]
    calls.append(Call(gateway, "/etcdserverpb.Maintenance/Alarm", alarm, {"token": "root"}))
    gateway.paths.proposals.send_queued()
    groups = [
        group
        for open_one in gateway.paths.proposals.open.values()
        for group in parse_batch(open_one.batch)
    ]
    assert [(g["user"], [kind for kind, _ in g["requests"]]) for g in groups] == [
        (AL, [Kind.PUT] * 2),
        (ROOT, [Kind.PUT]),
        (AL, [Kind.PUT]),
        (ROOT, [Kind.ALARM]),
    ]
    assert settled(applier, *calls) == [(0, "")] * 5


@pytest.mark.usefixtures("users")
def test_each_refusal_has_a_read_index_of_its_own(gateway: Gateway, applier: Applier) -> None:
    """A token may be issued while the read index of an earlier call is in flight."""
    parked: list[tuple[int, int]] = []
    gateway.paths.http2.call_input.on_parked = lambda *call: parked.append(call)
    put = pb.PutRequest(key=b"k").SerializeToString()
    early, late = [Call(gateway, PUT, put, {"token": token}) for token in ("new", "newer")]
    settled(applier)
    assert len(parked) == 2
    gateway.paths.http2.call_input.unpark(*parked[0], 0)
    gateway.paths.admission.logins[b"newer"] = Login(AL)
    gateway.paths.http2.call_input.unpark(*parked[1], 0)
    assert settled(applier, early, late) == [INVALID, (0, "")]


def test_a_token_while_authentication_is_off_waits_once(gateway: Gateway, applier: Applier) -> None:
    """Another member may have enabled authentication. Later calls only need a dict lookup."""
    gateway.paths.admission.user_of = lambda token, name: USER_UNRESOLVED
    parked: list[tuple[int, int]] = []
    on_parked = gateway.paths.http2.call_input.on_parked
    gateway.paths.http2.call_input.on_parked = lambda *call: (parked.append(call), on_parked(*call))
    put = pb.PutRequest(key=b"k").SerializeToString()
    for _ in range(3):
        assert settled(applier, Call(gateway, PUT, put, {"token": "old"})) == [(0, "")]
    assert len(parked) == 1


def test_permissions_are_checked_again_when_a_request_is_applied(
    gateway: Gateway, applier: Applier, users: Callable[[Kind, object], None]
) -> None:
    """The gateway admits a put, but the Raft log orders it after its permission is revoked."""
    put = pb.PutRequest(key=b"k").SerializeToString()
    assert settled(applier, Call(gateway, PUT, put, {"token": "al"})) == [(0, "")]
    key = pb.AuthRoleRevokePermissionRequest(role="r", key=b"k")
    gateway.paths.own.propose(
        Kind.ROLE_REVOKE_PERMISSION, key.SerializeToString(), lambda code, _: None
    )
    late = Call(gateway, PUT, put, {"token": "al"})
    assert settled(applier, late) == [DENIED]


def test_a_watch_is_canceled_when_its_permission_is_revoked(
    gateway: Gateway, applier: Applier, users: Callable[[Kind, object], None]
) -> None:
    users(Kind.ROLE_GRANT_PERMISSION, permission(b"l"))
    calls = []
    for key in (b"k", b"l"):
        create = pb.WatchCreateRequest(key=key)
        calls.append(Call(gateway, WATCH, None, {"token": "al"}))
        calls[-1].made.send(pb.WatchRequest(create_request=create).SerializeToString())
    settled(applier)
    users(Kind.ROLE_REVOKE_PERMISSION, pb.AuthRoleRevokePermissionRequest(role="r", key=b"k"))
    for key in (b"k", b"l"):
        put = pb.PutRequest(key=key).SerializeToString()
        Call(gateway, PUT, put, {"token": "root"})
    settled(applier)
    ended, still_open = [
        [pb.WatchResponse.FromString(data) for data in call.messages[1:]] for call in calls
    ]
    assert [(response.canceled, len(response.events)) for response in ended] == [(True, 0)]
    assert "permission denied" in ended[0].cancel_reason
    assert [(response.canceled, len(response.events)) for response in still_open] == [(False, 1)]
