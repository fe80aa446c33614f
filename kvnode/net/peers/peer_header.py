"""The header of a frame between members. net/peers/peer_frames has the kinds and their payloads.

A frame is a ZeroMQ message of two parts, header and payload. A large payload continues in further
parts of exactly 64 KiB. A reply on the same connection has header and payload in one part. The
first 40 bytes of the header are the same in every format, so a member can name a sender whose
format it can't read.

    0  char[4] "KVP1"
    4  u8   the format that the receiver must be able to read (base/versions), at least 2
    5  u8   kind
    6  u8   the newest format that the sender can read
    7  u8   zero
    8  u64  cluster id
   16  u64  sender's member id, or 0 if it is not a member yet
   24  u64  receiver's member id, or 0 for any member
   32  u64  sender's member incarnation. The upper half counts the starts of its data directory,
            and the lower half is a random number chosen at this start.

Worked example, kind 4 without sender or receiver in cluster 1: `4b565031 02 04 02 00`, then 1, 0, 0
and the incarnation as little-endian u64.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import NamedTuple

from kvnode.base import versions
from kvnode.base.errors import DecodeError

MAGIC = b"KVP1"
_HEADER = struct.Struct("<4sBBBBQQQQ")
HEADER_BYTES = _HEADER.size


@dataclass(frozen=True)
class ReceivedFrame:
    """A received frame whose header was accepted."""

    sender: int
    kind: int
    payload: bytes
    route: bytes  # identifies the connection, for `PeerSockets.reply`
    sender_format: int = versions.FORMAT


class PeerHeader(NamedTuple):
    """The first part of a frame."""

    kind: int
    cluster: int
    sender: int
    target: int
    incarnation: int
    sender_format: int = versions.FORMAT  # of a received header

    def encode(self, format: int = versions.FORMAT_FIRST) -> bytes:
        """Encodes the header. The receiver must be able to read `format` (base/versions)."""
        return _HEADER.pack(
            MAGIC,
            format,
            self.kind,
            versions.FORMAT,
            0,
            self.cluster,
            self.sender,
            self.target,
            self.incarnation,
        )


def decode_header(data: bytes) -> PeerHeader:
    """Decodes a header. Raises DecodeError if it is malformed or has another format."""
    if len(data) != HEADER_BYTES or data[:4] != MAGIC:
        raise DecodeError("not a frame of a kvnode member")
    _, format, kind, sender_format, zero, *ids = _HEADER.unpack(data)
    if format > versions.FORMAT:
        raise DecodeError(
            f"a frame of format {format}, this member reads formats up to {versions.FORMAT}"
        )
    if format < versions.FORMAT_FIRST:
        raise DecodeError(
            f"a frame of format {format}, this member reads formats from {versions.FORMAT_FIRST} on"
        )
    if zero or sender_format < format:
        raise DecodeError("a frame with a malformed header")
    return PeerHeader._make((kind, *ids, sender_format))


def split_reply(data: bytes) -> list[bytes]:
    """Returns the header and the payload of a reply, which a ROUTER sends as one part."""
    return [data[:HEADER_BYTES], data[HEADER_BYTES:]]


def sender_of(data: bytes) -> int:
    """Returns the sender in a header of any format, or 0 if `data` is not a header."""
    if len(data) < HEADER_BYTES or data[:4] != MAGIC:
        return 0
    *_, sender, _target, _incarnation = _HEADER.unpack_from(data)
    return int(sender)
