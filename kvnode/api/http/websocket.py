"""WebSockets, served by uvicorn. Importing it takes 40 ms and 3.5 MiB, so `http1` loads this
module in a thread, and only when a client opens a WebSocket."""

from __future__ import annotations

import logging
import time
from typing import Any

from uvicorn.config import Config
from uvicorn.protocols.utils import ClientDisconnected
from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol
from uvicorn.server import ServerState
from websockets.exceptions import InvalidState

from kvnode._core.admission.memory_accounts import Holder
from kvnode._core.shared import connection_errors
from kvnode.api.http.asgi import App, Message
from kvnode.base.limits import HTTP_AHEAD_BYTES_MAX

# The libraries log each connection without a limit, and at debug level also its tokens and
# passwords. This module reports the errors itself.
logging.getLogger("uvicorn.error").disabled = True

SLICE_BYTES = 2048
SLICE_SECONDS = 0.001
FRAMING_BYTES = 14
"""The longest header of a frame. A message in fragments is allowed a 64th of its size more."""


class WebSocket(WebSocketsSansIOProtocol):
    """A connection that runs the ASGI application `app`. It is in `connections` while open.

    The transport must be paused at first: uvicorn can't handle a frame before the handshake ends.
    """

    responding = False
    """Shutdown does not wait for a WebSocket, because it would never end."""

    def __init__(
        self, app: App, message_bytes_max: int, connections: set[Any], holder: Holder
    ) -> None:
        self.holder = holder
        self.unparsed = bytearray()
        self.buffered = 0
        """The input that the application has not received: messages, fragments and pings."""
        self.application = app
        # Naming the protocol classes keeps uvicorn from importing its defaults.
        config = Config(
            self.serve, interface="asgi3", http=WebSocket, ws=WebSocket, lifespan="off",
            ws_max_size=message_bytes_max, ws_per_message_deflate=False,
            log_config=None, access_log=False, proxy_headers=False,
        )
        state = ServerState()
        state.connections = connections
        super().__init__(config, state, {})

    async def serve(self, scope: Any, receive: Any, send: Any) -> None:
        """Run the application. uvicorn closes the connection afterwards."""

        async def receive_and_refund() -> Message:
            message = await receive()
            size = FRAMING_BYTES + len(message.get("bytes") or message.get("text", "").encode())
            self.charge(max(0, self.buffered - size - size // 64))
            self.holder.message_done()
            return message

        async def send_and_resume(message: Message) -> None:
            if self.transport.is_closing():
                raise ClientDisconnected
            await send(message)
            self.charge(self.buffered)
            if message["type"] == "websocket.accept":
                self.transport.resume_reading()

        try:
            await self.application(scope, receive_and_refund, send_and_resume)
        except ClientDisconnected:
            raise
        except Exception as error:
            connection_errors.report(error)

    def data_received(self, data: bytes) -> None:
        self.charge(self.buffered + len(data))
        self.holder.accounts.check()
        if self.holder.over_limit:
            self.transport.abort()
            return
        if not self.unparsed:
            self.parse_soon()
        self.unparsed += data
        self.transport.pause_reading()

    def parse_soon(self) -> None:
        self.loop.call_soon(connection_errors.guarded(self.parse, self.transport.abort))

    def parse(self) -> None:
        """Parse for a short time. One read can hold 40,000 frames, which would take 10 MiB."""
        until = time.monotonic() + SLICE_SECONDS
        while self.unparsed and not self.transport.is_closing():
            if time.monotonic() > until:
                self.parse_soon()
                return
            try:
                super().data_received(bytes(self.unparsed[:SLICE_BYTES]))
            except InvalidState:    # uvicorn tried to refuse a bad message after a close frame
                self.transport.abort()
            del self.unparsed[:SLICE_BYTES]
        if self.buffered <= HTTP_AHEAD_BYTES_MAX or not self.holder.must_wait(self.resume_reading):
            self.resume_reading()

    def resume_reading(self) -> None:
        if not self.transport.is_closing():
            self.transport.resume_reading()

    def charge(self, buffered: int) -> None:
        """Charge the client for its buffered input and output."""
        self.buffered = buffered
        if not self.transport.is_closing():
            self.holder.set_buffered(buffered + self.transport.get_write_buffer_size())

    def connection_lost(self, exc: Exception | None) -> None:
        self.holder.close()
        super().connection_lost(exc)

    def shutdown(self) -> None:
        if not self.transport.is_closing():
            super().shutdown()
