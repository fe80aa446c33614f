"""Reference implementation of the users, roles and permissions in `_core/auth`.

`change` executes an Auth request as it appears in the log, and `may` authorizes a user's request.
Both return a code. Only the features that the simulator's clients use are modeled, which excludes
previous keys, and a put on a lease whose other keys need other permissions.
"""

from dataclasses import dataclass, field

from kvnode.base.codes import USER_NOBODY, Code, Kind
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as pb
from tests.oracle.grants import permits
from tests.oracle.requests import (
    Delete,
    LeaseGrant,
    Put,
    Range,
    Request,
    SessionOpen,
    Txn,
)

ROOT = "root"
Right = tuple[int, bytes, bytes]  # type, key, range_end


@dataclass
class User:
    number: int
    roles: set[str] = field(default_factory=set)


@dataclass
class Users:
    """`revision` and `enabled` are etcd's auth revision and whether authentication is on."""

    enabled: bool = False
    revision: int = 1
    numbers: int = 0
    users: dict[str, User] = field(default_factory=dict)
    roles: dict[str, dict[tuple[bytes, bytes], int]] = field(default_factory=dict)

    @property
    def epoch(self) -> int:
        return self.revision << 1 | self.enabled

    # --- decisions

    def may(self, number: int, request: Request) -> Code:
        """Returns OK if the user with this number may make the request, or else the error."""
        if not self.enabled:
            return Code.OK
        if number == USER_NOBODY:
            return Code.USER_EMPTY
        found = [user for user in self.users.values() if user.number == number]
        if not found:
            return Code.INVALID_AUTH_TOKEN
        roles = found[0].roles
        if ROOT in roles or isinstance(request, SessionOpen | LeaseGrant):
            return Code.OK
        rights = [
            (kind, key, end)
            for role in roles
            for (key, end), kind in self.roles.get(role, {}).items()
        ]
        return Code.OK if covered(rights, request) else Code.PERMISSION_DENIED

    # --- changes

    def change(self, kind: int, body: bytes) -> Code:
        """Applies a change. Each one increments the revision, except AUTH_ENABLE and TOKENS."""
        if kind == Kind.TOKENS:
            given = kvnodepb.TokenChanges.FromString(body).given
            existing = {user.number for user in self.users.values()}
            if not given:
                return Code.OK
            if not self.enabled:
                return Code.AUTH_NOT_ENABLED
            return Code.OK if given[0].user in existing else Code.AUTH_FAILED
        if kind == Kind.AUTH_ENABLE:
            self.enabled = True
            return Code.OK
        code = CHANGES[Kind(kind)](self, body)
        self.revision += code == Code.OK
        return code

    def number(self) -> int:
        self.numbers += 1
        return self.numbers

    def user_add(self, body: bytes) -> Code:
        name = pb.AuthUserAddRequest.FromString(body).name
        if name in self.users:
            return Code.USER_ALREADY_EXIST
        self.users[name] = User(self.number())
        return Code.OK

    def user_delete(self, body: bytes) -> Code:
        gone = self.users.pop(pb.AuthUserDeleteRequest.FromString(body).name, None)
        return Code.USER_NOT_FOUND if gone is None else Code.OK

    def user_change_password(self, body: bytes) -> Code:
        name = pb.AuthUserChangePasswordRequest.FromString(body).name
        if name not in self.users:
            return Code.USER_NOT_FOUND
        self.users[name].number = self.number()
        return Code.OK

    def user_grant_role(self, body: bytes) -> Code:
        request = pb.AuthUserGrantRoleRequest.FromString(body)
        if request.user not in self.users:
            return Code.USER_NOT_FOUND
        if request.role != ROOT and request.role not in self.roles:
            return Code.ROLE_NOT_FOUND
        self.revision -= request.role in self.users[request.user].roles  # nothing changes
        self.users[request.user].roles.add(request.role)
        return Code.OK

    def user_revoke_role(self, body: bytes) -> Code:
        request = pb.AuthUserRevokeRoleRequest.FromString(body)
        if request.name not in self.users:
            return Code.USER_NOT_FOUND
        if request.role not in self.users[request.name].roles:
            return Code.ROLE_NOT_GRANTED
        self.users[request.name].roles.remove(request.role)
        return Code.OK

    def role_add(self, body: bytes) -> Code:
        name = pb.AuthRoleAddRequest.FromString(body).name
        if name in self.roles:
            return Code.ROLE_ALREADY_EXIST
        self.roles[name] = {}
        return Code.OK

    def role_delete(self, body: bytes) -> Code:
        name = pb.AuthRoleDeleteRequest.FromString(body).role
        if name not in self.roles:
            return Code.ROLE_NOT_FOUND
        del self.roles[name]
        for user in self.users.values():
            user.roles.discard(name)
        return Code.OK

    def role_grant_permission(self, body: bytes) -> Code:
        request = pb.AuthRoleGrantPermissionRequest.FromString(body)
        if request.name not in self.roles:
            return Code.ROLE_NOT_FOUND
        self.roles[request.name][request.perm.key, request.perm.range_end] = request.perm.permType
        return Code.OK

    def role_revoke_permission(self, body: bytes) -> Code:
        request = pb.AuthRoleRevokePermissionRequest.FromString(body)
        if request.role not in self.roles:
            return Code.ROLE_NOT_FOUND
        gone = self.roles[request.role].pop((request.key, request.range_end), None)
        return Code.PERMISSION_NOT_GRANTED if gone is None else Code.OK


def covered(rights: list[Right], request: Request) -> bool:
    """Returns whether `rights` cover every operation in a request, even in an untaken branch."""
    if isinstance(request, Put):
        return permits(rights, request.key, b"", True)
    if isinstance(request, Range | Delete):
        return permits(rights, request.key, request.end, isinstance(request, Delete))
    if isinstance(request, Txn):
        return all(
            permits(rights, compare.key, compare.end, False) for compare in request.compare
        ) and all(covered(rights, operation) for operation in request.success + request.failure)
    return False  # only root may make other requests


CHANGES = {
    Kind.USER_ADD: Users.user_add,
    Kind.USER_DELETE: Users.user_delete,
    Kind.USER_CHANGE_PASSWORD: Users.user_change_password,
    Kind.USER_GRANT_ROLE: Users.user_grant_role,
    Kind.USER_REVOKE_ROLE: Users.user_revoke_role,
    Kind.ROLE_ADD: Users.role_add,
    Kind.ROLE_DELETE: Users.role_delete,
    Kind.ROLE_GRANT_PERMISSION: Users.role_grant_permission,
    Kind.ROLE_REVOKE_PERMISSION: Users.role_revoke_permission,
}
