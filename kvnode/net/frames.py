"""The kinds and payloads of the frames that a node's processes exchange over `net/link`.

Payloads contain only fixed-size integers and bytes, never serialized objects. Fields are u64 unless
noted. G is a gateway, C consensus and A the applier.

    HELLO           any    u8 role, u8 flags (bit 0: quarantined), u8[2] zero, u32 pid,
                           incarnation, applied index, applied term
    PROPOSE         G->C   a batch (`_core/codec/envelope`)
    REFUSED         C->G   code, then the batch that was not proposed
    READ_BARRIER    G->C   id
    BARRIER_OK      C->G   id, index
    LEADER          C->G   member id (0 if unknown), term. Sent after HELLO and on each change.
                           The gateway then sends its open proposals again.
    FEED            C->A   commit index and its term, then any number of entries, each with index,
                           term, u32 type, u32 length, data. The log is committed and durable on
                           this member up to the commit index; 0 leaves it unchanged.
    RESULTS         A->G   result groups (`_core/codec/envelope`)
    HEAD            A->G   applied index, revision, compact revision, generation
    WANTED          G->A   empty. A read is waiting for the map's open transaction to commit.
    APPLIED         A->C   applied index, used bytes, checkpointed index, state hash,
                           flags (bit 0: this member's NOSPACE alarm is active)
    DEFRAG          G->A   id
    DEFRAGGED       A->G   id, u32 code, text
    FETCH           A->C   first and last index of the entries that a new generation needs
    FETCHED         C->A   as many of those entries as fit into one frame

    LEASES          A->C   applied index, number of leases (only in a link's first such frame), rows
                           of lease changes (`_core/lease/leases`). Sent before the results.
    KEEP_ALIVE      G->C   token, lease ids
    KEPT            C->G   token, index, then each lease's i64 granted TTL (0 if gone or expiring)
    LEASE_TIMES     G->C   token, lease ids
    LEASE_TIMES_OK  C->G   token, index, then each lease's i64 remaining and i64 granted TTL
                           (-1 and 0 if gone)
    LEASE_IDS       G->C   token
    LEASE_IDS_OK    C->G   token, index, then lease ids in order of expiry. All three responses
                           reflect a state that has applied at least their index.

    SNAPSHOT_MAKE   C->A   file id, sending rate in bytes per second (0 for no limit). Requests a
                           copy of the map for a lagging member.
    SNAPSHOT_MADE   A->C   file id, index (0 on failure), term, size, text of the failure. The file
                           is still being written.
    INSTALL         C->A   index, term. The log now starts after this received snapshot.
    INSTALLED       A->CG  index, term. The snapshot is in use. Gateways resend open proposals.

    MEMBERS         A->C   applied index, member table (net/members). Sent after HELLO and on each
                           change. Consensus sends it to the gateways in the same way.
    CHANGE_MEMBER   G->C   token, MemberOp, member id, a table with that member
    MEMBER_CHANGED  C->G   token, code, an index that the leader has applied, member id

    MARKS           C->A   empty. Requests the state hashes.
    MARKS           A->C   count, ids of the members whose CORRUPT alarm affects only themselves,
                           then all known (index, state hash) pairs
    DAMAGED         A->C   text that describes corruption in the applier's data
    QUARANTINE      C->A   text that explains why the applier's data must be replaced
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from enum import IntEnum, unique
from typing import NamedTuple

from kvnode.base.errors import DecodeError


@unique
class Frame(IntEnum):
    """Kinds of frames."""

    HELLO = 1
    PROPOSE = 2
    READ_BARRIER = 3
    BARRIER_OK = 4
    FEED = 5
    RESULTS = 7
    HEAD = 8
    APPLIED = 9
    DEFRAG = 10
    DEFRAGGED = 11
    REFUSED = 13
    FETCH = 14
    FETCHED = 15
    LEASES = 17
    KEEP_ALIVE = 18
    KEPT = 19
    LEASE_TIMES = 20
    LEASE_TIMES_OK = 21
    LEASE_IDS = 22
    LEASE_IDS_OK = 23
    LEADER = 24
    SNAPSHOT_MAKE = 25
    SNAPSHOT_MADE = 26
    INSTALL = 27
    INSTALLED = 28
    WANTED = 30
    MEMBERS = 40
    CHANGE_MEMBER = 41
    MEMBER_CHANGED = 42
    MARKS = 50
    DAMAGED = 51
    QUARANTINE = 52


class Role(IntEnum):
    """The kind of process that sends a HELLO."""

    GATEWAY = 1
    CONSENSUS = 2
    APPLIER = 3


ONE = struct.Struct("<Q")
PAIR = struct.Struct("<QQ")
THREE = struct.Struct("<QQQ")
QUAD = struct.Struct("<QQQQ")
FIVE = struct.Struct("<QQQQQ")
ENTRY = struct.Struct("<QQII")
NOSPACE_ACTIVE = 1
QUARANTINED = 1
_HELLO = struct.Struct("<BB2xIQQQ")


class Hello(NamedTuple):
    """The first frame in both directions."""

    role: Role
    pid: int
    incarnation: int
    applied_index: int = 0
    applied_term: int = 0
    flags: int = 0

    def encode(self) -> bytes:
        """Encodes the payload of a HELLO frame."""
        return _HELLO.pack(
            self.role, self.flags, self.pid, self.incarnation, self.applied_index,
            self.applied_term,
        )


def decode_hello(payload: bytes) -> Hello:
    """Decodes a HELLO payload. Errors: DecodeError."""
    if len(payload) != _HELLO.size:
        raise DecodeError("HELLO has a wrong length")
    role, flags, pid, incarnation, index, term = _HELLO.unpack(payload)
    return Hello(Role(role), pid, incarnation, index, term, flags)


def encode_marks(quarantined: Sequence[int], marks: Mapping[int, int]) -> bytes:
    """Encodes the applier's response to MARKS."""
    numbers = [len(quarantined), *quarantined]
    for index, digest in marks.items():
        numbers += (index, digest)
    return struct.pack(f"<{len(numbers)}Q", *numbers)


def decode_marks(payload: bytes) -> tuple[list[int], dict[int, int]]:
    """The inverse of `encode_marks`."""
    numbers = struct.unpack(f"<{len(payload) // 8}Q", payload)
    at = 1 + numbers[0]
    return list(numbers[1:at]), dict(zip(numbers[at::2], numbers[at + 1 :: 2], strict=True))


def split_entries(payload: bytes, at: int = 0) -> list[tuple[int, int, memoryview]]:
    """Returns (index, term, encoded entry with its header) for each entry from offset `at`."""
    out = []
    view = memoryview(payload)
    end = len(payload)
    while at < end:
        if end - at < ENTRY.size:
            raise DecodeError("a frame ends inside an entry's header")
        index, term, _, size = ENTRY.unpack_from(view, at)
        stop = at + ENTRY.size + size
        if stop > end:
            raise DecodeError("a frame ends inside an entry's data")
        out.append((index, term, view[at:stop]))
        at = stop
    return out
