"""Sends frames between peer sockets, and waits for them."""

import select
import time

from kvnode.net.peers.peer_frames import PeerFrame, incarnation_of
from kvnode.net.peers.peer_header import ReceivedFrame
from kvnode.net.peers.peer_sockets import PeerSockets
from tests.support.waiting import wait_until

CLUSTER = 7
FIRST_START = incarnation_of(1, 1)
SECONDS_MAX = 10.0


def wait(net: PeerSockets, count: int = 1) -> list[ReceivedFrame]:
    """Receives at least `count` frames."""
    got: list[ReceivedFrame] = []
    end = time.monotonic() + SECONDS_MAX
    while len(got) < count:
        assert time.monotonic() < end, got
        if not net.pending():
            select.select([net], [], [], 0.05)
        got += net.receive()
    return got


def send(net: PeerSockets, member: int, payload: bytes, urgent: bool = False) -> None:
    """Sends once the peer is connected."""
    # `net` stays readable until `receive`. Waiting for it would spin, and starve other threads.
    wait_until(lambda: net.send(member, PeerFrame.MESSAGE, payload, urgent))
