"""Checks that the records of users, roles and tokens are consistent, for `kvnode verify`.

The records refer to each other. A USER has roles and a number, which is below NEXT. A NUMBER leads
back to its user, and counts that user's tokens. Each TOKEN also has an OLDEST record, which orders
a user's tokens by their last use.

_core/auth/records defines their layouts. The store finds flipped bits by its checksums, so this
looks for records that are lost or were written wrongly.
"""

from collections import Counter
from collections.abc import Iterable, Iterator

from kvnode._core.auth.records import (
    NEXT,
    NUMBER,
    OLDEST,
    ROLE,
    TOKEN,
    USER,
    decode_next,
    decode_number,
    decode_token,
    decode_user,
    encode_token,
    number_in_key,
    number_key,
    oldest_key,
    split_key,
)
from kvnode._core.codec.messages import decode_fields
from kvnode.base.errors import DecodeError
from kvnode.base.wire import protos

ROOT = b"root"


class AuthRecordCheck:
    """All records of TREE_AUTH, grouped by kind."""

    def __init__(self, records: Iterable[tuple[bytes, bytes]]) -> None:
        self.by_kind: dict[bytes, dict[bytes, bytes]] = {
            kind: {} for kind in (USER, ROLE, NUMBER, TOKEN, OLDEST)
        }
        self.next_number = 1
        self.unknown: list[bytes] = []
        for key, value in records:
            kind, _ = split_key(key)
            if kind == NEXT:
                self.next_number = decode_next(value)
            elif kind in self.by_kind:
                self.by_kind[kind][key] = value
            else:
                self.unknown.append(key)

    def findings(self) -> Iterator[tuple[bytes, str]]:
        """Yields (key, description) for each inconsistency."""
        for key in self.unknown:
            yield key, "not a record of a user, role or token"
        for kind, check in ((USER, self._user), (ROLE, self._role)):
            for key, value in self.by_kind[kind].items():
                _, name = split_key(key)
                try:
                    yield from ((key, text) for text in check(name, value))
                except DecodeError as error:
                    yield key, str(error)
        yield from self._numbers()
        yield from self._tokens()

    def _user(self, name: bytes, value: bytes) -> Iterator[str]:
        number, message = decode_user(value)
        user = protos.User.read(decode_fields(message))
        if name not in user.strings("name"):
            yield "the record belongs to another user"
        _, name_of_number = decode_number(self.by_kind[NUMBER].get(number_key(number), b""))
        if name_of_number != name:
            yield "the user's number does not refer back to this user"
        for role in user.strings("roles"):
            if role != ROOT and ROLE + role not in self.by_kind[ROLE]:
                yield f"the user has the role {role!r}, which is missing"

    def _role(self, name: bytes, value: bytes) -> Iterator[str]:
        role = protos.Role.read(decode_fields(value))
        if name not in role.strings("name"):
            yield "the record belongs to another role"
        for permission in role.strings("keyPermission"):
            if not protos.Permission.read(decode_fields(permission)).string("key"):
                yield "a permission has no key"

    def _numbers(self) -> Iterator[tuple[bytes, str]]:
        tokens = Counter(map(number_in_key, self.by_kind[OLDEST]))
        for key, value in self.by_kind[NUMBER].items():
            number = number_in_key(key)
            token_count, name = decode_number(value)
            number_of_user, message = decode_user(self.by_kind[USER].get(USER + name, b""))
            if not message or number_key(number_of_user) != key:
                yield key, "a number without its user"
            if token_count != tokens[number]:
                yield key, f"the token count is wrong: {tokens[number]} tokens exist"
            if number >= self.next_number:
                yield key, "a number that was not assigned yet"

    def _tokens(self) -> Iterator[tuple[bytes, str]]:
        placed = set()
        for key, value in self.by_kind[TOKEN].items():
            _, token = split_key(key)
            number, stamp, idle_ms = decode_token(value)
            place = oldest_key(number, stamp, token)
            placed.add(place)
            is_well_formed = value == encode_token(number, stamp, idle_ms)
            if not is_well_formed or place not in self.by_kind[OLDEST]:
                yield key, "the token is not in its user's token list"
            if number_key(number) not in self.by_kind[NUMBER]:
                yield key, "the token belongs to no user"
        for place in self.by_kind[OLDEST].keys() - placed:
            yield place, "a token in a user's list is missing"
