"""The applier's connection to consensus. It reconnects when consensus restarts.

Invariants:
  1. `on_connect` runs first on each connection, and the first frame it sends is HELLO.
  2. No frame of a connection is delivered after that connection has closed.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from kvnode.net.link import GONE, Endpoint, Peer
from kvnode.server.loop import Loop

RECONNECT_SECONDS = 0.003


@dataclass
class ConsensusLink:
    """`connection` is None while consensus is down. `on_frame` receives (kind, payload)."""

    loop: Loop
    dial: Callable[[], tuple[Endpoint, Peer] | None]
    on_connect: Callable[[], None]
    on_frame: Callable[[int, bytes], None]
    connection: tuple[Endpoint, Peer] | None = None

    def connect(self) -> None:
        """Connects, or schedules another attempt."""
        self.connection = self.dial()
        if self.connection is None:
            self.loop.after(RECONNECT_SECONDS, self.connect)
            return
        endpoint, _ = self.connection
        self.on_connect()
        self.loop.add_source(endpoint, partial(self._receive, endpoint))

    def send(self, kind: int, *parts: bytes) -> None:
        """Sends a frame, or drops it if consensus is down."""
        if self.connection is not None:
            endpoint, peer = self.connection
            endpoint.send(peer, kind, *parts)

    def _receive(self, endpoint: Endpoint) -> None:
        for _, kind, payload in endpoint.receive():
            if kind == GONE:
                self.loop.remove(endpoint.fileno())
                endpoint.close()
                self.connect()
                return
            self.on_frame(kind, payload)
