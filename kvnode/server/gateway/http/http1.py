"""An HTTP/1.1 connection. The application serves its requests in order.

http/server lists the limits that are enforced here.

Invariants:
  1. Only `RequestParser` decides where a request ends.
  2. A connection handles one request at a time, and at most one in each iteration of the loop.
     Pipelined data is not parsed until the previous response is complete, and has mostly been read.
  3. A truncated body gets 400. The application's handler generator is closed, so it executes
     nothing.
"""

from __future__ import annotations

import asyncio
import logging
import select
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from importlib import import_module
from types import ModuleType
from typing import Any

from kvnode._core.shared import connection_errors, metrics, refusals
from kvnode.base import limits
from kvnode.base.connections.authors import author_of
from kvnode.base.connections.peer_certificate import common_name, named_user
from kvnode.base.connections.source_address import address_of
from kvnode.server.gateway.handlers.calls import spawn
from kvnode.server.gateway.http.exchange import (
    DELAY_SECONDS_MIN,
    App,
    Exchange,
    Header,
    Request,
    ResponseState,
    text_response,
)
from kvnode.server.gateway.http.http1_parser import HttpError, RequestHead, RequestParser
from kvnode.server.gateway.http.json_requests import body_bytes_max, refuse_large_body
from kvnode.server.gateway.http.site import HttpSite
from kvnode.server.gateway.memory.accounts import AccountHolder

log = logging.getLogger("gateway")

_websocket_module: ModuleType | None = None
"""It is loaded when the first client opens a WebSocket."""

UNSENT_BYTES_MAX = 4 * limits.KIB
"""More output is passed to the transport before the handler generator yields."""

_LIMIT_REASONS = {408: "its headers did not arrive in time", 431: refusals.LARGE_HEADERS}

REASONS = {status.value: status.phrase.encode() for status in HTTPStatus}
REASONS[499] = b"Client Closed Request"
_STATUS_LINES = {status: b"HTTP/1.1 %d %s\r\n" % (status, text) for status, text in REASONS.items()}


class _Connection:
    """A connection that has already been established. It is in `connections` while it is open."""

    def __init__(
        self, transport: asyncio.Transport, app: App, site: HttpSite, connections: set[Any]
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.transport = transport
        self.app = app
        self.connections = connections
        self.body_bytes_max = body_bytes_max(site.config)
        self.scheme = "https" if transport.get_extra_info("sslcontext") else "http"
        certificate = transport.get_extra_info("peercert")
        self.user = named_user(site.config.client_cert_auth, certificate)
        self.peer = transport.get_extra_info("peername")
        cost = limits.CONNECTION_BYTES if self.scheme == "http" else limits.TLS_CONNECTION_BYTES
        self.holder = AccountHolder(site.accounts, transport.abort, cost, self._end_if_idle)
        self.holder.set_peer(self.peer, author_of(self.peer, common_name(certificate)))
        self.holder.count_as_client(self.peer, is_connection=True)
        self.holder.watch_for_stalls(transport, self._waits_for_client)
        self.parser = RequestParser()
        self.input_bytes = 0
        """What the client is charged for input that the application has not taken."""
        self.pipelined_since = 0.0
        """Since when further input has waited behind the current request, or 0."""
        self.pipeline_delay = 0.0
        """For how many seconds such input has waited behind slow requests."""
        self.exchange: Http1Exchange | None = None
        self.eof = False
        """The client has stopped sending, but may still be reading."""
        self.draining = False
        """The next response is the last."""
        self.ended = False
        """No more input is parsed: the connection is closing, or has become a WebSocket."""
        self.is_reading = True
        self.timer: asyncio.TimerHandle | None = None
        self.stall_timer: asyncio.TimerHandle | None = None
        """It runs while the client has too much unread output."""
        connections.add(self)

    @property
    def responding(self) -> bool:
        return self.exchange is not None and self.exchange.response is not ResponseState.COMPLETE

    def shutdown(self) -> None:
        """Close the connection after the current response, if there is one."""
        self.draining = True
        if not self.responding:
            self._end()

    # --- transport ------------------------------------------------------------------------------

    def connection_lost(self, error: Exception | None) -> None:
        self.ended = True
        self.connections.discard(self)
        self.holder.close()
        self._cancel_timer()
        if self.exchange is not None:
            self.exchange.on_gone()
            self.exchange = None
        self.resume_writing()

    def data_received(self, data: bytes) -> None:
        if self.ended:
            return
        self.holder.traffic_bytes += len(data)
        self.parser.feed(data)
        self.count_buffers()
        self.holder.accounts.maybe_measure()
        if self.holder.over_limit:
            refusals.report_ended_client(refusals.NO_MEMORY, address_of(self.peer))
            self.transport.abort()
            return
        self._read()

    def count_buffers(self) -> None:
        """Charge the client for its input and output, and pause reading while input piles up."""
        if self.ended:
            return
        input_bytes = self.parser.unparsed_bytes
        unsent_bytes = self.transport.get_write_buffer_size()
        may_read = True
        if self.exchange is not None:
            input_bytes += len(self.exchange.body)
            unsent_bytes = max(unsent_bytes - self.exchange.reserved_bytes, 0)
            memory = self.exchange.body_memory
            may_read = memory is None or memory.is_granted
        self.holder.add(input_bytes - self.input_bytes)
        self.input_bytes = input_bytes
        self.holder.set_buffered(unsent_bytes)
        may_read = may_read and input_bytes <= limits.HTTP_AHEAD_BYTES_MAX
        if may_read != self.is_reading:
            self.is_reading = may_read
            if may_read:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()

    def _waits_for_client(self) -> bool:
        return self.exchange is None or self.exchange.waits_for_client()

    def has_client_closed(self) -> bool:
        """Return whether the kernel has the end of the input, which may not have been read yet."""
        poller = select.poll()
        poller.register(self.transport.get_extra_info("socket").fileno(), select.POLLRDHUP)
        return bool(poller.poll(0))

    def eof_received(self) -> bool:
        """The client has disconnected or half-closed. A stream ends, but any other request still
        gets its response."""
        if self.ended:
            return False
        self.eof = True
        self._read()
        return True

    def pause_writing(self) -> None:
        self.count_buffers()
        self._check_stall()

    def _check_stall(self, unsent_before: int | None = None) -> None:
        """Close the connection if the client has read nothing since the last check."""
        unsent = self.transport.get_write_buffer_size()
        if unsent_before is not None and unsent >= unsent_before:
            refusals.report_ended_client(refusals.NOT_READING, address_of(self.peer))
            self.transport.abort()
        else:
            self.stall_timer = self.loop.call_later(
                limits.HTTP_STALL_SECONDS, self._check_stall, unsent
            )

    def resume_writing(self) -> None:
        if self.stall_timer is not None:
            self.stall_timer.cancel()
            self.stall_timer = None
            self._soon(lambda: self._read())

    # --- requests -------------------------------------------------------------------------------

    def _soon(self, work: Callable[[], None]) -> None:
        self.loop.call_soon(connection_errors.contain_errors(work, self.transport.abort))

    def _read(self) -> None:
        """Parse the received data up to the end of the current request, and let that continue."""
        if self.ended:
            return
        exchange = self.exchange
        try:
            if exchange is None:
                if self.stall_timer is None:
                    self._read_head()
            elif exchange.response is ResponseState.COMPLETE:
                if self.parser.in_body:
                    self._read_body()  # nobody wants the rest
                    if not self.parser.in_body:
                        self._end_exchange()
            else:
                exchange.feed(self._read_body())
        except HttpError as error:
            self.refuse(error.status)
        self.count_buffers()
        if self.parser.unparsed_bytes and self.exchange is not None and not self.pipelined_since:
            self.pipelined_since = self.loop.time()

    def _read_head(self) -> None:
        head = self.parser.read_head()
        if head is not None:
            self._cancel_timer()
            self._on_request(head)
        elif not self.parser.unparsed_bytes:
            if self.eof:
                self._end()
        elif self.eof:
            raise HttpError(400, "truncated headers")
        elif self.timer is None:
            self._set_timer(limits.HTTP_HEADER_SECONDS, partial(self.refuse, 408))

    def _read_body(self) -> bytes:
        data = self.parser.read_body()
        if self.eof and self.parser.in_body:
            raise HttpError(400, "truncated body")
        return data

    def _on_request(self, head: RequestHead) -> None:
        """Start to serve a request. Raises HttpError."""
        metrics.HTTP_REQUESTS.add()
        request = Request(self.scheme, head.method, head.target, head.headers, self.user, self.peer)
        wants_websocket = head.wants_websocket and head.target.startswith(b"/v3")
        if wants_websocket and head.method == "GET" and not head.is_http10:
            if self.parser.unparsed_bytes or head.has_body:
                raise HttpError(400, "data before the end of the handshake")
            self.ended = True
            self.transport.pause_reading()
            self.holder.add(-self.input_bytes)
            self.holder.add(request.memory_bytes)  # for the library's copy of the handshake
            request.is_websocket = True
            if _websocket_module is None:
                spawn(self._load_websockets(request))
            else:
                self._hand_over(_websocket_module, request)
            return
        exchange = self.exchange = Http1Exchange(self, request, head)
        if self.pipelined_since:
            waited = self.loop.time() - self.pipelined_since
            self.pipeline_delay += waited if waited >= DELAY_SECONDS_MIN else 0
            self.pipelined_since = 0.0
        else:
            self.pipeline_delay = 0.0
        exchange.delay_seconds = self.pipeline_delay
        exchange.feed(self._read_body())
        if wants_websocket:
            exchange.respond(text_response(405, "Method Not Allowed"))
        elif head.content_length > self.body_bytes_max:
            exchange.respond(refuse_large_body(self.body_bytes_max).response)
        else:
            exchange.run(self.app)

    async def _load_websockets(self, request: Request) -> None:
        """Load the WebSocket protocol, and hand the transport over to it."""
        global _websocket_module
        try:
            module = await asyncio.to_thread(import_module, "kvnode.server.gateway.http.websocket")
            _websocket_module = module
        except Exception:
            log.exception("WebSockets are unavailable because their modules failed to load")
            self.draining = True
        if self.draining or self.transport.is_closing():
            self.transport.abort()
        else:
            connection_errors.contain_errors(self._hand_over, self.transport.abort)(module, request)

    def _hand_over(self, module: ModuleType, request: Request) -> None:
        self.connections.discard(self)
        self.transport.set_protocol(
            module.WebSocket(self.transport, self.app, request, self.holder, self.connections)
        )

    def on_responded(self, keep_alive: bool) -> None:
        """Continue with the next request, or close the connection."""
        if not keep_alive or self.draining:
            self._end(unread=self.parser.in_body or self.parser.unparsed_bytes > 0)
        elif self.parser.in_body:
            self._set_timer(limits.HTTP_BODY_SECONDS, self._end)
        else:
            self._end_exchange()
        if not self.is_reading:
            self.count_buffers()

    def _end_exchange(self) -> None:
        self._cancel_timer()
        if self.parser.unparsed_bytes or self.eof:
            self._soon(self._read_next_request)
        else:
            self.exchange = None
            self.pipelined_since = 0.0

    def _read_next_request(self) -> None:
        self.exchange = None
        self._read()

    # --- closing --------------------------------------------------------------------------------

    def _end_if_idle(self) -> bool:
        is_idle = not (self.ended or self.responding or self.transport.get_write_buffer_size())
        if is_idle:
            self._end()
        return is_idle

    def _cancel_timer(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None

    def _set_timer(self, seconds: float, then: Callable[[], None]) -> None:
        """Replace the connection's only timer."""
        self._cancel_timer()
        self.timer = self.loop.call_later(
            seconds, connection_errors.contain_errors(then, self.transport.abort)
        )

    def refuse(self, status: int) -> None:
        """Send an error for a request that is malformed or can't be completed, and close."""
        if status in _LIMIT_REASONS:
            refusals.report_refused_call(_LIMIT_REASONS[status])
        # Once a response has started, truncating it is the only way to signal an error.
        if self.exchange is None or self.exchange.response is ResponseState.UNSENT:
            text = b"%d %s" % (status, REASONS[status])
            headers = b"Content-Type: text/plain; charset=utf-8\r\nConnection: close\r\n"
            self.transport.write(b"HTTP/1.1 %s\r\n%s\r\n%s" % (text, headers, text))
        self._end(unread=True)
        if self.exchange is not None:
            self.exchange.on_gone()

    def _end(self, unread: bool = False) -> None:
        """Close the connection. If the client may still be sending (`unread`), linger first, or a
        reset would overtake the response."""
        if self.ended:
            return
        self.ended = True
        self._cancel_timer()
        if unread and not self.eof and self.transport.can_write_eof():
            self.transport.write_eof()
            self.transport.resume_reading()
            self._set_timer(limits.HTTP_LINGER_SECONDS, self.transport.close)
        else:
            self.transport.close()


class Http1Connection(_Connection, asyncio.Protocol):
    """A class with C types can't inherit from asyncio.Protocol itself."""


class Http1Exchange(Exchange):
    def __init__(self, connection: _Connection, request: Request, head: RequestHead) -> None:
        Exchange.__init__(self, request, connection.holder)
        self.connection = connection
        self.http10 = head.is_http10
        self.keep_alive = head.keep_alive
        self.awaits_continue = head.awaits_continue
        self.body = b""
        """What has arrived since the last `take`. Reading pauses before this gets large."""
        self.unsent = b""
        """The output since the generator last yielded. It shares a system call and a packet."""
        self.chunked = False
        self.in_chunk = False
        """Only a part of the response's current chunk has been sent."""

    def feed(self, data: bytes) -> None:
        """Add to the body. The generator also learns of its end, and of a half-close."""
        self.body += data
        self.on_input()
        if self.connection.eof:
            self.on_half_close()

    def _send_continue(self) -> None:
        self.connection.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def _take_input(self) -> bytes:
        connection = self.connection
        body, self.body = self.body, b""
        self.is_body_taken = not connection.parser.in_body
        if not connection.is_reading:
            connection.count_buffers()
        return body

    def is_writable(self) -> bool:
        return self.connection.stall_timer is None

    def is_caller_visible(self) -> bool:
        connection = self.connection
        # The end of the input may be hidden behind pipelined requests that are not read.
        if self.is_half_closed or connection.parser.unparsed_bytes > limits.HTTP_AHEAD_BYTES_MAX:
            return False
        if self.is_gone or connection.transport.is_closing():
            return False
        return not (self.delay_seconds and connection.has_client_closed())

    def _send_head(self, status: int, headers: list[Header]) -> None:
        """Format the status line and the headers, and add those that delimit the response."""
        connection = self.connection
        parts = [_STATUS_LINES[status]]
        has_length = False
        for name, value in headers:
            if name == b"connection":
                self.keep_alive = False
            else:
                has_length = has_length or name == b"content-length"
                parts += (name, b": ", value, b"\r\n")
        self.chunked = not has_length and not self.http10
        # A client that never got `100 Continue` may or may not send its body.
        undelimited = self.awaits_continue or not (has_length or self.chunked)
        if connection.draining or undelimited:
            self.keep_alive = False
        if status in (503, 504) and connection.parser.unparsed_bytes:
            # This request may have timed out, and those pipelined after it have waited as long.
            # They would get new deadlines when they are parsed, so a write could run long after its
            # client gave up. Closing the connection drops them.
            self.keep_alive = False
        if self.chunked:
            parts.append(b"transfer-encoding: chunked\r\n")
        keeps_alive_by_default = not self.http10
        if self.keep_alive != keeps_alive_by_default:
            parts.append(b"connection: %s\r\n" % (b"keep-alive" if self.keep_alive else b"close"))
        parts.append(b"\r\n")
        self.unsent = b"".join(parts)

    def write(self, data: bytes, chunk_bytes_left: int = 0) -> None:
        if self.chunked and data:
            size_line = b"" if self.in_chunk else b"%x\r\n" % (len(data) + chunk_bytes_left)
            self.in_chunk = chunk_bytes_left > 0
            data = b"".join((size_line, data, b"" if self.in_chunk else b"\r\n"))
        self._send(data)

    def end(self) -> None:
        self._send(b"0\r\n\r\n" if self.chunked else b"")
        self._on_step_end()
        self.response = ResponseState.COMPLETE
        self.body = b""
        self.connection.on_responded(self.keep_alive)

    def _send(self, data: bytes) -> None:
        if self.request.method != "HEAD":
            self.unsent += data
        if len(self.unsent) > UNSENT_BYTES_MAX:
            self._on_step_end()

    def _on_step_end(self) -> None:
        data, self.unsent = self.unsent, b""
        if data and not self.connection.transport.is_closing():
            self.holder.traffic_bytes += len(data)
            self.connection.transport.write(data)

    def _on_served(self) -> None:
        if self.response is not ResponseState.COMPLETE and not self.connection.ended:
            self.connection.refuse(500)
