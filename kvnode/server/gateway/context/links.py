"""A gateway's connections to consensus and to the applier.

The supervisor restarts a process that dies, and the gateway keeps its clients meanwhile. Nothing is
queued while a link is down. Its owner resends what is still needed, in `on_up`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from kvnode.net.frames import Frame
from kvnode.net.link import GONE, Endpoint, LinkMessage, Peer
from kvnode.net.process_sockets import Dealer

RECONNECT_SECONDS = 0.003


class ReconnectingLink:
    """A connection to the socket at `path` that is established again whenever it breaks."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        path: str,
        hello: bytes,
        after_batch: Callable[[], None],
    ) -> None:
        self.loop = loop
        self.path = path
        self.hello = hello
        self.after_batch = after_batch
        self.endpoint: Endpoint | None = None
        self.peer: Peer | None = None

    def connect(
        self,
        on_message: Callable[[LinkMessage], None],
        on_up: Callable[[], None],
        on_down: Callable[[], None],
    ) -> None:
        """Connect, retrying until the other process listens."""
        self.on_message = on_message
        self.on_up = on_up
        self.on_down = on_down
        self._try_to_connect()

    def _try_to_connect(self) -> None:
        connected = Dealer.connect(self.path)
        if connected is None:
            self.loop.call_later(RECONNECT_SECONDS, self._try_to_connect)
            return
        self.endpoint, self.peer = connected
        self.loop.add_reader(self.endpoint.fileno(), self.on_readable)
        self.endpoint.send(self.peer, Frame.HELLO, self.hello)
        self.on_up()
        self.on_readable()

    def on_readable(self) -> None:
        """Deliver all received frames, then call `after_batch`."""
        while self.endpoint is not None:
            for message in self.endpoint.receive():
                if message.kind == GONE:
                    self._on_lost()
                    return
                self.on_message(message)
            if self.endpoint is None or not self.endpoint.pending():
                break
        self.after_batch()

    def _on_lost(self) -> None:
        self.close()
        self.on_down()
        self.loop.call_later(RECONNECT_SECONDS, self._try_to_connect)

    def close(self) -> None:
        """Close the current connection, if there is one."""
        if self.endpoint is not None:
            self.loop.remove_reader(self.endpoint.fileno())
            self.endpoint.close()
        self.endpoint = self.peer = None

    def send(self, kind: int, *parts: bytes) -> bool:
        """Send the parts as one frame. Return False if the link is down."""
        if self.endpoint is None or self.peer is None:
            return False
        self.endpoint.send(self.peer, kind, *parts)
        # A send may consume ZeroMQ's signal for new input, and then the loop would not wake up.
        if self.endpoint.pending():
            self.loop.call_soon(self.on_readable)
        return True
