"""Opens the ports that serve HTTP, and connects them to the application.

HTTP is served on the client port, unless --listen-client-http-urls gives it ports of its own. Those
ports are served once the gateway serves clients. The metrics port is served from its start, so that
a member can be watched while it waits for its database or for a quorum.

Invariant: the HTTP application is not imported before the gateway is ready, unless a request
arrives at the metrics port.
"""

import asyncio

from kvnode.server.gateway.context.turns import TurnScheduler
from kvnode.server.gateway.grpc.web_calls import WebCalls
from kvnode.server.gateway.handlers.calls import spawn
from kvnode.server.gateway.http.server import HttpServer
from kvnode.server.gateway.http.site import HttpSite
from kvnode.server.gateway.ports.listener import ClientListener
from kvnode.server.process import ProcessContext

PUBLISH_SECONDS = 1.0


class HttpPorts:
    def __init__(
        self,
        context: ProcessContext,
        turns: TurnScheduler,
        site: HttpSite,
        listener: ClientListener,
    ) -> None:
        self.context = context
        self.turns = turns
        self.site = site
        self.listener = listener
        self.server = HttpServer(site)
        self.metrics_server = HttpServer(site, metrics_only=True)
        if not context.config.listen_client_http_urls:
            listener.serve_http1(self.server.on_connection)
            WebCalls(listener.http2, lambda call: spawn(self.server.serve_http2(call)))
        turns.while_serving(self.serve)
        for server in (self.server, self.metrics_server):
            turns.when_draining(server.drain)
            turns.drain_while(server.busy)

    async def serve_metrics(self) -> None:
        """Open the metrics port, and keep this gateway's numbers current for the others."""
        if self.context.config.gateways > 1:
            self.turns.every(PUBLISH_SECONDS, self.site.publish)
        await self.listener.listen_all(
            self.context.metrics_listeners, self.metrics_server.on_connection, has_reserve=True
        )

    async def serve(self) -> None:
        """Open the HTTP-only ports, and load the application so that no request waits for it."""
        await self.listener.listen_all(self.context.http_listeners, self.server.on_connection)
        await asyncio.shield(self.server.app)
