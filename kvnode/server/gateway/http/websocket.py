"""A WebSocket connection. The sans-I/O protocol of `websockets` checks the handshake and frames.

It takes over an HTTP/1.1 connection whose request has been parsed. This module is loaded in a
thread, and only when a client opens a WebSocket. The whole connection is one `Exchange`.

Invariants:
  1. Nothing is read until the application has accepted the handshake.
  2. The client is charged for all input that the application has not received, and for all output
     that is unsent.
  3. A silent client is disconnected if it leaves output unread for HTTP_STALL_SECONDS, or a closing
     connection open for two ping intervals. It need not answer pings, because many libraries do
     that only while their program reads.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from typing import Any

from websockets import http11
from websockets.datastructures import Headers
from websockets.exceptions import InvalidHeader, PayloadTooBig
from websockets.frames import CloseCode, Frame, Opcode
from websockets.protocol import SEND_EOF, State
from websockets.server import ServerProtocol

from kvnode._core.shared import connection_errors, refusals
from kvnode.base import limits
from kvnode.server.gateway.http.exchange import (
    LARGE_BYTES,
    App,
    Exchange,
    HttpResponse,
    Request,
    ResponseState,
)
from kvnode.server.gateway.memory.accounts import AccountHolder

STEP_BYTES = 2048
STEP_SECONDS = 0.001
STALL_INTERVALS = int(limits.HTTP_STALL_SECONDS / limits.WEBSOCKET_PING_SECONDS)
FRAMING_BYTES = 14
"""The longest header of a frame."""
MESSAGE_BYTES = 64
"""The memory that a queued message takes besides its content."""

# Looking these up for each message would be slow.
_OPEN, _TEXT, _BINARY = State.OPEN, Opcode.TEXT, Opcode.BINARY

# The library logs each connection without a limit, and at debug level also its tokens and
# passwords. This module reports the errors itself.
_silent = logging.getLogger(__name__)
_silent.disabled = True


class WebSocket(Exchange):
    """A connection whose `transport` is paused. It is in `connections` while it is open."""

    responding = False
    """Shutdown does not wait for a WebSocket, because it would never end."""

    def __init__(
        self,
        transport: asyncio.Transport,
        app: App,
        request: Request,
        holder: AccountHolder,
        connections: set[Any],
    ) -> None:
        Exchange.__init__(self, request, holder)
        self.loop = asyncio.get_running_loop()
        self.transport = transport
        self.connections = connections
        self.protocol = ServerProtocol(logger=_silent)
        """It only checks the handshake. Once the application accepts, a new one parses frames."""
        self.handshake = self._check_handshake()
        """The response to the handshake. The application may send a refusal instead."""
        self.unparsed = bytearray()
        self.parser_bytes = 0
        """The bytes of an incomplete frame, which the library holds."""
        self.fragments = bytearray()
        self.is_text = False
        self.messages: deque[bytes] = deque()
        self.queued_bytes = 0
        """The memory that `messages` take."""
        self.waiting_since = 0.0
        self.input_charged = 0
        self.message_bytes_max = 0
        self.unsent_parts: list[bytes] = []
        """The start of the next outgoing message."""
        self.has_room = True
        self.silent_intervals = 0
        self.timer = self.loop.call_later(limits.WEBSOCKET_PING_SECONDS, self._check_silence, 0)
        connections.add(self)
        holder.watch_for_stalls(transport, self.waits_for_client)
        if self.handshake.status_code == 101:
            self.run(app)
        else:
            transport.write(self.handshake.serialize())
            self._close()

    def _check_handshake(self) -> http11.Response:
        headers = Headers(connection="upgrade", upgrade="websocket")  # http1 has checked these
        try:
            for name, value in self.request.headers.items():
                if name in (b"sec-websocket-key", b"sec-websocket-version"):
                    headers[name.decode()] = value.decode("latin-1")
        except InvalidHeader as error:
            return self.protocol.reject(400, f"Failed to open a WebSocket connection: {error}.\n")
        return self.protocol.accept(http11.Request(self.request.path, headers))

    def shutdown(self) -> None:
        """Close the connection, because the gateway is stopping."""
        if self.protocol.state is _OPEN:
            self._fail(CloseCode.SERVICE_RESTART)
        self._close()

    # --- transport ------------------------------------------------------------------------------

    def connection_lost(self, error: Exception | None) -> None:
        self.connections.discard(self)
        self.holder.close()
        self.timer.cancel()
        self._close()

    def data_received(self, data: bytes) -> None:
        self.silent_intervals = 0
        self.holder.traffic_bytes += len(data)
        self.unparsed += data
        self._charge()
        self.holder.accounts.maybe_measure()
        if self.holder.over_limit:
            refusals.report_ended_client(refusals.NO_MEMORY, self.holder.remote)
            self.transport.abort()
        elif len(self.unparsed) > len(data):
            self.transport.pause_reading()  # `_parse` is scheduled already
        elif len(data) > STEP_BYTES:
            self._parse_soon()
        else:
            self._parse()

    def eof_received(self) -> bool:
        return False  # the transport closes

    def pause_writing(self) -> None:
        self.has_room = False

    def resume_writing(self) -> None:
        self.silent_intervals = 0
        self.has_room = True
        self._charge()
        self.loop.call_soon(self.wake)

    def _resume_reading(self) -> None:
        if not self.transport.is_closing():
            self.transport.resume_reading()

    def _input_bytes(self) -> int:
        return len(self.unparsed) + self.parser_bytes + len(self.fragments) + self.queued_bytes

    def _charge(self) -> None:
        if not self.transport.is_closing():
            is_covered = self.body_memory is not None and self.body_memory.is_granted
            input_bytes = len(self.unparsed) if is_covered else self._input_bytes()
            self.holder.add(input_bytes - self.input_charged)
            self.input_charged = input_bytes
            unsent_bytes = self.transport.get_write_buffer_size()
            self.holder.set_buffered(max(unsent_bytes - self.reserved_bytes, 0))

    def _flush(self) -> None:
        """Write the library's output, and close the connection if that was its last."""
        output = self.protocol.data_to_send()
        if output and not self.transport.is_closing():
            data = b"".join(output)
            self.holder.traffic_bytes += len(data)
            self.transport.write(data)
        self._charge()
        if SEND_EOF in output:
            self._close()

    def _fail(self, code: CloseCode, reason: str = "") -> None:
        self.protocol.fail(code, reason)
        self._flush()

    def _close(self) -> None:
        """Close once the output is sent. The application learns of it at once."""
        self.transport.close()
        self.on_gone()

    def _check_silence(self, unsent_before: int) -> None:
        """Send a ping, or disconnect a client that has stopped reading (invariant 3).

        `unsent_before` is the unsent output at the last check. If it has shrunk, the client is only
        slow.
        """
        unsent = self.transport.get_write_buffer_size()
        is_open = self.protocol.state is _OPEN
        keeps_up = unsent < unsent_before or (is_open and not unsent)
        self.silent_intervals = 0 if keeps_up else self.silent_intervals + 1
        if self.silent_intervals > (STALL_INTERVALS if is_open else 1):
            refusals.report_ended_client(refusals.NOT_READING, self.holder.remote)
            self.transport.abort()
            return
        if is_open:
            self.protocol.send_ping(b"")
            self._flush()
        self.timer = self.loop.call_later(
            limits.WEBSOCKET_PING_SECONDS, self._check_silence, unsent
        )

    # --- frames ---------------------------------------------------------------------------------

    def _parse_soon(self) -> None:
        self.transport.pause_reading()
        self.loop.call_soon(connection_errors.contain_errors(self._parse, self.transport.abort))

    def _parse(self) -> None:
        """Parse for a short time. One read can hold 40,000 frames, which would take 10 MiB."""
        until = time.monotonic() + STEP_SECONDS
        while self.unparsed and not self.transport.is_closing():
            if time.monotonic() > until:
                self._parse_soon()
                return
            data = bytes(self.unparsed[:STEP_BYTES])
            del self.unparsed[:STEP_BYTES]
            self.parser_bytes += len(data)
            self.protocol.receive_data(data)
            if isinstance(self.protocol.parser_exc, PayloadTooBig):
                refusals.report_ended_client(
                    "a message in its WebSocket is too large", self.holder.remote
                )
            try:
                for frame in self.protocol.events_received():
                    assert isinstance(frame, Frame)
                    self._on_frame(frame)
            except UnicodeDecodeError:
                self._fail(CloseCode.INVALID_DATA, "a text message is not UTF-8")
            if self.messages:
                self.on_input()
            self._flush()
        self._control_reading()

    def _control_reading(self) -> None:
        """Pause reading while the parser or the application lags, or memory is short."""
        is_lagging = self.unparsed or self.queued_bytes > limits.HTTP_AHEAD_BYTES_MAX
        is_large = self.parser_bytes + len(self.fragments) > LARGE_BYTES + FRAMING_BYTES
        if is_lagging or (is_large and not self._reserve_message()):
            self.transport.pause_reading()
        else:
            self._resume_reading()

    def _reserve_message(self) -> bool:
        """Return whether the large message that is arriving has its memory."""
        if self.body_memory is None:
            self.waiting_since = time.monotonic()
        return self.reserve_body(self.message_bytes_max, self._on_granted)

    def _on_granted(self) -> None:
        self.delay_seconds += time.monotonic() - self.waiting_since
        self._control_reading()

    def is_caller_visible(self) -> bool:
        # After a wait for memory, a close frame may still be unread.
        return not (self.is_gone or self.delay_seconds)

    def _on_frame(self, frame: Frame) -> None:
        """Collect a message. The library answers pings and close frames itself."""
        self.parser_bytes = max(self.parser_bytes - len(frame.data) - FRAMING_BYTES, 0)
        if frame.opcode in (_TEXT, _BINARY):
            self.is_text = frame.opcode is _TEXT
        elif frame.opcode is not Opcode.CONT:
            return
        self.fragments += frame.data
        if frame.fin:
            message = bytes(self.fragments)
            self.fragments = bytearray()
            if self.is_text and not message.isascii():
                message.decode()  # raises unless it is UTF-8
            self.messages.append(message)
            self.queued_bytes += len(message) + MESSAGE_BYTES

    # --- the application ------------------------------------------------------------------------

    def accept(self, message_bytes_max: int, subprotocol: str | None) -> None:
        self.response = ResponseState.STARTED
        self.message_bytes_max = message_bytes_max
        if subprotocol:
            self.handshake.headers["Sec-WebSocket-Protocol"] = subprotocol
        self.protocol = ServerProtocol(state=_OPEN, max_size=message_bytes_max, logger=_silent)
        self.transport.write(self.handshake.serialize())
        self.transport.resume_reading()

    def respond(self, response: HttpResponse) -> None:
        """Refuse the handshake."""
        refusal = self.protocol.reject(response.status, "")
        for name, value in [*response.headers, (b"content-length", b"%d" % len(response.body))]:
            if name.decode() in refusal.headers:
                del refusal.headers[name.decode()]
            refusal.headers[name.decode()] = value.decode("latin-1")
        self.transport.write(refusal.serialize() + response.body)

    def _take_input(self) -> bytes:
        if not self.messages:
            return b""
        message = self.messages.popleft()
        self.queued_bytes -= len(message) + MESSAGE_BYTES
        self._charge()
        if self.body_memory is not None:
            self.body_memory.set_awaited(False)
        if not self.messages:
            self._control_reading()
        return message + b"\n"

    def is_writable(self) -> bool:
        return self.has_room

    def write(self, data: bytes, chunk_bytes_left: int = 0) -> None:
        self.unsent_parts.append(data)
        if not chunk_bytes_left and self.protocol.state is _OPEN:
            self.protocol.send_text(b"".join(self.unsent_parts))
            self.unsent_parts.clear()
            self._flush()

    def end(self) -> None:
        if self.protocol.state is _OPEN:
            self.protocol.send_close(CloseCode.NORMAL_CLOSURE)
            self._flush()

    def _on_served(self) -> None:
        self.unsent_parts.clear()
        # After a close frame, wait for the client's. Otherwise a reset could overtake the output.
        if self.protocol.state is not State.CLOSING:
            self._close()
