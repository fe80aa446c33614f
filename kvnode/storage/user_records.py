"""Checks that the records of users, roles and tokens are consistent, for `kvnode verify`.

_core/auth/records defines their layouts. The store finds flipped bits by its checksums, so this
looks for records that are lost or were written wrongly.
Caller: storage/scrub.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from kvnode._core.auth.records import NEXT, NUMBER, OLDEST, ROLE, TOKEN, USER
from kvnode._core.codec.messages import decode_fields
from kvnode.base import protos
from kvnode.base.errors import DecodeError

ROOT = b"root"
TOKEN_BYTES = 16        # the size of a token's record


class UserRecords:
    """All records of TREE_AUTH, grouped by kind."""

    def __init__(self, records: Iterable[tuple[bytes, bytes]]) -> None:
        self.of: dict[bytes, dict[bytes, bytes]] = {
            kind: {} for kind in (USER, ROLE, NUMBER, TOKEN, OLDEST)}
        self.next = 1
        self.unknown: list[bytes] = []
        for key, value in records:
            if key == NEXT:
                self.next = int.from_bytes(value, "little")
            elif key[:1] in self.of:
                self.of[key[:1]][key[1:]] = value
            else:
                self.unknown.append(key)

    def findings(self) -> Iterator[tuple[bytes, str]]:
        """Yields (key, description) for each inconsistency."""
        for key in self.unknown:
            yield key, "not a record of a user, role or token"
        for kind, check in ((USER, self._user), (ROLE, self._role)):
            for name, value in self.of[kind].items():
                try:
                    yield from ((kind + name, text) for text in check(name, value))
                except DecodeError as error:
                    yield kind + name, str(error)
        yield from self._numbers()
        yield from self._tokens()

    def _user(self, name: bytes, value: bytes) -> Iterator[str]:
        found = decode_fields(value[4:])
        if (protos.User.numbers["name"], name) not in found:
            yield "the record belongs to another user"
        if self.of[NUMBER].get(value[3::-1], b"")[4:] != name:
            yield "the user's number does not refer back to this user"
        for field, role in found:
            if field == protos.User.numbers["roles"] and role != ROOT and role not in self.of[ROLE]:
                yield f"the user has the role {role!r}, which is missing"

    def _role(self, name: bytes, value: bytes) -> Iterator[str]:
        found = decode_fields(value)
        if (protos.Role.numbers["name"], name) not in found:
            yield "the record belongs to another role"
        for field, permission in found:
            if (field == protos.Role.numbers["keyPermission"] and isinstance(permission, bytes)
                    and not dict(decode_fields(permission)).get(protos.Permission.numbers["key"])):
                yield "a permission has no key"

    def _numbers(self) -> Iterator[tuple[bytes, str]]:
        tokens = Counter(key[:4] for key in self.of[OLDEST])
        for number, value in self.of[NUMBER].items():
            if self.of[USER].get(value[4:], b"")[3::-1] != number:
                yield NUMBER + number, "a number without its user"
            if int.from_bytes(value[:4], "little") != tokens[number]:
                yield NUMBER + number, f"the token count is wrong: {tokens[number]} tokens exist"
            if int.from_bytes(number, "big") >= self.next:
                yield NUMBER + number, "a number that was not assigned yet"

    def _tokens(self) -> Iterator[tuple[bytes, str]]:
        placed = set()
        for token, value in self.of[TOKEN].items():
            place = value[3::-1] + value[11:3:-1] + token
            placed.add(place)
            if len(value) != TOKEN_BYTES or place not in self.of[OLDEST]:
                yield TOKEN + token, "the token is not in its user's token list"
            if value[3::-1] not in self.of[NUMBER]:
                yield TOKEN + token, "the token belongs to no user"
        for place in self.of[OLDEST].keys() - placed:
            yield OLDEST + place, "a token in a user's list is missing"
