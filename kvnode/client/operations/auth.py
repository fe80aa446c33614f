"""The client's methods for authentication, users and roles."""

from __future__ import annotations

from kvnode.base.codes import Kind
from kvnode.base.wire import protos
from kvnode.client.arguments import public
from kvnode.client.messages import Data, choose, key_range
from kvnode.client.operations.sender import RequestSender
from kvnode.client.results import (
    AuthenticateResult,
    AuthResult,
    AuthStatusResult,
    RoleResult,
    RolesResult,
    UserResult,
    UsersResult,
)

PERMISSIONS = {"READ": 0, "WRITE": 1, "READWRITE": 2}


@public
class AuthOperations(RequestSender):
    """etcd's Auth service."""

    async def auth_status(self, *, timeout: float | None = None) -> AuthStatusResult:
        """Reports whether authentication is enabled."""
        return AuthStatusResult.decode(await self._call(Kind.AUTH_STATUS, b"", timeout))

    async def auth_enable(self, *, timeout: float | None = None) -> AuthResult:
        """Enables authentication. The user root must exist and have the role root."""
        return AuthResult.decode(await self._call(Kind.AUTH_ENABLE, b"", timeout))

    async def auth_disable(self, *, timeout: float | None = None) -> AuthResult:
        """Disables authentication, so that every client may do everything."""
        return AuthResult.decode(await self._call(Kind.AUTH_DISABLE, b"", timeout))

    async def authenticate(
        self, name: str, password: str, *, timeout: float | None = None
    ) -> AuthenticateResult:
        """Returns a token for another client. This client logs in with `user` and `password`.

        name: the user's name.
        """
        body = protos.AuthenticateRequest.encode(name=name, password=password)
        return AuthenticateResult.decode(await self._call(Kind.AUTHENTICATE, body, timeout))

    async def user_list(self, *, timeout: float | None = None) -> UsersResult:
        """Lists all users."""
        return UsersResult.decode(await self._call(Kind.USER_LIST, b"", timeout))

    async def user_get(self, name: str, *, timeout: float | None = None) -> UserResult:
        """Returns a user's roles.

        name: the user's name.
        """
        body = protos.AuthUserGetRequest.encode(name=name)
        return UserResult.decode(await self._call(Kind.USER_GET, body, timeout))

    async def user_add(
        self, name: str, password: str = "", *, timeout: float | None = None
    ) -> AuthResult:
        """Adds a user. A user without a password authenticates with a certificate.

        name: the user's name.
        """
        options = protos.UserAddOptions.encode(no_password=not password)
        body = protos.AuthUserAddRequest.encode(name=name, password=password, options=options)
        return AuthResult.decode(await self._call(Kind.USER_ADD, body, timeout))

    async def user_delete(self, name: str, *, timeout: float | None = None) -> AuthResult:
        """Deletes a user.

        name: the user's name.
        """
        body = protos.AuthUserDeleteRequest.encode(name=name)
        return AuthResult.decode(await self._call(Kind.USER_DELETE, body, timeout))

    async def user_change_password(
        self, name: str, password: str, *, timeout: float | None = None
    ) -> AuthResult:
        """Changes a user's password.

        name: the user's name.
        """
        body = protos.AuthUserChangePasswordRequest.encode(name=name, password=password)
        return AuthResult.decode(await self._call(Kind.USER_CHANGE_PASSWORD, body, timeout))

    async def user_grant_role(
        self, name: str, role: str, *, timeout: float | None = None
    ) -> AuthResult:
        """Grants a role to a user.

        name: the user's name.
        """
        body = protos.AuthUserGrantRoleRequest.encode(user=name, role=role)
        return AuthResult.decode(await self._call(Kind.USER_GRANT_ROLE, body, timeout))

    async def user_revoke_role(
        self, name: str, role: str, *, timeout: float | None = None
    ) -> AuthResult:
        """Revokes a role from a user.

        name: the user's name.
        """
        body = protos.AuthUserRevokeRoleRequest.encode(name=name, role=role)
        return AuthResult.decode(await self._call(Kind.USER_REVOKE_ROLE, body, timeout))

    async def role_list(self, *, timeout: float | None = None) -> RolesResult:
        """Lists all roles."""
        return RolesResult.decode(await self._call(Kind.ROLE_LIST, b"", timeout))

    async def role_get(self, name: str, *, timeout: float | None = None) -> RoleResult:
        """Returns a role's permissions.

        name: the role's name.
        """
        body = protos.AuthRoleGetRequest.encode(role=name)
        return RoleResult.decode(await self._call(Kind.ROLE_GET, body, timeout))

    async def role_add(self, name: str, *, timeout: float | None = None) -> AuthResult:
        """Adds a role without any permissions.

        name: the role's name.
        """
        body = protos.AuthRoleAddRequest.encode(name=name)
        return AuthResult.decode(await self._call(Kind.ROLE_ADD, body, timeout))

    async def role_delete(self, name: str, *, timeout: float | None = None) -> AuthResult:
        """Deletes a role.

        name: the role's name.
        """
        body = protos.AuthRoleDeleteRequest.encode(role=name)
        return AuthResult.decode(await self._call(Kind.ROLE_DELETE, body, timeout))

    async def role_grant_permission(
        self,
        name: str,
        permission: str,
        key: Data,
        range_end: Data = b"",
        *,
        prefix: bool = False,
        timeout: float | None = None,
    ) -> AuthResult:
        """Gives a role access to a key or a range.

        name: the role's name.
        permission: READ, WRITE or READWRITE.
        """
        access = choose("permission", permission, PERMISSIONS)
        key, range_end = key_range(key, range_end, prefix)
        permitted = protos.Permission.encode(permType=access, key=key, range_end=range_end)
        body = protos.AuthRoleGrantPermissionRequest.encode(name=name, perm=permitted)
        return AuthResult.decode(await self._call(Kind.ROLE_GRANT_PERMISSION, body, timeout))

    async def role_revoke_permission(
        self,
        name: str,
        key: Data,
        range_end: Data = b"",
        *,
        prefix: bool = False,
        timeout: float | None = None,
    ) -> AuthResult:
        """Revokes a role's permission on exactly this range.

        name: the role's name.
        """
        key, range_end = key_range(key, range_end, prefix)
        body = protos.AuthRoleRevokePermissionRequest.encode(
            role=name, key=key, range_end=range_end
        )
        return AuthResult.decode(await self._call(Kind.ROLE_REVOKE_PERMISSION, body, timeout))
