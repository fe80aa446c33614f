"""Runs the ASGI application for an HTTP/2 request that is not a gRPC call.

Invariants:
  1. Response headers are sent with the first chunk of the body. HEAD gets no body.
  2. The application waits while the client is not reading. After HTTP_STALL_SECONDS the stream is
     reset.
  3. If the application fails, the client gets 500, or a reset if the response has already started.
"""

from __future__ import annotations

import asyncio

from kvnode._core.admission.memory_accounts import AccountHolder, MemoryAccounts
from kvnode._core.http2.web_calls import WebCall
from kvnode._core.shared import connection_errors, metrics, refusals
from kvnode.api.http.asgi import (
    App,
    AsgiEvent,
    ResponseState,
    http_scope,
    request_cost,
    text_response,
)
from kvnode.base.limits import HTTP_STALL_SECONDS


class Http2Exchange:
    """The ASGI `receive` and `send` of one request."""

    def __init__(self, call: WebCall, accounts: MemoryAccounts) -> None:
        self.call = call
        self.holder = AccountHolder(accounts, self.abort)
        self.changed = asyncio.Event()
        call.listen(self.on_change)
        self.body_delivered = False
        self.head: AsgiEvent | None = None
        self.response = ResponseState.UNSENT

    def on_change(self) -> None:
        self.changed.set()
        if self.call.gone:
            # Closing may resume other connections, which must not happen while input is parsed.
            asyncio.get_running_loop().call_soon(self.holder.close)

    def abort(self) -> None:
        self.call.abort()
        self.on_change()

    async def receive(self) -> AsgiEvent:
        """Return the next chunk of the body. After the last, wait until the exchange is over."""
        call = self.call
        while not call.gone and self.response is not ResponseState.COMPLETE:
            if not self.body_delivered:
                body = call.take()
                if body or call.whole:
                    self.body_delivered = call.whole
                    return {"type": "http.request", "body": body, "more_body": not call.whole}
            self.changed.clear()
            await self.changed.wait()
        return {"type": "http.disconnect"}

    async def send(self, message: AsgiEvent) -> None:
        if message["type"] == "http.response.start":
            self.head = message
            return
        call = self.call
        if call.gone:
            return
        assert self.head is not None and self.response is not ResponseState.COMPLETE
        if self.response is ResponseState.UNSENT:
            self.response = ResponseState.STARTED
            call.start(self.head["status"], self.head["headers"])
        if call.method != "HEAD":
            call.write(message["body"])
        if not message.get("more_body", False):
            self.response = ResponseState.COMPLETE
            call.end()
            self.changed.set()
            return
        while call.send_window() <= 0 and not call.gone:
            self.changed.clear()
            try:
                await asyncio.wait_for(self.changed.wait(), HTTP_STALL_SECONDS)
            except TimeoutError:
                refusals.report_refused_call(refusals.NOT_READING)
                call.abort()


async def serve(call: WebCall, app: App, accounts: MemoryAccounts) -> None:
    """Respond to one request. It arrived over TLS, because plain HTTP/2 serves only gRPC."""
    metrics.HTTP_REQUESTS.add()
    exchange = Http2Exchange(call, accounts)
    scope = http_scope("https", call.method, call.target, call.headers, call.name.decode())
    scope["client"] = call.peer
    holder = exchange.holder
    scope["holder"] = holder
    holder.set_peer(call.peer, call.author)
    holder.count_as_client(call.peer, is_connection=False)
    holder.add(request_cost(call.target, call.headers))
    try:
        await app(scope, exchange.receive, exchange.send)
    except Exception as error:
        connection_errors.report(error)
        if exchange.response is ResponseState.UNSENT:
            response = text_response(500, "Internal Server Error")
            await response(scope, exchange.receive, exchange.send)
    finally:
        holder.close()
        call.listen(exchange.changed.set)  # a cycle would delay freeing
        call.abort()
