"""WebSockets, served by uvicorn. Importing it takes 40 ms and 3.5 MiB, so `httpstack` loads this
module in a thread, and only when a client opens a WebSocket."""

from __future__ import annotations

from typing import Any

from uvicorn.config import Config
from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol
from uvicorn.server import ServerState


class WebSocket(WebSocketsSansIOProtocol):
    """A connection that runs the ASGI application `app`. It is in `connections` while open."""

    responding = False
    """Shutdown does not wait for a WebSocket, because it would never end."""

    def __init__(self, app: Any, message_bytes_max: int, connections: set[Any]) -> None:
        # Naming the protocol classes keeps uvicorn from importing its defaults.
        config = Config(
            app, interface="asgi3", http=WebSocket, ws=WebSocket, lifespan="off",
            ws_max_size=message_bytes_max, ws_per_message_deflate=False,
            log_config=None, access_log=False, proxy_headers=False,
        )
        state = ServerState()
        state.connections = connections
        super().__init__(config, state, {})
