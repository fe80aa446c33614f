"""Compares users, roles and permissions between kvnode and etcd.

Every user calls every RPC in the service descriptors. Requests that take keys are tried with each
span, and in each position in a transaction. Random calls then test the Auth service itself.
"""

import itertools
import os
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.message import Message

from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.handlers.rpc_table import RPCS
from tests.differential.final_checks import check_data
from tests.differential.responses import blank
from tests.support.clients.users import FLAGS, E, Server
from tests.support.servers.client_tls import ClientTls
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node

READ, WRITE, BOTH = range(3)
LEASE, OTHER_LEASE = 7, 8

ROLES: dict[str, list[tuple[int, bytes, bytes]]] = {
    "one": [(BOTH, b"b", b"")],
    "reads": [(READ, b"b", b"d")],
    "writes": [(WRITE, b"b", b"d")],
    "parts": [(BOTH, b"a", b"c"), (READ, b"c", b"cc"), (READ, b"cb", b"f"), (WRITE, b"c", b"")],
    "open": [(BOTH, b"b", b"\0")],
    "all": [(BOTH, b"\0", b"\0")],
    "none": [],
}
USERS = ["root", *ROLES, "", "?"]
"""The user '' sends no token, and '?' sends an invalid one."""

SPANS = [
    (b"b", b""), (b"c", b""), (b"b", b"d"), (b"b", b"e"), (b"a", b"c"), (b"b", b"\0"),
    (b"\0", b"\0"), (b"b", b"b"), (b"bb", b"c"),
]  # fmt: skip


@pytest.fixture
def pair(tmp_path: Path, tls: ClientTls) -> Iterator[tuple[Server, Server]]:
    """(kvnode, etcd), as `set_up` leaves them. Each test changes them, so it gets its own."""
    if find("etcd") is None:
        pytest.skip(why_missing())
    with (
        tls.configure(Etcd(tmp_path / "etcd", *FLAGS)) as etcd,
        tls.configure(Node(tmp_path / "kvnode", *FLAGS)) as node,
    ):
        servers = Server(node.port, tls=tls.credentials), Server(etcd.port, tls=tls.credentials)
        set_up(servers)
        yield servers
    check_data(node)


def alike(pair: tuple[Server, Server], name: str, request: Message, user: str = "") -> Any:
    """Asserts that both servers give the same response, and returns it."""
    ours, theirs = [blank(server.call(name, request, user)) for server in pair]
    assert ours == theirs, (name, user, request)
    return theirs


def right(kind: int, key: bytes, end: bytes) -> authpb.Permission:
    return authpb.Permission(permType=kind, key=key, range_end=end)  # type: ignore[arg-type]


def set_up(pair: tuple[Server, Server]) -> None:
    """Creates the users, their roles and some keys (two with leases), and enables auth."""
    for user in ["root", *ROLES]:
        alike(pair, "Auth/UserAdd", pb.AuthUserAddRequest(name=user, password="pw"))
    for role, rights in ROLES.items():
        alike(pair, "Auth/RoleAdd", pb.AuthRoleAddRequest(name=role))
        for granted in rights:
            alike(
                pair,
                "Auth/RoleGrantPermission",
                pb.AuthRoleGrantPermissionRequest(name=role, perm=right(*granted)),
            )
        alike(pair, "Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user=role, role=role))
    alike(pair, "Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root"))
    for number, key in ((LEASE, b"c"), (OTHER_LEASE, b"x")):
        alike(pair, "Lease/LeaseGrant", pb.LeaseGrantRequest(ID=number, TTL=1000))
        alike(pair, "KV/Put", pb.PutRequest(key=key, value=b"v", lease=number))
    for key in (b"a", b"b", b"cb", b"d"):
        alike(pair, "KV/Put", pb.PutRequest(key=key, value=b"v"))
    alike(pair, "Auth/AuthEnable", pb.AuthEnableRequest())
    for server in pair:
        for user in ["root", *ROLES]:
            assert isinstance(server.log_in(user), Message)


def in_success(op: pb.RequestOp) -> pb.TxnRequest:
    return pb.TxnRequest(success=[op])


def in_failure(op: pb.RequestOp) -> pb.TxnRequest:
    return pb.TxnRequest(failure=[op])


def deep(op: pb.RequestOp) -> pb.TxnRequest:
    """Wraps `op` in a nested transaction, in the branch that is not executed."""
    return in_success(pb.RequestOp(request_txn=in_failure(op)))


def key_requests(key: bytes, end: bytes) -> Iterator[tuple[str, Message]]:
    """Yields every request that takes a span, both alone and in each position in a transaction."""
    range_ = pb.RangeRequest(key=key, range_end=end)
    deletes = [
        pb.DeleteRangeRequest(key=key, range_end=end, prev_kv=prev) for prev in (False, True)
    ]
    operations = [pb.RequestOp(request_range=range_)]
    operations += [pb.RequestOp(request_delete_range=request) for request in deletes]
    yield "KV/Range", range_
    yield "KV/RangeStream", range_
    yield (
        "Watch/Watch",
        pb.WatchRequest(create_request=pb.WatchCreateRequest(key=key, range_end=end)),
    )
    for request in deletes:
        yield "KV/DeleteRange", request
    if not end:
        puts = [
            pb.PutRequest(key=key, value=b"w"),
            pb.PutRequest(key=key, value=b"w", prev_kv=True),
            pb.PutRequest(key=key, ignore_value=True),
            pb.PutRequest(key=key, value=b"w", lease=LEASE),
            pb.PutRequest(key=key, value=b"w", lease=OTHER_LEASE),
        ]
        operations += [pb.RequestOp(request_put=request) for request in puts]
        for put in puts:
            yield "KV/Put", put
    compare = pb.Compare(key=key, range_end=end, target=pb.Compare.VERSION, version=0)
    yield "KV/Txn", pb.TxnRequest(compare=[compare])
    yield "KV/Txn", deep(pb.RequestOp(request_txn=pb.TxnRequest(compare=[compare])))
    places: list[Callable[[pb.RequestOp], pb.TxnRequest]] = [in_success, in_failure, deep]
    for place, operation in itertools.product(places, operations):
        yield "KV/Txn", place(operation)


def lease_requests() -> Iterator[tuple[str, Message]]:
    for number in (LEASE, OTHER_LEASE, 99):
        yield "Lease/LeaseKeepAlive", pb.LeaseKeepAliveRequest(ID=number)
        yield "Lease/LeaseTimeToLive", pb.LeaseTimeToLiveRequest(ID=number)
        yield "Lease/LeaseTimeToLive", pb.LeaseTimeToLiveRequest(ID=number, keys=True)
    yield "Lease/LeaseLeases", pb.LeaseLeasesRequest()


HARMLESS: dict[str, Message] = {
    "KV/Compact": pb.CompactionRequest(revision=1 << 40),
    "Lease/LeaseGrant": pb.LeaseGrantRequest(ID=LEASE, TTL=1000),
    "Maintenance/MoveLeader": pb.MoveLeaderRequest(targetID=5),
    "Cluster/MemberAdd": pb.MemberAddRequest(peerURLs=["http://127.0.0.1:1"]),
    "Cluster/MemberUpdate": pb.MemberUpdateRequest(ID=5, peerURLs=["http://127.0.0.1:1"]),
    "Auth/UserGet": pb.AuthUserGetRequest(name="none"),
}
"""Requests to use where an empty request would change the state or be invalid."""

NOT_BY_ROOT = {"Auth/AuthDisable", "Cluster/MemberAdd"}


def other_requests() -> Iterator[tuple[str, Message]]:
    """Yields requests for the remaining RPCs in the service descriptors."""
    named = {"KV/Range", "KV/RangeStream", "KV/Put", "KV/DeleteRange", "KV/Txn", "Watch/Watch"}
    for path, rpc in RPCS.items():
        name = path.removeprefix(E)
        if path.startswith(E) and name not in named:
            yield name, HARMLESS.get(name, rpc.request())
    yield "Maintenance/Alarm", pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, alarm=pb.NOSPACE)
    for user in ("root", "one", "nobody"):
        yield "Auth/UserGet", pb.AuthUserGetRequest(name=user)
        yield "Auth/RoleGet", pb.AuthRoleGetRequest(role=user)


def cases() -> list[tuple[str, str, Message]]:
    """Returns every case as (user, RPC, request)."""
    found = [*other_requests(), *lease_requests()]
    for span in SPANS:
        found += key_requests(*span)
    return [
        (user, name, request)
        for name, request in found
        for user in USERS
        if not (user == "root" and name in NOT_BY_ROOT)
    ]


OWN = {
    "Maintenance/Status",
    "Maintenance/Snapshot",
    "Maintenance/Hash",
    "Maintenance/Defragment",
    "Lease/LeaseTimeToLive",
}
"""These responses are server-specific, so only success or failure is compared."""


def run(pair: tuple[Server, Server], chosen: list[tuple[str, str, Message]]) -> list[str]:
    """Runs the cases and describes those where the servers differ."""
    wrong = []
    for user, name, request in chosen:
        ours, theirs = [blank(server.call(name, request, user)) for server in pair]
        if name in OWN and isinstance(ours, Message) and isinstance(theirs, Message):
            continue
        if ours != theirs:
            wrong.append(f"{user!r} {name} {request}: {ours} but etcd {theirs}")
    return wrong


STEP = 23  # stride of the short test; coprime to the number of users


def test_sample_of_users_and_spans(pair: tuple[Server, Server]) -> None:
    assert not run(pair, cases()[::STEP])


@pytest.mark.slow(seconds=60)
def test_each_user_and_each_span(pair: tuple[Server, Server], tls: ClientTls) -> None:
    differences = run(pair, cases())
    # docs/reference/etcd.md lists this one: a certificate that names no user may use no leases.
    listed = ["Grant", "Revoke", "KeepAlive", "KeepAlive", "TimeToLive"]
    assert len(differences) == (len(listed) if tls.scheme == "https" else 0), differences
    for difference, name in zip(differences, listed, strict=False):
        assert difference.startswith(f"'' Lease/Lease{name} ")
        assert "permission denied') but etcd" in difference


NAMES = ["root", "u", "v", "r", ""]
KEYS = [b"", b"a", b"b", b"\0"]


def random_change(rng: random.Random) -> tuple[str, Message]:
    """Returns a random Auth call. There are few names and keys, so calls often interact."""
    name, other = rng.choice(NAMES), rng.choice(NAMES)
    key, end = rng.choice(KEYS), rng.choice(KEYS)
    options = authpb.UserAddOptions(no_password=True) if rng.random() < 0.2 else None
    perm = right(rng.randrange(3), key, end) if rng.random() < 0.95 else None
    calls: list[tuple[str, Message]] = [
        ("UserAdd", pb.AuthUserAddRequest(name=name, password="pw", options=options)),
        ("UserGet", pb.AuthUserGetRequest(name=name or "u")),
        ("UserList", pb.AuthUserListRequest()),
        ("UserDelete", pb.AuthUserDeleteRequest(name=name)),
        (
            "UserChangePassword",
            pb.AuthUserChangePasswordRequest(name=name, password=rng.choice(["pw", "pw", ""])),
        ),
        ("UserGrantRole", pb.AuthUserGrantRoleRequest(user=name, role=other)),
        ("UserRevokeRole", pb.AuthUserRevokeRoleRequest(name=name, role=other)),
        ("RoleAdd", pb.AuthRoleAddRequest(name=name)),
        ("RoleGet", pb.AuthRoleGetRequest(role=name)),
        ("RoleList", pb.AuthRoleListRequest()),
        ("RoleDelete", pb.AuthRoleDeleteRequest(role=name)),
        ("RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name=name, perm=perm)),
        ("RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name=name, perm=perm)),
        (
            "RoleRevokePermission",
            pb.AuthRoleRevokePermissionRequest(role=name, key=key, range_end=end),
        ),
        ("AuthStatus", pb.AuthStatusRequest()),
        ("AuthEnable", pb.AuthEnableRequest()),
        ("AuthDisable", pb.AuthDisableRequest()),
    ]
    found, request = rng.choice(calls)
    return "Auth/" + found, request


def compare_random_calls(pair: tuple[Server, Server], count: int) -> None:
    """Compares `count` random Auth calls, mostly by root, mixed with logins and reads."""
    rng = random.Random(int(os.environ.get("KVNODE_SEED", "1")))
    for _ in range(count):
        user = rng.choice(["root", "root", "root", "u", ""])
        if rng.random() < 0.3:
            ours, theirs = [server.log_in(user) for server in pair]
            assert blank(ours) == blank(theirs), user
        name, request = random_change(rng)
        if isinstance(request, pb.AuthRoleGrantPermissionRequest):
            # etcd may keep the permission that a grant should replace (etcd#21845).
            revoke = pb.AuthRoleRevokePermissionRequest(
                role=request.name, key=request.perm.key, range_end=request.perm.range_end
            )
            alike(pair, "Auth/RoleRevokePermission", revoke, user)
        alike(pair, name, request, user)
        if rng.random() < 0.3:
            key, end = rng.choice(KEYS[1:]), rng.choice(KEYS)
            alike(pair, "KV/Range", pb.RangeRequest(key=key, range_end=end), rng.choice(["u", ""]))


def test_random_auth_calls(pair: tuple[Server, Server]) -> None:
    compare_random_calls(pair, 100)


@pytest.mark.slow(seconds=90)
def test_random_auth_calls_long(pair: tuple[Server, Server]) -> None:
    compare_random_calls(pair, 10_000)
