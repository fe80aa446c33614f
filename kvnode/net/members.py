"""The encoding of the member table.

The state machine stores this table. Configuration changes, membership requests and CLUSTER frames
use the same encoding. It is a protobuf message, written by hand so that consensus and the
supervisor start without the protobuf library:

    1  repeated etcdserverpb.Member, with kvnode's own fields from number 1000 on
    2  repeated id of a removed member
    3  the format in force (base/versions); absent until a new cluster has chosen it
    4  only in requests and changes: who asked for it (base/authors); absent if a node did

Invariants:
  1. Equal tables have equal bytes: members and URLs are sorted, and empty fields are left out.
  2. Decoding raises DecodeError only, and skips fields that it does not know.

Worked example, member 1 "a" at http://h:1: `0a 11 08 01 12 01 61 1a 0a 687474703a2f2f683a31`,
with the lengths 0x11 of the member and 0x0a of the URL.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import NamedTuple, TypeVar

from kvnode._core.codec.messages import decode_fields
from kvnode.base.errors import DecodeError
from kvnode.base.limits import NAME_BYTES_MAX
from kvnode.base.protobuf_wire import encode_fields

_Value = TypeVar("_Value", int, bytes)


class _TableField(IntEnum):
    MEMBERS = 1
    REMOVED = 2
    FORMAT = 3
    AUTHOR = 4


class _MemberField(IntEnum):
    ID = 1
    NAME = 2
    PEER_URLS = 3
    CLIENT_URLS = 4
    LEARNER = 5
    ZMQ_URLS = 1000
    PROMOTE = 1001
    INCARNATION = 1002
    FORMAT = 1003
    VERSION = 1004


class MemberOp(IntEnum):
    """A membership request to the leader. The values are part of the peer protocol."""

    ADD = 1
    REMOVE = 2
    UPDATE = 3
    PROMOTE = 4
    PUBLISH = 5          # a member reports its name, client URLs, incarnation and version
    MOVE_LEADER = 6
    FINISH_UPGRADE = 7


class Member(NamedTuple):
    """One member of the cluster."""

    id: int
    name: str
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...] = ()
    learner: bool = False
    zmq_urls: tuple[str, ...] = ()
    promote: bool = False   # the learner becomes a voter automatically
    incarnation: int = 0    # of its last known start (net/peer_frames)
    format: int = 0         # the newest format that it can read
    version: str = ""       # of its kvnode


class Table(NamedTuple):
    """A decoded member table."""

    members: list[Member]
    removed: frozenset[int]
    format: int             # 0 if the field is absent


def encode_members(
    members: Iterable[Member], removed: Iterable[int] = (), format: int = 0, author: bytes = b""
) -> bytes:
    """Encodes a member table."""
    return _encode_unless_empty(
        *((_TableField.MEMBERS, _encode_member(member)) for member in sorted(members)),
        *((_TableField.REMOVED, member_id) for member_id in sorted(removed)),
        (_TableField.FORMAT, format),
        (_TableField.AUTHOR, author),
    )


def decode_table(data: bytes) -> Table:
    """Decodes a member table. Errors: DecodeError."""
    fields = _Fields(data)
    return Table(
        members=[_decode_member(row) for row in fields.repeated(_TableField.MEMBERS, bytes)],
        removed=frozenset(fields.repeated(_TableField.REMOVED, int)),
        format=fields.single(_TableField.FORMAT, int),
    )


def decode_members(data: bytes) -> list[Member]:
    """Returns only the members of a table. Errors: DecodeError."""
    return decode_table(data).members


def decode_author(data: bytes) -> bytes:
    """Returns the author of a request or a change, or b"". Errors: DecodeError."""
    return _Fields(data).single(_TableField.AUTHOR, bytes)[: 1 + NAME_BYTES_MAX]


def _encode_member(member: Member) -> bytes:
    return _encode_unless_empty(
        (_MemberField.ID, member.id),
        (_MemberField.NAME, member.name),
        *((_MemberField.PEER_URLS, url) for url in sorted(member.peer_urls)),
        *((_MemberField.CLIENT_URLS, url) for url in sorted(member.client_urls)),
        (_MemberField.LEARNER, member.learner),
        *((_MemberField.ZMQ_URLS, url) for url in sorted(member.zmq_urls)),
        (_MemberField.PROMOTE, member.promote),
        (_MemberField.INCARNATION, member.incarnation),
        (_MemberField.FORMAT, member.format),
        (_MemberField.VERSION, member.version),
    )


def _decode_member(data: bytes) -> Member:
    fields = _Fields(data)
    try:
        member = Member(
            id=fields.single(_MemberField.ID, int),
            name=fields.single(_MemberField.NAME, bytes).decode(),
            peer_urls=fields.texts(_MemberField.PEER_URLS),
            client_urls=fields.texts(_MemberField.CLIENT_URLS),
            learner=bool(fields.single(_MemberField.LEARNER, int)),
            zmq_urls=fields.texts(_MemberField.ZMQ_URLS),
            promote=bool(fields.single(_MemberField.PROMOTE, int)),
            incarnation=fields.single(_MemberField.INCARNATION, int),
            format=fields.single(_MemberField.FORMAT, int),
            version=fields.single(_MemberField.VERSION, bytes).decode(),
        )
    except UnicodeDecodeError as error:
        raise DecodeError("members: a name or URL is not UTF-8") from error
    if not member.id:
        raise DecodeError("members: a member has no id")
    return member


def _encode_unless_empty(*fields: tuple[int, int | bytes | str]) -> bytes:
    return encode_fields((number, value) for number, value in fields if value)


class _Fields:
    """The fields of a protobuf message. A value of the wrong type counts as an unknown field."""

    def __init__(self, data: bytes) -> None:
        self._by_number: dict[int, list[int | bytes]] = {}
        for number, value in decode_fields(data):
            self._by_number.setdefault(number, []).append(value)

    def repeated(self, number: int, kind: type[_Value]) -> list[_Value]:
        return [value for value in self._by_number.get(number, ()) if isinstance(value, kind)]

    def single(self, number: int, kind: type[_Value]) -> _Value:
        """As in protobuf, the last value counts, and an absent field is 0 or empty."""
        values = self.repeated(number, kind)
        return values[-1] if values else kind()

    def texts(self, number: int) -> tuple[str, ...]:
        return tuple(value.decode() for value in self.repeated(number, bytes))
