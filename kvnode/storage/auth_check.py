"""Checks that the records of users, roles and tokens are consistent, for `kvnode verify`.

_core/auth/records defines their layouts. The store finds flipped bits by its checksums, so this
looks for records that are lost or were written wrongly.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from kvnode._core.auth.records import NEXT, NUMBER, OLDEST, ROLE, TOKEN, USER
from kvnode._core.codec.messages import decode_fields
from kvnode.base.errors import DecodeError
from kvnode.base.wire import protos

ROOT = b"root"
U32_BYTES = 4  # a user's number or a count of tokens, at the start of a record
LAST_USED = slice(4, 12)  # in a token's record
TOKEN_BYTES = 16  # the size of a token's record


def _number_key(record: bytes) -> bytes:
    """Returns the user's number that a record starts with, in the big-endian form of the keys."""
    return bytes(reversed(record[:U32_BYTES]))


class AuthRecordCheck:
    """All records of TREE_AUTH, grouped by kind."""

    def __init__(self, records: Iterable[tuple[bytes, bytes]]) -> None:
        self.by_kind: dict[bytes, dict[bytes, bytes]] = {
            kind: {} for kind in (USER, ROLE, NUMBER, TOKEN, OLDEST)
        }
        self.next_number = 1
        self.unknown: list[bytes] = []
        for key, value in records:
            if key == NEXT:
                self.next_number = int.from_bytes(value, "little")
            elif key[:1] in self.by_kind:
                self.by_kind[key[:1]][key[1:]] = value
            else:
                self.unknown.append(key)

    def findings(self) -> Iterator[tuple[bytes, str]]:
        """Yields (key, description) for each inconsistency."""
        for key in self.unknown:
            yield key, "not a record of a user, role or token"
        for kind, check in ((USER, self._user), (ROLE, self._role)):
            for name, value in self.by_kind[kind].items():
                try:
                    yield from ((kind + name, text) for text in check(name, value))
                except DecodeError as error:
                    yield kind + name, str(error)
        yield from self._numbers()
        yield from self._tokens()

    def _user(self, name: bytes, value: bytes) -> Iterator[str]:
        user = protos.User.read(decode_fields(value[U32_BYTES:]))
        if name not in user.strings("name"):
            yield "the record belongs to another user"
        if self.by_kind[NUMBER].get(_number_key(value), b"")[U32_BYTES:] != name:
            yield "the user's number does not refer back to this user"
        for role in user.strings("roles"):
            if role != ROOT and role not in self.by_kind[ROLE]:
                yield f"the user has the role {role!r}, which is missing"

    def _role(self, name: bytes, value: bytes) -> Iterator[str]:
        role = protos.Role.read(decode_fields(value))
        if name not in role.strings("name"):
            yield "the record belongs to another role"
        for permission in role.strings("keyPermission"):
            if not protos.Permission.read(decode_fields(permission)).string("key"):
                yield "a permission has no key"

    def _numbers(self) -> Iterator[tuple[bytes, str]]:
        tokens = Counter(key[:U32_BYTES] for key in self.by_kind[OLDEST])
        for number, value in self.by_kind[NUMBER].items():
            token_count = int.from_bytes(value[:U32_BYTES], "little")
            name = value[U32_BYTES:]
            if _number_key(self.by_kind[USER].get(name, b"")) != number:
                yield NUMBER + number, "a number without its user"
            if token_count != tokens[number]:
                yield NUMBER + number, f"the token count is wrong: {tokens[number]} tokens exist"
            if int.from_bytes(number, "big") >= self.next_number:
                yield NUMBER + number, "a number that was not assigned yet"

    def _tokens(self) -> Iterator[tuple[bytes, str]]:
        placed = set()
        for token, value in self.by_kind[TOKEN].items():
            number = _number_key(value)
            last_used = bytes(reversed(value[LAST_USED]))
            place = number + last_used + token
            placed.add(place)
            if len(value) != TOKEN_BYTES or place not in self.by_kind[OLDEST]:
                yield TOKEN + token, "the token is not in its user's token list"
            if number not in self.by_kind[NUMBER]:
                yield TOKEN + token, "the token belongs to no user"
        for place in self.by_kind[OLDEST].keys() - placed:
            yield OLDEST + place, "a token in a user's list is missing"
