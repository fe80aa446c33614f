"""Reads users and roles from this member's database.

A key is one byte for the kind of record, and then a name or a number. Logins and tokens refer to a
user by the user number (`_core/auth`), so a new password invalidates them. `_core/auth/records` has
the layouts.
"""

from typing import NamedTuple

from kvnode._core.auth.records import (
    ROLE,
    USER,
    decode_number,
    decode_user,
    number_key,
    records_end,
)
from kvnode.base.limits import NAME_BYTES_MAX
from kvnode.base.trees import TREE_AUTH
from kvnode.proto import auth_pb2 as authpb
from kvnode.server.gateway.context.database_view import DatabaseView


class NumberedUser(NamedTuple):
    number: int
    """A user gets a new number with each new password."""
    record: authpb.User


class StoredUsers:
    """Finds nothing while no database is open, such as while a corrupt one is being replaced."""

    def __init__(self, view: DatabaseView) -> None:
        self.view = view

    def get(self, key: bytes) -> bytes | None:
        # No user or role can be created with a longer name. The 1 is the byte for the kind.
        return self.view.get(TREE_AUTH, key) if len(key) <= 1 + NAME_BYTES_MAX else None

    def scan(self, prefix: bytes) -> list[tuple[bytes, bytes]]:
        """Return (key, value) for all records whose key starts with `prefix`."""
        if self.view.store is None:
            return []
        with self.view.begin_read() as txn:
            return list(txn.items(TREE_AUTH, prefix, records_end(prefix)))

    def user(self, name: str) -> NumberedUser | None:
        found = self.get(USER + name.encode())
        if found is None:
            return None
        number, message = decode_user(found)
        return NumberedUser(number, authpb.User.FromString(message))

    def name_of(self, number: int) -> str:
        """Return the name of the user with this number, or an empty string."""
        # The record has the count of the user's tokens, and the name.
        _, name = decode_number(self.get(number_key(number)) or b"")
        return name.decode()

    def role(self, name: str) -> authpb.Role | None:
        found = self.get(ROLE + name.encode())
        return None if found is None else authpb.Role.FromString(found)

    def user_names(self) -> list[str]:
        return [key.removeprefix(USER).decode() for key, _ in self.scan(USER)]

    def role_names(self) -> list[str]:
        return [key.removeprefix(ROLE).decode() for key, _ in self.scan(ROLE)]
