"""Frames between the members of a cluster, on the peer port.

net/peernet transports these frames, and server/consensus writes and reads their payloads. A frame
is a ZeroMQ message of two parts, header and payload. A reply on the same connection joins them into
one part. The first 40 bytes of the header are the same in every format, so a member can name a
sender whose format it can't read.

    0  char[4] "KVP1"
    4  u8   the format that the receiver must be able to read (base/versions), at least 1
    5  u8   kind
    6  u16  zero
    8  u64  cluster id
   16  u64  sender's member id, or 0 if it is not a member yet
   24  u64  receiver's member id, or 0 for any member
   32  u64  sender's incarnation. The upper half counts the starts of its data directory, and the
            lower half is a random number chosen at this start.

Payloads, with u64 fields unless noted:

    MESSAGE          a Raft message (_core/raft/codec)
    REFUSED          text that explains why a header was refused
    CLUSTER_REQUEST  empty
    CLUSTER          the member table (net/members)
    CHUNK            index, term, file id, file size (storage/snapfile), offset, u32 CRC of the
                     data, data. A chunk without data requests the receiver's progress.
    CHUNK_ACK        index, term, file id, bytes received without a gap, u8 ChunkState
    LEASE_REQUEST    request number, frame kind (net/frames, such as KEEP_ALIVE), its payload
    LEASE_RESPONSE   request number, frame kind, its payload
    PING             the sender's clock in microseconds
    PONG             the PING's payload
    MEMBER_REQUEST   request number, MemberOp, member id, a table with that member
    MEMBER_RESPONSE  request number, code, index, member id
    REMOVED          text. The receiver was removed from the cluster.
    OLD_COPY         text. The receiver runs on an older copy of its data directory.
    REPORT           to the leader: u8 flags (bit 0: quarantined), applied index, then all known
                     (index, state hash) pairs
    VERDICT          from the leader: index, the majority's state hash, the receiver's state hash

Worked example, kind 4 without sender or receiver in cluster 1: `4b565031 01 04 0000`, then 1, 0, 0
and the incarnation as little-endian u64.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from enum import IntEnum, unique
from typing import NamedTuple

from kvnode.base import versions
from kvnode.base.errors import DecodeError

MAGIC = b"KVP1"
_HEADER = struct.Struct("<4sBBHQQQQ")
HEADER_BYTES = _HEADER.size
_CHUNK = struct.Struct("<QQQQQI")
_ACK = struct.Struct("<QQQQB")
_REPORT = struct.Struct("<BQ")
_MARK = struct.Struct("<QQ")
_VERDICT = struct.Struct("<QQQ")
MARKS_MAX = 1024
_START_BITS = 32


@unique
class PeerFrame(IntEnum):
    """Kinds of frames between members."""

    MESSAGE = 1
    REFUSED = 2
    CLUSTER_REQUEST = 3
    CLUSTER = 4
    CHUNK = 5
    CHUNK_ACK = 6
    LEASE_REQUEST = 7
    LEASE_RESPONSE = 8
    PING = 9
    PONG = 10
    MEMBER_REQUEST = 20
    MEMBER_RESPONSE = 21
    REMOVED = 22
    OLD_COPY = 23
    REPORT = 30
    VERDICT = 31


class ChunkState(IntEnum):
    """The state of a snapshot transfer at its receiver."""

    WANTED = 0      # continue at offset `received`
    COMPLETE = 1    # received, verified and durable
    UNWANTED = 2    # the receiver does not need this snapshot


def incarnation_of(starts: int, number: int) -> int:
    """Combines a data directory's start count with a random number. The number distinguishes
    copies of the directory, which have the same count."""
    return starts << _START_BITS | number & (1 << _START_BITS) - 1


def starts_of(incarnation: int) -> int:
    """Returns the start count of an incarnation."""
    return incarnation >> _START_BITS or incarnation


def is_older_copy(incarnation: int, known: int) -> bool:
    """Returns whether `incarnation` is neither `known` nor a later start. Its directory was then
    copied before the known start, and lacks the votes and entries acknowledged since."""
    starts, last = starts_of(incarnation), starts_of(known)
    return starts < last or (starts == last and incarnation != known)


def later_start(reported: int, known: int) -> int:
    """Returns the incarnation to remember after a member has reported one."""
    return known if is_older_copy(reported, known) else reported


class Incoming(NamedTuple):
    """A received frame whose header was accepted."""

    sender: int
    kind: int
    payload: bytes
    route: bytes          # identifies the connection, for `PeerNet.reply`


class Header(NamedTuple):
    """The first part of a frame."""

    kind: int
    cluster: int
    sender: int
    target: int
    incarnation: int

    def encode(self, format: int = 1) -> bytes:
        """Encodes the header. The receiver must be able to read `format` (base/versions)."""
        return _HEADER.pack(MAGIC, format, self.kind, 0, *self[1:])


class Chunk(NamedTuple):
    """A part of a snapshot file."""

    index: int  # type: ignore[assignment]
    term: int
    file: int
    size: int
    offset: int
    crc: int
    data: bytes | memoryview

    def encode(self) -> bytes:
        """Encodes the payload of a CHUNK."""
        return b"".join((_CHUNK.pack(*self[:6]), self.data))


class Report(NamedTuple):
    """A member's state hashes at the indexes that it remembers."""

    quarantined: bool
    applied: int
    marks: Mapping[int, int]

    def encode(self) -> bytes:
        """Encodes the payload of a REPORT."""
        rows = [_MARK.pack(*row) for row in self.marks.items()]
        return _REPORT.pack(self.quarantined, self.applied) + b"".join(rows)


class Verdict(NamedTuple):
    """Notifies a member that its state hash differs from the majority's."""

    at: int
    majority_hash: int
    reported_hash: int

    def encode(self) -> bytes:
        """Encodes the payload of a VERDICT."""
        return _VERDICT.pack(*self)


class ChunkAck(NamedTuple):
    """Reports how much of a snapshot file has been received."""

    index: int  # type: ignore[assignment]
    term: int
    file: int
    received: int
    state: ChunkState

    def encode(self) -> bytes:
        """Encodes the payload of a CHUNK_ACK."""
        return _ACK.pack(*self)


def decode_header(data: bytes) -> Header:
    """Decodes a header. Raises DecodeError if it is malformed or has a newer format."""
    if len(data) != HEADER_BYTES or data[:4] != MAGIC:
        raise DecodeError("not a frame of a kvnode member")
    _, format, kind, zero, *ids = _HEADER.unpack(data)
    if format > versions.FORMAT:
        raise DecodeError(f"a frame of format {format}, this member reads formats up to "
                          f"{versions.FORMAT}")
    if not format or zero:
        raise DecodeError("a frame with a malformed header")
    return Header(kind, *ids)


def split_reply(data: bytes) -> list[bytes]:
    """Returns the header and the payload of a reply, which a ROUTER sends as one part."""
    return [data[:HEADER_BYTES], data[HEADER_BYTES:]]


def sender_of(data: bytes) -> int:
    """Returns the sender in a header of any format, or 0 if `data` is not a header."""
    if len(data) < HEADER_BYTES or data[:4] != MAGIC:
        return 0
    return int(_HEADER.unpack_from(data)[5])


def decode_chunk(data: bytes | memoryview) -> Chunk:
    """Decodes a CHUNK's payload. The caller must verify the checksum."""
    if len(data) < _CHUNK.size:
        raise DecodeError("CHUNK is truncated")
    index, term, file, size, offset, crc = _CHUNK.unpack_from(data)
    if offset + len(data) - _CHUNK.size > size:
        raise DecodeError("CHUNK goes beyond its file")
    return Chunk(index, term, file, size, offset, crc, data[_CHUNK.size :])


def decode_report(data: bytes) -> Report:
    """Decodes a REPORT's payload."""
    rows, rest = divmod(len(data) - _REPORT.size, _MARK.size)
    if rows < 0 or rest or rows > MARKS_MAX:
        raise DecodeError("REPORT has a wrong length")
    flags, applied = _REPORT.unpack_from(data)
    if flags > 1:
        raise DecodeError(f"REPORT has unknown flags {flags}")
    return Report(bool(flags), applied, dict(_MARK.iter_unpack(data[_REPORT.size :])))


def decode_verdict(data: bytes) -> Verdict:
    """Decodes a VERDICT's payload."""
    if len(data) != _VERDICT.size:
        raise DecodeError("VERDICT has a wrong length")
    return Verdict(*_VERDICT.unpack(data))


def decode_ack(data: bytes) -> ChunkAck:
    """Decodes a CHUNK_ACK's payload."""
    if len(data) != _ACK.size:
        raise DecodeError("CHUNK_ACK has a wrong length")
    index, term, file, received, state = _ACK.unpack(data)
    try:
        return ChunkAck(index, term, file, received, ChunkState(state))
    except ValueError:
        raise DecodeError(f"CHUNK_ACK has an unknown state {state}") from None
