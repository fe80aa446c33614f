"""Tests aspects of users in the state machine that tests/differential cannot compare with etcd."""

import struct
from typing import Any

import pytest

from kvnode._core.auth import users
from kvnode._core.codec.envelope import build_batch
from kvnode._core.shared.connection_errors import rate_limit
from kvnode._core.state.machine import Machine
from kvnode.base.codes import Code, Kind
from kvnode.base.trees import TREE_AUTH
from kvnode.proto import auth_pb2 as authpb
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as pb
from kvnode.storage.auth_check import AuthRecordCheck
from tests.ext.memory_store import MemStore
from tests.oracle.requests import decode_results

NAMES = [bytes([number]) * 32 for number in range(9)]


class State:
    """Reloads the machine before each entry, to prove that all of its state is persisted."""

    def __init__(self) -> None:
        self.store = MemStore()
        self.index = 0

    def apply(self, kind: Kind, message: Any) -> int:
        """Applies one internal request and returns its result code."""
        machine = Machine(self.store, 1, 1)
        self.index += 1
        data = build_batch(
            [
                {
                    "member": 1,
                    "incarnation": 1,
                    "requests": [(int(kind), message.SerializeToString())],
                }
            ]
        )
        entry = struct.pack("<QQII", self.index, 1, 0, len(data)) + data
        ((_, answers),) = machine.apply(entry)
        (group,) = decode_results(answers)
        return group.results[0][0]

    def tokens(self, **changes: list[kvnodepb.Token]) -> int:
        return self.apply(Kind.TOKENS, kvnodepb.TokenChanges(**changes))

    def stamps(self) -> dict[bytes, int]:
        """Returns the last-used index of each stored token, keyed by its hash."""
        with self.store.begin_read() as txn:
            return {
                key[1:]: int.from_bytes(value[4:12], "little")
                for key, value in txn.items(TREE_AUTH, b"t")
                if key[:1] == b"t"
            }


def token(name: bytes, user: int = 1, stamp: int = 0) -> kvnodepb.Token:
    return kvnodepb.Token(sha256=name, user=user, stamp=stamp)


@pytest.fixture
def state() -> State:
    """Returns a state with authentication enabled and root as user 1."""
    made = State()
    for kind, request in (
        (Kind.USER_ADD, pb.AuthUserAddRequest(name="root")),
        (Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="root", role="root")),
        (Kind.AUTH_ENABLE, pb.AuthEnableRequest()),
    ):
        assert made.apply(kind, request) == Code.OK
    return made


def test_least_recently_used_token_is_evicted(
    state: State, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    rate_limit.counts.clear()
    monkeypatch.setattr(users, "TOKENS_PER_USER_MAX", 3)
    for name in NAMES[:3]:
        assert state.tokens(given=[token(name)]) == Code.OK
    assert state.tokens(used=[token(NAMES[0])]) == Code.OK
    assert state.tokens(given=[token(NAMES[3])]) == Code.OK
    assert list(state.stamps()) == [NAMES[0], NAMES[2], NAMES[3]]
    assert caplog.text.count("--auth-token-ttl") == 1


def test_token_used_in_the_meantime_does_not_expire(state: State) -> None:
    state.tokens(given=[token(NAMES[0])])
    seen = state.stamps()[NAMES[0]]
    state.tokens(used=[token(NAMES[0])])
    state.tokens(over=[token(NAMES[0], stamp=seen)])
    assert list(state.stamps()) == NAMES[:1]
    state.tokens(over=[token(NAMES[0], stamp=state.stamps()[NAMES[0]])])
    assert not state.stamps()


def test_changing_the_password_or_disabling_auth_revokes_tokens(state: State) -> None:
    state.tokens(given=[token(NAMES[0])])
    assert list(state.stamps()) == NAMES[:1]
    assert (
        state.apply(Kind.USER_CHANGE_PASSWORD, pb.AuthUserChangePasswordRequest(name="root"))
        == Code.OK
    )
    assert not state.stamps()
    assert state.tokens(given=[token(NAMES[1])]) == Code.AUTH_FAILED, "user number 1 is stale"
    assert state.tokens(given=[token(NAMES[1], user=2)]) == Code.OK
    assert state.apply(Kind.AUTH_DISABLE, pb.AuthDisableRequest()) == Code.OK
    assert not state.stamps()
    assert state.tokens(given=[token(NAMES[1], user=3)]) == Code.AUTH_NOT_ENABLED


def test_name_length_is_limited(state: State) -> None:
    for size, code in ((500, Code.OK), (501, Code.NAME_TOO_LONG)):
        assert state.apply(Kind.USER_ADD, pb.AuthUserAddRequest(name="x" * size)) == code
        assert state.apply(Kind.ROLE_ADD, pb.AuthRoleAddRequest(name="x" * size)) == code


def user_number(number: int) -> bytes:
    return number.to_bytes(4, "big")


CORRUPTION: dict[bytes, tuple[bytes, str]] = {
    b"uroot": (b"", "a number without its user"),
    b"rr": (b"", "has the role b'r', which is missing"),
    b"n" + user_number(1): (b"", "number does not refer back"),
    b"t" + NAMES[0]: (b"", "a token in a user's list is missing"),
    b"next": (bytes(4), "not assigned yet"),
    b"x": (b"1", "not a record of a user"),
    b"ual": (b"\2\0\0\0\x0a\xff", "truncated"),
}


def test_inconsistent_records_are_detected(state: State) -> None:
    """Deletes or corrupts one record of each kind."""
    permit = authpb.Permission(key=b"k")
    for kind, request in (
        (Kind.USER_ADD, pb.AuthUserAddRequest(name="al")),
        (Kind.ROLE_ADD, pb.AuthRoleAddRequest(name="r")),
        (Kind.ROLE_GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest(name="r", perm=permit)),
        (Kind.USER_GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="al", role="r")),
    ):
        assert state.apply(kind, request) == Code.OK
    state.tokens(given=[token(NAMES[0]), token(NAMES[1], user=2)])
    state.tokens(used=[token(NAMES[1])])
    with state.store.begin_read() as txn:
        records = dict(txn.items(TREE_AUTH))
    assert not list(AuthRecordCheck(records.items()).findings())
    for key, (value, expected) in CORRUPTION.items():
        corrupted = {**records, key: value}
        if not value:
            del corrupted[key]
        found = list(AuthRecordCheck(corrupted.items()).findings())
        assert any(expected in text for _, text in found), (key, found)
