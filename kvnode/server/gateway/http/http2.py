"""Serves an HTTP/2 request that is not a gRPC call.

Invariants:
  1. HEAD gets no body.
  2. The application waits while the client is not reading. After HTTP_STALL_SECONDS the stream is
     reset.
  3. If the application fails, the client gets 500, or a reset if the response has already started.
  4. The application never runs while nghttp2 parses input or the streams are flushed.
"""

import asyncio

from kvnode._core.shared import connection_errors, metrics, refusals
from kvnode.base.limits import HTTP_STALL_SECONDS, MIB
from kvnode.server.gateway.grpc.web_calls import WebCall
from kvnode.server.gateway.http.exchange import (
    LARGE_BYTES,
    App,
    Exchange,
    Header,
    Request,
    ResponseState,
    text_response,
)
from kvnode.server.gateway.http.http1_parser import expects_continue, join_headers
from kvnode.server.gateway.memory.accounts import AccountHolder, MemoryAccounts

BODY_WINDOW_BYTES = MIB
"""The flow-control window for a large body that has its memory."""


class Http2Exchange(Exchange):
    """It arrived over TLS, because plain HTTP/2 serves only gRPC."""

    def __init__(self, call: WebCall, accounts: MemoryAccounts) -> None:
        headers = join_headers(call.headers)
        request = Request("https", call.method, call.target, headers, call.name.decode(), call.peer)
        super().__init__(request, AccountHolder(accounts, self._abort))
        self.holder.set_peer(call.peer, call.author)
        self.holder.count_as_client(call.peer, is_connection=False)
        self.holder.watch_for_stalls(call.connection, self._waits_for_client)
        self.call = call
        self.is_gone = call.gone
        self.awaits_continue = not call.whole and expects_continue(headers)
        self.is_wake_due = False
        self.stall_timer: asyncio.TimerHandle | None = None
        call.listen(self.wake)

    def wake(self) -> None:
        if not self.is_wake_due:
            self.is_wake_due = True
            on_change = connection_errors.contain_errors(self._on_change, self._abort)
            asyncio.get_running_loop().call_soon(on_change)

    def _on_change(self) -> None:
        self.is_wake_due = False
        if self.call.gone:
            self.on_gone()
        else:
            self.on_input()

    def _abort(self) -> None:
        self.call.abort()
        self.wake()

    def _waits_for_client(self) -> bool:
        is_arriving = self.body_memory is not None and not self.call.whole
        return is_arriving or self.stall_timer is not None

    def _on_stall(self) -> None:
        refusals.report_refused_call(refusals.NOT_READING)
        self._abort()

    def _cancel_stall_timer(self) -> None:
        if self.stall_timer is not None:
            self.stall_timer.cancel()
            self.stall_timer = None

    def _send_continue(self) -> None:
        self.call.start(100, [])

    def _take_input(self) -> bytes:
        self.is_body_taken = self.call.whole
        return self.call.take(LARGE_BYTES if self.body_memory is None else BODY_WINDOW_BYTES)

    def is_writable(self) -> bool:
        if self.call.send_window() > 0:
            self._cancel_stall_timer()
            return True
        if self.stall_timer is None:
            loop = asyncio.get_running_loop()
            self.stall_timer = loop.call_later(HTTP_STALL_SECONDS, self._on_stall)
        return False

    def _send_head(self, status: int, headers: list[Header]) -> None:
        self.call.start(status, headers)

    def write(self, data: bytes, chunk_bytes_left: int = 0) -> None:
        if self.request.method != "HEAD":
            self.call.write(data)

    def end(self) -> None:
        self.response = ResponseState.COMPLETE
        self.call.end()

    def _on_served(self) -> None:
        if self.response is ResponseState.UNSENT:
            self.respond(text_response(500, "Internal Server Error"))
        self._cancel_stall_timer()
        self.holder.close()
        self.call.on_change = None  # a cycle would delay freeing
        self.call.abort()


def serve(call: WebCall, app: App, accounts: MemoryAccounts) -> None:
    """Start to serve one request."""
    metrics.HTTP_REQUESTS.add()
    Http2Exchange(call, accounts).run(app)
