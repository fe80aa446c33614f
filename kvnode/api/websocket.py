"""WebSockets, served by uvicorn. Importing it takes 40 ms and 3.5 MiB, so `httpstack` loads this
module in a thread, and only when a client opens a WebSocket."""

from __future__ import annotations

import logging
from typing import Any

from uvicorn.config import Config
from uvicorn.protocols.utils import ClientDisconnected
from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol
from uvicorn.server import ServerState
from websockets.exceptions import InvalidState

from kvnode._core.shared import connection_errors
from kvnode.api.asgi import App, Message

# The libraries log each connection without a limit, and at debug level also its tokens and
# passwords. This module reports the errors itself.
logging.getLogger("uvicorn.error").disabled = True


class WebSocket(WebSocketsSansIOProtocol):
    """A connection that runs the ASGI application `app`. It is in `connections` while open.

    The transport must be paused at first: uvicorn can't handle a frame before the handshake ends.
    """

    responding = False
    """Shutdown does not wait for a WebSocket, because it would never end."""

    def __init__(self, app: App, message_bytes_max: int, connections: set[Any]) -> None:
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

        async def send_and_resume(message: Message) -> None:
            if self.transport.is_closing():
                raise ClientDisconnected
            await send(message)
            if message["type"] == "websocket.accept":
                self.transport.resume_reading()

        try:
            await self.application(scope, receive, send_and_resume)
        except ClientDisconnected:
            raise
        except Exception as error:
            connection_errors.report(error)

    def data_received(self, data: bytes) -> None:
        try:
            super().data_received(data)
        except InvalidState:    # uvicorn tried to refuse a bad message after a close frame
            self.transport.abort()

    def shutdown(self) -> None:
        if not self.transport.is_closing():
            super().shutdown()
