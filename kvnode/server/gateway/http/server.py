"""The HTTP server of a gateway. It serves HTTP/1.1, and HTTP/2 requests that are not gRPC calls.

`ports/listener` accepts the connections. This module passes them to `http1` and
`http2`, which run the same application.

The application is imported in a thread, so that neither start-up nor clients wait for it.

Invariants:
  1. The request line and headers are limited by HTTP_HEADER_BYTES_MAX (431) and
     HTTP_HEADER_SECONDS (408).
  2. A Content-Length above the limit gets 413 before any of the body is read. Reading pauses once
     HTTP_AHEAD_BYTES_MAX of a body are buffered.
  3. A client that reads nothing for HTTP_STALL_SECONDS is disconnected. Until then the transport
     buffers up to its high-water mark (64 KiB) and the application waits.
  4. A connection that closes with a request half read discards input for HTTP_LINGER_SECONDS, so
     that the client sees the response instead of a reset.
"""

import asyncio
import logging
from functools import cached_property
from typing import Any

from kvnode._core.shared.connection_errors import contain_errors
from kvnode.server.gateway.grpc.web_calls import WebCall
from kvnode.server.gateway.handlers.calls import spawn
from kvnode.server.gateway.http import http2
from kvnode.server.gateway.http.exchange import App
from kvnode.server.gateway.http.site import HttpSite

log = logging.getLogger("gateway")


class HttpServer:
    """Serves one application: that of the client port, or that of --listen-metrics-urls."""

    def __init__(self, site: HttpSite, metrics_only: bool = False) -> None:
        self.site = site
        self.metrics_only = metrics_only
        self.connections: set[Any] = set()
        self.closing = False

    @cached_property
    def app(self) -> asyncio.Task[App | None]:
        """The application, or None if it can't be loaded. The first access starts loading it."""
        return spawn(self._load())

    async def _load(self) -> App | None:
        try:
            return await asyncio.to_thread(self._import_application)
        except Exception:
            log.exception("HTTP and JSON are unavailable because their modules failed to load")
            return None

    def _import_application(self) -> App:
        from kvnode.server.gateway.http import application, http1

        self.protocol = http1.Http1Connection
        return application.Application(self.site, self.metrics_only).start

    def on_connection(self, transport: asyncio.Transport, first: bytes) -> None:
        """Take over an HTTP/1.1 connection from which `first` has already been read."""

        def on_loaded(loaded: asyncio.Task[App | None]) -> None:
            app = None if self.closing else loaded.result()
            if app is None:
                transport.abort()
            elif not transport.is_closing():
                connection = self.protocol(transport, app, self.site, self.connections)
                transport.set_protocol(connection)
                transport.resume_reading()
                connection.data_received(first)

        start = contain_errors(on_loaded, transport.abort)
        if self.app.done():
            start(self.app)
        else:
            transport.pause_reading()
            self.app.add_done_callback(start)

    async def serve_http2(self, call: WebCall) -> None:
        """Respond to a request that arrived over HTTP/2."""
        if app := await self.app:
            http2.serve(call, app, self.site.accounts)
        else:
            call.abort()

    def busy(self) -> bool:
        """Return whether an HTTP/1.1 request is in progress."""
        return any(connection.responding for connection in self.connections)

    def drain(self) -> None:
        """Close idle connections now, and the others after their current response."""
        self.closing = True
        for connection in list(self.connections):
            contain_errors(connection.shutdown, connection.transport.abort)()
