"""Links between the processes of one node: gateway, consensus and applier.

An `Endpoint` either listens and has many peers, or connects and has one. net/process_sockets
implements it with ZeroMQ's ROUTER and DEALER, and the simulator implements it in memory. `receive`
returns each frame as a `LinkMessage`. A message of the kind GONE reports a lost `Peer`.

A frame is one ZeroMQ message with one part:

    0  u8   kind (net/frames names them, from 1)
    1       payload

Worked example, kind 3 with 8 bytes of payload: `03 0700000000000000`.

Invariants:
  1. A peer's frames arrive complete and in order, until the peer is reported as GONE. The frames
     that a process sends just before it exits may be lost.
  2. `send` never blocks. Bytes that the socket does not accept are queued and counted in
     `queued_bytes`. The callers bound this queue: a gateway stops reading from clients above its
     open-bytes limit.
  3. A peer is reported as GONE exactly once, after its process exits or its connection breaks.
     That is after its last delivered frame, and before the first frame of its successor.

Frames on different links have no order, also relative to the shared counters. Links never retry
frames. A peer that reconnects sends HELLO, and the caller decides what to resend.
"""

from typing import Protocol

from kvnode.net.process_links import GONE, LinkMessage, Peer

__all__ = ["GONE", "Endpoint", "LinkMessage", "Peer"]


class Endpoint(Protocol):
    """One process's end of its links. No method blocks."""

    def fileno(self) -> int:
        """Returns a descriptor that becomes readable when `receive` has work."""

    def receive(self) -> list[LinkMessage]:
        """Returns all frames that have arrived."""

    def send(self, peer: Peer, kind: int, *parts: bytes | memoryview) -> None:
        """Queues one frame whose payload is the concatenated parts."""

    def pending(self) -> bool:
        """Returns whether `receive` has messages even if the descriptor is not readable."""

    def close(self) -> None:
        """Closes all connections."""
