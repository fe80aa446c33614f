"""The encoding of the member table.

The state machine stores this table. Configuration changes, membership requests and CLUSTER frames
use the same encoding. It is a protobuf message, written by hand so that consensus and the
supervisor start without the protobuf library:

    1  repeated etcdserverpb.Member, with kvnode's own fields from number 1000 on
    2  repeated id of a removed member
    3  the format in force (base/versions); absent until a new cluster has chosen it
    4  only in requests and changes: the author (base/connections/authors); absent for a node
    5  the store ID, from format 3 on
    6  true if the store had served before it got that ID: in format 2, or as etcd before a live
       migration. A migrated store has this field even before field 5 (`continues_etcd`).

Invariants:
  1. Equal tables have equal bytes: members and URLs are sorted, and empty fields are left out.
  2. Decoding raises DecodeError only, and skips fields that it does not know.

Worked example, member 1 "a" at http://h:1: `0a 11 08 01 12 01 61 1a 0a 687474703a2f2f683a31`,
with the lengths 0x11 of the member and 0x0a of the URL.
"""

from collections.abc import Iterable
from enum import IntEnum
from typing import NamedTuple

from kvnode._core.codec.messages import decode_fields
from kvnode.base.errors import DecodeError
from kvnode.base.limits import NAME_BYTES_MAX
from kvnode.base.wire import protos
from kvnode.base.wire.protobuf_wire import MessageType

_TABLE = MessageType(members=1, removed=2, format=3, author=4, store_id=5, from_upgrade=6)
_MEMBER = MessageType(
    **protos.Member.numbers, promote=1001, incarnation=1002, format=1003, version=1004
)


class MemberOp(IntEnum):
    """A membership request to the leader. The values are part of the peer protocol."""

    ADD = 1
    REMOVE = 2
    UPDATE = 3
    PROMOTE = 4
    PUBLISH = 5  # a member reports its name, client URLs, member incarnation and version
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
    promote: bool = False  # the learner becomes a voter automatically
    incarnation: int = 0  # of its last known start (net/peers/peer_frames)
    format: int = 0  # the newest format that it can read
    version: str = ""  # of its kvnode


class StoreID(NamedTuple):
    """Distinguishes a store from all others, even from those with the same cluster ID."""

    number: int  # random, and never 0
    from_upgrade: bool = False  # the store had served without an ID: in format 2, or as etcd


class DecodedMembers(NamedTuple):
    """A decoded member table."""

    members: list[Member]
    removed: frozenset[int]
    format: int  # 0 if the field is absent
    store_id: StoreID | None
    continues_etcd: bool


def encode_members(
    members: Iterable[Member],
    removed: Iterable[int] = (),
    format: int = 0,
    author: bytes = b"",
    store_id: StoreID | None = None,
    continues_etcd: bool = False,
) -> bytes:
    """Encodes a member table."""
    rows = [_encode_member(member) for member in sorted(members)]
    number, from_upgrade = store_id or (0, continues_etcd)
    return _TABLE.encode(
        members=rows,
        removed=sorted(removed),
        format=format,
        author=author,
        store_id=number,
        from_upgrade=from_upgrade,
    )


def decode_table(data: bytes) -> DecodedMembers:
    """Decodes a member table. Errors: DecodeError."""
    fields = _TABLE.read(decode_fields(data))
    number = fields.integer("store_id")
    from_upgrade = bool(fields.integer("from_upgrade"))
    return DecodedMembers(
        members=[_decode_member(row) for row in fields.strings("members")],
        removed=frozenset(fields.integers("removed")),
        format=fields.integer("format"),
        store_id=StoreID(number, from_upgrade) if number else None,
        continues_etcd=from_upgrade and not number,
    )


def decode_members(data: bytes) -> list[Member]:
    """Returns only the members of a table. Errors: DecodeError."""
    return decode_table(data).members


def decode_author(data: bytes) -> bytes:
    """Returns the author of a request or a change, or b"". Errors: DecodeError."""
    return _TABLE.read(decode_fields(data)).string("author")[: 1 + NAME_BYTES_MAX]


def _encode_member(member: Member) -> bytes:
    return _MEMBER.encode(
        ID=member.id,
        name=member.name,
        peerURLs=sorted(member.peer_urls),
        clientURLs=sorted(member.client_urls),
        isLearner=member.learner,
        zmqURLs=sorted(member.zmq_urls),
        promote=member.promote,
        incarnation=member.incarnation,
        format=member.format,
        version=member.version,
    )


def _decode_member(data: bytes) -> Member:
    fields = _MEMBER.read(decode_fields(data))
    try:
        member = Member(
            id=fields.integer("ID"),
            name=fields.string("name").decode(),
            peer_urls=tuple(url.decode() for url in fields.strings("peerURLs")),
            client_urls=tuple(url.decode() for url in fields.strings("clientURLs")),
            learner=bool(fields.integer("isLearner")),
            zmq_urls=tuple(url.decode() for url in fields.strings("zmqURLs")),
            promote=bool(fields.integer("promote")),
            incarnation=fields.integer("incarnation"),
            format=fields.integer("format"),
            version=fields.string("version").decode(),
        )
    except UnicodeDecodeError as error:
        raise DecodeError("members: a name or URL is not UTF-8") from error
    if not member.id:
        raise DecodeError("members: a member has no id")
    return member
