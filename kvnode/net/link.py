"""Links between the processes of one node: gateway, consensus and applier.

An `Endpoint` either listens and has many peers, or connects and has one. _core/net/unixlink
implements it with Unix stream sockets, and the simulator implements it in memory.

A frame is an 8-byte little-endian header followed by a payload:

    0  u32  length of the payload
    4  u8   kind (net/frames names them)
    5  u8   version = 1; any other version closes the link
    6  u16  flags = 0

Worked example, kind 6 with 16 bytes of payload: `10000000 06 01 0000` and the payload.

Invariants:
  1. A peer's frames arrive complete and in order, or the peer is reported as GONE.
  2. `send` never blocks. Bytes that the socket does not accept are queued and counted in `backlog`.
     The callers bound this queue: a gateway stops reading from clients above its open-bytes limit.
  3. A peer is reported as GONE exactly once, after its process exits or its connection breaks.

Links never retry frames. A peer that reconnects sends HELLO, and the caller decides what to resend.
"""

from __future__ import annotations

import os
import stat
from typing import NamedTuple, Protocol

from kvnode.base.errors import DiskError

GONE = 0
"""The kind of the message that reports a lost peer. Frame kinds start at 1."""


class Peer:
    """The process at the other end. `backlog` counts the bytes that are queued for it."""

    __slots__ = ("backlog", "key")

    def __init__(self, key: object) -> None:
        self.key = key
        self.backlog = 0


class Message(NamedTuple):
    """One frame, or GONE."""

    peer: Peer
    kind: int
    payload: bytes


class Endpoint(Protocol):
    """One process's end of its links. No method blocks."""

    def fileno(self) -> int:
        """Returns a descriptor that becomes readable when `receive` has work."""

    def receive(self) -> list[Message]:
        """Returns all frames that have arrived."""

    def send(self, peer: Peer, kind: int, *parts: bytes | memoryview) -> None:
        """Queues one frame whose payload is the concatenated parts."""

    def pending(self) -> bool:
        """Returns whether `receive` has messages even if the descriptor is not readable."""

    def close(self) -> None:
        """Closes all connections."""


def private_folder(path: str) -> None:
    """Creates a folder with mode 0700. Raises DiskError if `path` belongs to another user."""
    os.makedirs(path, mode=0o700, exist_ok=True)
    info = os.lstat(path)
    if not stat.S_ISDIR(info.st_mode) or info.st_uid != os.getuid():
        raise DiskError(f"{path} is not a folder of this user: remove it or choose another")
    os.chmod(path, 0o700)
