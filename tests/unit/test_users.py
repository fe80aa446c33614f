"""Users in the state machine: what the comparison with etcd (tests/differential) can't show."""

from __future__ import annotations

import struct
from typing import Any

import pytest

from kvnode._core.auth import users
from kvnode._core.codec.envelope import build_batch
from kvnode._core.state.machine import Machine
from kvnode._core.storage.storetxn import TREE_AUTH
from kvnode.base.codes import Code, Kind
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as pb
from kvnode.storage.userrecords import UserRecords
from tests.ext.memstore import MemStore
from tests.oracle.requests import decode_results

NAMES = [bytes([number]) * 32 for number in range(9)]


class State:
    """A machine that is loaded anew before each entry: nothing may live in its memory alone."""

    def __init__(self) -> None:
        self.store = MemStore()
        self.index = 0

    def apply(self, kind: Kind, message: Any) -> int:
        """The code of one request of the node's own."""
        machine = Machine(self.store, 1, 1)
        self.index += 1
        data = build_batch([{
            "member": 1, "incarnation": 1, "requests": [(int(kind), message.SerializeToString())],
        }])
        entry = struct.pack("<QQII", self.index, 1, 0, len(data)) + data
        ((_, answers),) = machine.apply(entry)
        (group,) = decode_results(answers)
        return group.results[0][0]

    def tokens(self, **changes: list[kvnodepb.Token]) -> int:
        return self.apply(Kind.TOKENS, kvnodepb.TokenChanges(**changes))

    def there(self) -> dict[bytes, int]:
        """The tokens that count, and their stamps."""
        with self.store.begin_read() as txn:
            return {key[1:]: int.from_bytes(value[4:12], "little")
                    for key, value in txn.items(TREE_AUTH, b"t") if key[:1] == b"t"}


def token(name: bytes, user: int = 1, stamp: int = 0) -> kvnodepb.Token:
    return kvnodepb.Token(sha256=name, user=user, stamp=stamp)


@pytest.fixture
def state() -> State:
    """The user root with number 1, and authentication on."""
    made = State()
    for kind, request in (
        (Kind.USER_ADD, pb.AuthUserAddRequest(name="root")),
        (Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="root", role="root")),
        (Kind.AUTH_ENABLE, pb.AuthEnableRequest()),
    ):
        assert made.apply(kind, request) == Code.OK
    return made


def test_the_longest_unused_token_goes_for_a_new_one(
    state: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(users, "TOKENS_PER_USER_MAX", 3)
    for name in NAMES[:3]:
        assert state.tokens(given=[token(name)]) == Code.OK
    assert state.tokens(used=[token(NAMES[0])]) == Code.OK
    assert state.tokens(given=[token(NAMES[3])]) == Code.OK
    assert list(state.there()) == [NAMES[0], NAMES[2], NAMES[3]]


def test_a_token_that_was_used_meanwhile_is_not_over(state: State) -> None:
    state.tokens(given=[token(NAMES[0])])
    seen = state.there()[NAMES[0]]
    state.tokens(used=[token(NAMES[0])])
    state.tokens(over=[token(NAMES[0], stamp=seen)])
    assert list(state.there()) == NAMES[:1]
    state.tokens(over=[token(NAMES[0], stamp=state.there()[NAMES[0]])])
    assert not state.there()


def test_a_new_password_and_the_end_of_authentication_end_tokens(state: State) -> None:
    state.tokens(given=[token(NAMES[0])])
    assert state.apply(
        Kind.USER_CHANGE_PASSWORD, pb.AuthUserChangePasswordRequest(name="root")) == Code.OK
    assert not state.there()
    assert state.tokens(given=[token(NAMES[1])]) == Code.AUTH_FAILED, "who asked had number 1"
    assert state.tokens(given=[token(NAMES[1], user=2)]) == Code.OK
    assert state.apply(Kind.AUTH_DISABLE, pb.AuthDisableRequest()) == Code.OK
    assert not state.there()
    assert state.tokens(given=[token(NAMES[1], user=3)]) == Code.AUTH_NOT_ENABLED


def test_names_have_a_bound(state: State) -> None:
    for size, code in ((500, Code.OK), (501, Code.NAME_TOO_LONG)):
        assert state.apply(Kind.USER_ADD, pb.AuthUserAddRequest(name="x" * size)) == code
        assert state.apply(Kind.ROLE_ADD, pb.AuthRoleAddRequest(name="x" * size)) == code


def one(number: int) -> bytes:
    return number.to_bytes(4, "big")


DAMAGE: dict[bytes, tuple[bytes, str]] = {
    b"uroot": (b"", "a number without its user"),
    b"rr": (b"", "has the role b'r', which is missing"),
    b"n" + one(1): (b"", "number does not refer back"),
    b"t" + NAMES[0]: (b"", "a token in a user's list is missing"),
    b"next": (bytes(4), "not assigned yet"),
    b"x": (b"1", "not a record of a user"),
    b"ual": (b"\2\0\0\0\x0a\xff", "truncated"),
}


def test_what_does_not_fit_is_found(state: State) -> None:
    """Of each kind of record one is lost or spoiled."""
    right = authpb.Permission(key=b"k")
    for kind, request in (
        (Kind.USER_ADD, pb.AuthUserAddRequest(name="al")),
        (Kind.ROLE_ADD, pb.AuthRoleAddRequest(name="r")),
        (Kind.ROLE_GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest(name="r", perm=right)),
        (Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="al", role="r")),
    ):
        assert state.apply(kind, request) == Code.OK
    state.tokens(given=[token(NAMES[0]), token(NAMES[1], user=2)])
    state.tokens(used=[token(NAMES[1])])
    with state.store.begin_read() as txn:
        records = dict(txn.items(TREE_AUTH))
    assert not list(UserRecords(records.items()).findings())
    for key, (value, said) in DAMAGE.items():
        spoiled = {**records, key: value}
        if not value:
            del spoiled[key]
        found = list(UserRecords(spoiled.items()).findings())
        assert any(said in text for _, text in found), (key, found)
