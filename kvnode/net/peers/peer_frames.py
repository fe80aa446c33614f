"""Frames between the members of a cluster, on the peer port.

peer_sockets.py transports these frames, and server/consensus writes and reads their payloads.
peer_header.py has the header that precedes each payload.

Payloads:

    MESSAGE          a Raft message (raft/codec)
    REFUSED          text that explains why a header was refused
    CLUSTER_REQUEST  empty
    CLUSTER          the member table (net/members)
    CHUNK            Chunk
    CHUNK_ACK        ChunkAck
    LEASE_REQUEST    Forwarded, with a LeaseQuery (net/frames)
    LEASE_RESPONSE   Forwarded, with a LeaseAnswer
    PING, PONG       Ping, Pong
    MEMBER_REQUEST   ChangeMember (net/frames)
    MEMBER_RESPONSE  MemberChanged
    CHANGE_NOTICE    ChangeNotice, from the leader (server/consensus/membership/notices)
    CHANGE_PREPARED  the same ChangeNotice, in response
    REMOVED          text. The receiver was removed from the cluster.
    OLD_COPY         text. The receiver runs on a stale copy of its data directory.
    JOIN_REQUEST     ChangeMember, from a node that is not a member yet (server/bootstrap/auto_join)
    REPORT           HashReport, to all members.
    HASH_MISMATCH    HashMismatch, from the leader
    DISK_FULL        DiskFull. It is repeated for as long as the sender's disk is full.
    STARTED          Started, until the receiver has recorded it
                     (server/consensus/safeguards/stale_copy_detector)
    START_ACCEPTED   StartAccepted
    OLD_VERSION      text. The receiver can't read the format in force.
    RECORD_FORMAT    RecordFormat, from the leader (server/consensus/upgrade)
    FORMAT_RECORDED  the same RecordFormat, in response
    LOAD_QUERY       LoadQuery (net/frames)
    LOAD_ANSWER      LoadAnswer
"""

import struct
from collections.abc import Mapping
from enum import IntEnum, unique
from itertools import starmap
from typing import NamedTuple

from kvnode.base.errors import DecodeError
from kvnode.net.frame_payload import Payload

_REPORT = struct.Struct("<BQ")
_HASH_ROW = struct.Struct("<QQ")
HASHES_MAX = 1024
START_BYTES = 4  # of a start's random number
_START_BITS = 8 * START_BYTES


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
    JOIN_REQUEST = 24
    CHANGE_NOTICE = 25
    CHANGE_PREPARED = 26
    REPORT = 30
    HASH_MISMATCH = 31
    DISK_FULL = 32
    STARTED = 33
    START_ACCEPTED = 34
    OLD_VERSION = 35
    RECORD_FORMAT = 36
    FORMAT_RECORDED = 37
    # 38 and 39 are reserved.
    LOAD_QUERY = 40
    LOAD_ANSWER = 41


class ChunkState(IntEnum):
    """The state of a snapshot transfer at its receiver."""

    WANTED = 0  # continue at offset `arrived`
    COMPLETE = 1  # received, verified and durable
    UNWANTED = 2  # the receiver does not need this snapshot


def incarnation_of(starts: int, number: int) -> int:
    """Combines a data directory's start count with a random number. The number distinguishes
    copies of the directory, which have the same count."""
    lower_half = number % (1 << _START_BITS)
    return (starts << _START_BITS) | lower_half


def incarnation_after(starts: bytes) -> int:
    """Returns the member incarnation of the last start, given the random numbers of all starts."""
    return incarnation_of(len(starts) // START_BYTES, int.from_bytes(starts[-START_BYTES:], "big"))


def starts_of(incarnation: int) -> int:
    """Returns the start count of an incarnation."""
    return incarnation >> _START_BITS


def with_start(starts: bytes, incarnation: int) -> bytes:
    """Returns these random numbers with that of `incarnation` in its place. Zeros fill a gap."""
    at = (starts_of(incarnation) - 1) * START_BYTES
    number = incarnation.to_bytes(8, "big")[-START_BYTES:]
    return starts[:at].ljust(at, b"\0") + number + starts[at + START_BYTES :]


def is_older_copy(incarnation: int, known: int) -> bool:
    """Returns whether `incarnation` is neither `known` nor a later start. Its directory was then
    copied before the known start, and lacks the votes and entries acknowledged since."""
    starts = starts_of(incarnation)
    last = starts_of(known)
    return starts < last or (starts == last and incarnation != known)


def later_start(reported: int, known: int) -> int:
    """Returns the incarnation to remember after a member has reported one."""
    return known if is_older_copy(reported, known) else reported


class Started(Payload, layout="QB*"):
    """All starts of the sender's data directory."""

    incarnation: int
    record: int  # whether the receiver should remember this start, or only check it
    starts: bytes  # their random numbers, oldest first

    def includes(self, known: int) -> bool:
        """Returns whether the incarnation `known` is one of these starts, or 0."""
        until_known = self.starts[: starts_of(known) * START_BYTES]
        return known in (self.incarnation, incarnation_after(until_known))


class StartAccepted(Payload, layout="QB"):
    """The response to a Started that includes the start which the responder knows."""

    incarnation: int
    recorded: int


class RecordFormat(Payload, layout="QQB"):
    """Asks a member to record the format of its data directory."""

    term: int
    round: int  # with the term, it identifies the request
    format: int


class Chunk(Payload, layout="QQQQQQI*"):
    """A part of a snapshot file. Without data, it asks for the progress."""

    index: int
    term: int
    file: int
    size: int
    offset: int
    round: int  # goes up each time that the sender suspects a loss
    crc: int  # of the data; the receiver verifies it
    data: bytes

    def check(self) -> None:
        if self.offset + len(self.data) > self.size:
            raise DecodeError("Chunk goes beyond its file")


class ChunkAck(Payload, layout="QQQQQQB"):
    """Reports how much of a snapshot file has been received."""

    index: int
    term: int
    file: int
    received: int  # bytes without a gap that are written
    arrived: int  # the same, including those that wait for the disk
    round: int  # of the latest Chunk
    state: int  # ChunkState

    def check(self) -> None:
        if self.state not in list(ChunkState):
            raise DecodeError(f"ChunkAck has the unknown state {self.state}")


class Forwarded(Payload, layout="QQ*"):
    """A frame (net/frames) on its way between a follower's gateway and the leader."""

    number: int
    kind: int
    payload: bytes


class DiskFull(Payload, layout="Q"):
    """The sender has no space for new data."""

    room_bytes: int  # the largest snapshot that it could take, or 0 while its WAL has room


class Ping(Payload, layout="Q*"):
    """The sender's clock, which PONG echoes, and the sender's peer URLs."""

    sent_us: int
    table: bytes = b""  # net/members, with only the sender


class Pong(Payload, layout="QQ"):
    """The PING's `sent_us`, and the responder's wall clock in microseconds since 1970."""

    sent_us: int
    wall_us: int


class HashReport(NamedTuple):
    """A member's state hashes at the indexes that it remembers.

    In quarantine, `applied` is the index that a snapshot must reach. Otherwise it is the applied
    index, or 0 if the sender could not go on without the receiver.

    A member reports hashes only from a verified database.
    """

    quarantined: bool
    applied: int
    hashes: Mapping[int, int]

    def encode(self) -> bytes:
        """Encodes u8 `quarantined`, u64 `applied`, then u64 (index, state hash) pairs."""
        rows = starmap(_HASH_ROW.pack, self.hashes.items())
        return _REPORT.pack(self.quarantined, self.applied) + b"".join(rows)

    @classmethod
    def decode(cls, data: bytes) -> HashReport:
        """Errors: DecodeError."""
        rows, rest = divmod(len(data) - _REPORT.size, _HASH_ROW.size)
        if rows < 0 or rest or rows > HASHES_MAX:
            raise DecodeError(f"Report can't be {len(data)} bytes long")
        flags, applied = _REPORT.unpack_from(data)
        if flags > 1:
            raise DecodeError(f"Report has unknown flags {flags}")
        return cls(bool(flags), applied, dict(_HASH_ROW.iter_unpack(data[_REPORT.size :])))


class HashMismatch(Payload, layout="QQQ"):
    """Notifies a member that its state hash differs from the majority's."""

    at: int
    majority_hash: int
    reported_hash: int
