"""Connects one HTTP exchange with a call of the gateway's own gRPC services.

A response is converted and written from the callback that delivers it, within the gateway's turn.
Only a burst of responses is spread over several turns.

Invariants:
  1. A call whose client is not reading buffers at most HTTP_QUEUE_BYTES plus one message. They are
     charged to the client.
  2. A long response is encoded in pieces, and other clients are served between them.
  3. The call is cancelled when its connection is lost.
  4. Each message is one HTTP chunk, however long, unless it is a tiny unary response. Clients such
     as etcd3gw and Perl's Net::Etcd parse each chunk by itself.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Iterator
from math import inf

from kvnode._core.shared.connection_errors import contain_errors
from kvnode.base import limits
from kvnode.base.codes import STATUS, Code, Grpc
from kvnode.server.gateway.grpc.python_calls import LocalCall
from kvnode.server.gateway.handlers.errors import Refused
from kvnode.server.gateway.handlers.local_calls import LocalServices
from kvnode.server.gateway.handlers.rpc_table import RPCS
from kvnode.server.gateway.handlers.task_throttle import wake_now_or_soon, wake_soon
from kvnode.server.gateway.http import json_encoder
from kvnode.server.gateway.http.exchange import (
    JSON,
    LARGE_BYTES,
    Exchange,
    HttpResponse,
    ResponseState,
    Steps,
)
from kvnode.server.gateway.http.json_encoder import JsonEncoder
from kvnode.server.gateway.http.json_requests import StreamGap, metadata_of
from kvnode.server.gateway.http.json_schema import MessageTable

SHORT_BYTES = 64 * limits.KIB
"""A longer response waits for its turn to be encoded."""

UNCHUNKED_BYTES_MAX = limits.KIB
"""A unary response up to this size has a Content-Length. Net::Etcd takes its first read of 2 KiB,
including the headers, for all of such a response."""

BYTES_PER_WEIGHT = 8 * limits.KIB
CHUNK_WEIGHT = 16
"""For `wake_soon`. A piece can be one value of a megabyte, so few are encoded in each turn."""

STEP_SECONDS = 0.001
"""A stream is parsed for this long before other clients are served."""

DEADLINE_TEXT = "context deadline exceeded"
TIMEOUT_SECONDS_MIN = 1e-6  # a shorter timeout expires immediately, as it does over gRPC

_HEADERS = (JSON, (b"grpc-metadata-content-type", b"application/grpc"))


class JsonCall:
    """A call that must be closed. Creating it raises Refused if its headers are invalid.

    `delay_max` is the `wait_seconds_max` of context/deadlines, if the call can be a write.
    """

    def __init__(self, services: LocalServices, exchange: Exchange, delay_max: float = inf) -> None:
        self.delay_max = delay_max
        self.is_caller_visible = True
        self.services = services
        self.exchange = exchange
        self.metadata, self.timeout = metadata_of(exchange.request)
        self.call: LocalCall | None = None
        self.is_stream = False
        self.timer: asyncio.TimerHandle | None = None
        self.deadline = 0.0
        """When `timer` expires, by the monotonic clock."""
        self.requests: Iterator[bytes | StreamGap] | None = None
        """Those of a stream that have not been sent yet."""
        self.has_forwarded = False
        self.is_forwarding_due = False
        self.responses: deque[bytes] = deque()
        self.queued_bytes = 0
        self.received_bytes = 0
        """The size of the response that is being written."""
        self.chunk_bytes_left = 0
        """What the current HTTP chunk still lacks."""
        self.is_paused = False
        self.status: tuple[int, str] | None = None

    # --- the call -------------------------------------------------------------------------------

    def open(self, path: str) -> LocalCall:
        """Start the call of the RPC at `path`. Raises Refused."""
        exchange = self.exchange
        if self.timeout is not None and self.timeout < TIMEOUT_SECONDS_MIN:
            raise Refused(Grpc.DEADLINE_EXCEEDED, DEADLINE_TEXT)
        self.is_stream = RPCS[path].server_streams
        is_late = exchange.delay_seconds > self.delay_max and not self.is_stream
        if is_late and not exchange.is_caller_visible():
            raise Refused(*STATUS[Code.TIMEOUT])
        call = self.call = self.services.open_local(
            path,
            self._on_message,
            self._on_end,
            self.metadata,
            peer=exchange.request.peer,
            connection=exchange.holder,
        )
        self.is_caller_visible = True
        if exchange.delay_seconds:
            call.describe_caller(is_visible=True, delay_seconds=exchange.delay_seconds)
        self._describe_caller()
        if self.timeout is not None:
            call.set_timeout(self.timeout)  # so that the metrics tell a timeout from a cancellation
            self.deadline = time.monotonic() + self.timeout
            self.timer = asyncio.get_running_loop().call_later(self.timeout, self._on_deadline)
        self.services.request_turn()
        return call

    def _describe_caller(self) -> None:
        """Tell the call once its client may have left. Its write then can't wait for long."""
        if self.is_caller_visible and not self.exchange.is_caller_visible():
            self.is_caller_visible = False
            if self.call is not None:
                self.call.describe_caller(
                    is_visible=False, delay_seconds=self.exchange.delay_seconds
                )

    def open_with(self, path: str, request: bytes) -> None:
        """The same for a call with a single request."""
        call = self.open(path)
        call.send(request)
        call.half_close()

    def close(self) -> None:
        """Cancel the call unless it has ended."""
        if self.timer is not None:
            self.timer.cancel()
        if self.call is not None and self.status is None:
            self.call.cancel()
            self.services.request_turn()
        self.call = self.requests = None  # they refer back, and a cycle would delay freeing

    def reset(self) -> Steps[None]:
        """Close the call, so that another can be opened. That gets the rest of the timeout."""
        self.close()
        self.exchange.refund_response(self.received_bytes)
        self.received_bytes = 0
        self.status = None
        self.is_paused = False
        yield from self.wait_turn()  # this generator may be running in a callback of the old call
        if self.timeout is not None:
            self.timeout = self.deadline - time.monotonic()

    def _on_message(self, message: bytes) -> None:
        self.responses.append(message)
        self.queued_bytes += len(message)
        self.exchange.charge_response(len(message), self.is_stream)
        is_full = self.queued_bytes > limits.HTTP_QUEUE_BYTES
        if not self.is_stream or (self.call and self.call.is_finished and not is_full):
            return  # its status follows at once, and both then share a packet
        self._wake()
        if self.queued_bytes > limits.HTTP_QUEUE_BYTES and self.call is not None:
            self.is_paused = True
            self.call.pause()

    def _on_end(self, status: int, text: str) -> None:
        self.status = status, text
        self._wake()

    def _wake(self) -> None:
        weight = 1 + min(self.queued_bytes // BYTES_PER_WEIGHT, CHUNK_WEIGHT)
        wake_now_or_soon(self.exchange.wake, weight)

    def _on_deadline(self) -> None:
        self._fail(Grpc.DEADLINE_EXCEEDED, DEADLINE_TEXT)

    def _fail(self, status: int, text: str) -> None:
        if self.status is None:
            self.close()
            self._on_end(status, text)

    def forward(self, requests: Iterator[bytes | StreamGap]) -> None:
        """Send the requests of a stream as they arrive, and half-close after the last.

        If `requests` raises Refused, the call ends with that error.
        """
        self.requests = requests
        self.exchange.read_with(self._forward_some)

    def _forward_some(self) -> None:
        if self.requests is not None and self.call is not None and not self.is_forwarding_due:
            try:
                self._forward_step(self.requests, self.call)
            except Refused as refused:
                self._fail(refused.status, refused.text)
        # Unwanted input is dropped. If it piled up, reading would pause, and miss a disconnect.
        while self.requests is None and self.exchange.take():
            pass

    def _forward_step(self, requests: Iterator[bytes | StreamGap], call: LocalCall) -> None:
        self.services.request_turn()
        until = time.monotonic() + STEP_SECONDS
        for request in requests:
            if request is StreamGap.NO_INPUT:
                return
            if isinstance(request, bytes):
                call.send(request)
                self.has_forwarded = True
            if time.monotonic() > until:
                self.is_forwarding_due = True
                asyncio.get_running_loop().call_soon(
                    contain_errors(self._continue_forwarding, self.exchange.on_gone)
                )
                return
        self.requests = None
        call.half_close()

    def _continue_forwarding(self) -> None:
        self.is_forwarding_due = False
        self.exchange.on_input()

    def receive(self, may_block: bool) -> Steps[bytes | None]:
        """Return the next response, or None after the last. Raises Refused if the call failed.

        may_block: the call may wait for ever, so it is cancelled if the client half-closes.
        """
        exchange = self.exchange
        if self.received_bytes > LARGE_BYTES:
            yield from self.wait_until_sent()
        exchange.refund_response(self.received_bytes)
        self.received_bytes = 0
        if self.is_paused and self.call and self.queued_bytes <= limits.HTTP_QUEUE_BYTES // 2:
            self.is_paused = False
            self.call.resume()
            self.services.request_turn()
        while not self.responses:
            if self.status is not None:
                status, text = self.status
                if status != Grpc.OK:
                    raise Refused(Grpc(status), text)
                return None
            if may_block and exchange.is_half_closed and self.requests is None:
                raise Refused(Grpc.CANCELLED, "context canceled")
            yield
            if not self.is_stream:
                self._describe_caller()
        message = self.responses.popleft()
        self.received_bytes = len(message)
        self.queued_bytes -= len(message)
        if len(message) > SHORT_BYTES or not exchange.is_writable():
            yield from self.wait_turn()
        return message

    # --- the response ---------------------------------------------------------------------------

    @property
    def has_started(self) -> bool:
        return self.exchange.response is not ResponseState.UNSENT

    def wait_until_sent(self) -> Steps[None]:
        """Wait until little output is left. A large message keeps its memory until then."""
        while not self.exchange.is_writable():
            yield

    def wait_turn(self) -> Steps[None]:
        """Wait until the client has read enough, and other clients have been served."""
        yield from self.wait_until_sent()
        turn: asyncio.Future[None] = asyncio.Future()
        wake_soon(lambda: turn.set_result(None), CHUNK_WEIGHT)
        yield from self.exchange.wait_for(turn)

    def _write(self, data: bytes, chunk_bytes_left: int = 0) -> None:
        if self.exchange.response is ResponseState.UNSENT:
            self.exchange.start(200, _HEADERS)
        self.exchange.write(data, chunk_bytes_left)

    def measure(self, encoder: JsonEncoder) -> Steps[int]:
        """Return the size of the encoder's remaining text. This uses the encoder up."""
        size = encoder.skip()
        while not encoder.done:
            yield from self.wait_turn()
            size += encoder.skip()
        return size

    def begin_chunk(self, size: int) -> None:
        """Announce an HTTP chunk of `size` bytes, which `write_piece` supplies."""
        self.chunk_bytes_left = size

    def write_piece(self, piece: bytes, is_last: bool) -> None:
        """Continue the chunk. Raises Refused instead of deviating from the announced size."""
        self.chunk_bytes_left -= len(piece)
        if self.chunk_bytes_left < 0 or is_last != (self.chunk_bytes_left == 0):
            raise Refused(Grpc.INTERNAL, "the response has changed since it was measured")
        self._write(piece, self.chunk_bytes_left)

    def write_message(
        self, table: MessageTable, message: bytes, prefix: bytes = b"", suffix: bytes = b""
    ) -> Steps[None]:
        """Send a message as one HTTP chunk, which starts with its size.

        A long message is measured first, because keeping its text could take five times its size.
        """
        encoder = JsonEncoder(table, message, prefix, suffix)
        first = next(encoder)
        if encoder.done:
            self._write(first)
            return
        first_bytes = len(first)
        del first
        yield from self.wait_turn()
        self.begin_chunk(first_bytes + (yield from self.measure(encoder)))
        encoder = JsonEncoder(table, message, prefix, suffix)
        while not encoder.done:
            yield from self.wait_turn()
            self.write_piece(next(encoder), is_last=encoder.done)

    def respond(self, table: MessageTable, message: bytes) -> Steps[None]:
        """Send a unary response."""
        if len(message) <= UNCHUNKED_BYTES_MAX:
            text = json_encoder.encode(table, message)
            if len(text) <= UNCHUNKED_BYTES_MAX:
                self.exchange.respond(HttpResponse(200, text, _HEADERS))
                return
        yield from self.write_message(table, message)
        yield from self.end()

    def end(self) -> Steps[None]:
        """Complete a unary response."""
        if self.received_bytes > LARGE_BYTES:
            yield from self.wait_until_sent()
        self.exchange.end()
