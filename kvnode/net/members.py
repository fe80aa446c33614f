"""The encoding of the member table.

The state machine stores this table. Configuration changes, membership requests and CLUSTER frames
use the same encoding. It is a protobuf message, written by hand so that consensus and the
supervisor start without the protobuf library:

    1  repeated etcdserverpb.Member, with kvnode's own fields from number 1000 on
    2  repeated id of a removed member
    3  the format in force (base/versions); absent until a new cluster has chosen it
    4  the target version of a downgrade
    5  the time of the last backup
    6  only in requests and changes: who asked for it (base/authors); absent if a node did

Invariants:
  1. Equal tables have equal bytes: members and URLs are sorted, and empty fields are left out.
  2. Decoding raises DecodeError only, and skips fields that it does not know.

Worked example, member 1 "a" at http://h:1: `0a 11 08 01 12 01 61 1a 0a 687474703a2f2f683a31`,
with the lengths 0x11 of the member and 0x0a of the URL.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import Any, NamedTuple

from kvnode._core.codec.messages import decode_fields
from kvnode.base.errors import DecodeError
from kvnode.base.limits import NAME_BYTES_MAX
from kvnode.base.protobuf_wire import encode_fields

_MEMBERS, _REMOVED, _FORMAT, _DOWNGRADE, _BACKUP, _AUTHOR = 1, 2, 3, 4, 5, 6
_MEMBER_FIELDS = (1, 2, 3, 4, 5, 1000, 1001, 1002, 1003, 1004, 1005)    # in the order of `Member`


class MemberOp(IntEnum):
    """A membership request to the leader. The values are part of the peer protocol."""

    ADD = 1
    REMOVE = 2
    UPDATE = 3
    PROMOTE = 4
    PUBLISH = 5          # a member reports its name, client URLs, incarnation or a backup
    MOVE_LEADER = 6
    DOWNGRADE = 7        # the member's name holds the target version; an empty name cancels
    FINISH_UPGRADE = 8


class Member(NamedTuple):
    """One member of the cluster."""

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...] = ()
    learner: bool = False
    zmq_urls: tuple[str, ...] = ()
    promote: bool = False   # the learner becomes a voter automatically
    starts: int = 0         # its last known incarnation (net/peer_frames)
    format: int = 0         # the newest format that it can read
    backup: int = 0         # only in changes: the new value of the table's `backup`
    version: str = ""       # of its kvnode


class Table(NamedTuple):
    """A decoded member table."""

    members: list[Member]
    removed: frozenset[int]
    format: int             # 0 if the field is absent
    downgrade: str | None   # None if the field is absent; "" cancels a downgrade
    backup: int             # seconds since 1970, or 0 if no backup is known


def encode_members(
    members: Iterable[Member], removed: Iterable[int] = (), format: int = 0,
    downgrade: str | None = None, backup: int = 0,
) -> bytes:
    """Encodes a member table."""
    fields: list[tuple[int, Any]] = [(_MEMBERS, _encode_member(row)) for row in sorted(members)]
    fields += [(_REMOVED, member) for member in sorted(removed)]
    if format:
        fields.append((_FORMAT, format))
    if downgrade is not None:
        fields.append((_DOWNGRADE, downgrade))
    if backup:
        fields.append((_BACKUP, backup))
    return encode_fields(fields)


def decode_table(data: bytes) -> Table:
    """The inverse of `encode_members`. Errors: DecodeError."""
    fields = decode_fields(data)

    def values(number: int, kind: type) -> Any:
        return (value for found, value in fields if found == number and isinstance(value, kind))

    return Table(
        [_decode_member(row) for row in values(_MEMBERS, bytes)],
        frozenset(values(_REMOVED, int)),
        next(values(_FORMAT, int), 0),
        next((text.decode("ascii", "replace") for text in values(_DOWNGRADE, bytes)), None),
        next(values(_BACKUP, int), 0),
    )


def decode_members(data: bytes) -> list[Member]:
    """Returns only the members of a table. Errors: DecodeError."""
    return decode_table(data).members


def encode_author(author: bytes) -> bytes:
    """Returns the field for an author, to be appended to a table."""
    return encode_fields([(_AUTHOR, author)] if author else [])


def decode_author(data: bytes) -> bytes:
    """Returns a table's author, or b"". Errors: DecodeError."""
    found = dict(decode_fields(data)).get(_AUTHOR)
    return found[: 1 + NAME_BYTES_MAX] if isinstance(found, bytes) else b""


def _encode_member(member: Member) -> bytes:
    fields: list[tuple[int, Any]] = [(1, member.id)]
    for number, value in zip(_MEMBER_FIELDS[1:], member[1:], strict=True):
        if isinstance(value, tuple | list):
            fields += [(number, url) for url in sorted(value)]
        elif value:
            fields.append((number, value))
    return encode_fields(fields)


def _decode_member(data: bytes) -> Member:
    values: dict[int, Any] = dict(zip(_MEMBER_FIELDS, Member(0, "", ()), strict=True))
    urls: dict[int, list[str]] = {}
    try:
        for number, value in decode_fields(data):
            match values.get(number), value:
                case int() as old, int():
                    values[number] = type(old)(value)   # int or bool
                case str(), bytes() as name:
                    values[number] = name.decode()
                case tuple(), bytes() as url:
                    urls.setdefault(number, []).append(url.decode())
    except UnicodeDecodeError as error:
        raise DecodeError("members: a name or URL is not UTF-8") from error
    values |= {number: tuple(found) for number, found in urls.items()}
    member = Member(*values.values())
    if not member.id:
        raise DecodeError("members: a member has no id")
    return member
