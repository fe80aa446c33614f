"""Users and roles as this member's map has them. Callers: server/gateway/users, tokens, signing."""

from __future__ import annotations

from kvnode._core.auth.records import NUMBER, ROLE, USER
from kvnode._core.storage.storetxn import TREE_AUTH
from kvnode.api.node import User
from kvnode.proto import auth_pb2 as authpb
from kvnode.server.gateway.mapview import MapView


class StoredUsers:
    """Reads of TREE_AUTH; layouts: `_core/auth/records`. Without a map nothing is there."""

    def __init__(self, view: MapView) -> None:
        self.view = view

    def get(self, key: bytes) -> bytes | None:
        """One record."""
        if self.view.store is None:
            return None
        with self.view.begin_read() as txn:
            return txn.get(TREE_AUTH, key)

    def scan(self, prefix: bytes) -> list[tuple[bytes, bytes]]:
        """(key, value) of all records that begin so."""
        out = []
        if self.view.store is not None:
            with self.view.begin_read() as txn:
                for key, value in txn.items(TREE_AUTH, prefix):
                    if not key.startswith(prefix):
                        break
                    out.append((key, value))
        return out

    def user(self, name: str) -> User | None:
        """A user."""
        found = self.get(USER + name.encode())
        if found is None:
            return None
        return User(int.from_bytes(found[:4], "little"), authpb.User.FromString(found[4:]))

    def name_of(self, number: int) -> str:
        """Whose number it is; empty: nobody's."""
        found = self.get(NUMBER + number.to_bytes(4, "big"))
        return found[4:].decode() if found else ""

    def role(self, name: str) -> authpb.Role | None:
        """A role."""
        found = self.get(ROLE + name.encode())
        return None if found is None else authpb.Role.FromString(found)

    def names(self, roles: bool) -> list[str]:
        """All roles, or all users."""
        return [key[1:].decode() for key, _ in self.scan(ROLE if roles else USER)]
