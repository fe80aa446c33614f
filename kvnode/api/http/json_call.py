"""Connects one HTTP exchange with a call of the gateway's own gRPC services.

A response is converted and written from the callback that delivers it, within the gateway's turn.
Only a burst of responses is spread over several turns.

Invariants:
  1. A call whose client is not reading buffers at most HTTP_QUEUE_BYTES plus one message. They are
     charged to the client.
  2. A long response is encoded in chunks, and other clients are served between them.
  3. The call is cancelled when its connection is lost.
  4. Each line of a stream is one HTTP chunk, however long, because etcd3gw parses each by itself.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Iterator

from kvnode._core.http2.python_calls import LocalCall
from kvnode._core.shared.connection_errors import guarded
from kvnode._core.web.json_encoder import JsonEncoder
from kvnode._core.web.json_schema import MessageTable
from kvnode.api.errors import Refused
from kvnode.api.http.exchange import JSON, Exchange, HttpResponse, ResponseState, Steps
from kvnode.api.http.json_requests import StreamGap, metadata_of
from kvnode.api.local_calls import LocalServices
from kvnode.api.rpc_table import RPCS
from kvnode.api.task_throttle import wake_now_or_soon, wake_soon
from kvnode.base import limits
from kvnode.base.codes import Grpc

SHORT_BYTES = 64 * limits.KIB
"""A longer response waits for its turn to be encoded."""

BYTES_PER_WEIGHT = 8 * limits.KIB
CHUNK_WEIGHT = 16
"""For `wake_soon`. A chunk can be one value of a megabyte, so few are encoded in each turn."""

STEP_SECONDS = 0.001
"""A stream is parsed for this long before other clients are served."""

COPIES = 2
"""A response is charged this many times, because it is copied while it is converted."""

DEADLINE_TEXT = "context deadline exceeded"
TIMEOUT_SECONDS_MIN = 1e-6  # a shorter timeout expires immediately, as it does over gRPC

_HEADERS = (JSON, (b"grpc-metadata-content-type", b"application/grpc"))


class JsonCall:
    """A call that must be closed. Creating it raises Refused if its headers are invalid."""

    def __init__(self, services: LocalServices, exchange: Exchange) -> None:
        self.services = services
        self.exchange = exchange
        self.metadata, self.timeout = metadata_of(exchange.request)
        self.call: LocalCall | None = None
        self.is_stream = False
        self.timer: asyncio.TimerHandle | None = None
        self.requests: Iterator[bytes | StreamGap] | None = None
        """Those of a stream that have not been sent yet."""
        self.is_forwarding_due = False
        self.responses: deque[bytes] = deque()
        self.queued_bytes = 0
        self.received_bytes = 0
        """The size of the response that is being written."""
        self.is_paused = False
        self.status: tuple[int, str] | None = None

    # --- the call -------------------------------------------------------------------------------

    def open(self, path: str) -> LocalCall:
        """Start the call of the RPC at `path`. Raises Refused."""
        exchange = self.exchange
        if self.timeout is not None and self.timeout < TIMEOUT_SECONDS_MIN:
            raise Refused(Grpc.DEADLINE_EXCEEDED, DEADLINE_TEXT)
        self.is_stream = RPCS[path].server_streams
        call = self.call = self.services.open_local(
            path,
            self._on_message,
            self._on_end,
            self.metadata,
            peer=exchange.request.peer,
            connection=exchange.holder,
        )
        if self.timeout is not None:
            call.set_timeout(self.timeout)  # so that the metrics tell a timeout from a cancellation
            self.timer = asyncio.get_running_loop().call_later(self.timeout, self._on_deadline)
        self.services.request_turn()
        return call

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

    def _on_message(self, message: bytes) -> None:
        self.responses.append(message)
        self.queued_bytes += len(message)
        self.exchange.charge(COPIES * len(message))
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
        if self.status is None:
            self.close()
            self._on_end(Grpc.DEADLINE_EXCEEDED, DEADLINE_TEXT)

    def forward(self, requests: Iterator[bytes | StreamGap]) -> None:
        """Send the requests of a stream as they arrive, and half-close after the last."""
        self.requests = requests
        self.exchange.read_with(self._forward_some)

    def _forward_some(self) -> None:
        if self.requests is not None and self.call is not None and not self.is_forwarding_due:
            self._forward_step(self.requests, self.call)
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
            if time.monotonic() > until:
                self.is_forwarding_due = True
                asyncio.get_running_loop().call_soon(
                    guarded(self._continue_forwarding, self.exchange.on_gone)
                )
                return
        self.requests = None
        call.half_close()

    def _continue_forwarding(self) -> None:
        self.is_forwarding_due = False
        self.exchange.on_input()

    def receive(self, may_block: bool) -> Steps[bytes | None]:
        """Return the next response, or None after the last. Raises Refused if the call failed.

        may_block: the call may wait for ever, so it ends if the client half-closes.
        """
        exchange = self.exchange
        exchange.charge(-COPIES * self.received_bytes)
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
                return None
            yield
        message = self.responses.popleft()
        self.received_bytes = len(message)
        self.queued_bytes -= len(message)
        if len(message) > SHORT_BYTES or not exchange.is_writable():
            yield from self._wait_turn()
        return message

    # --- the response ---------------------------------------------------------------------------

    @property
    def has_started(self) -> bool:
        return self.exchange.response is not ResponseState.UNSENT

    def _wait_turn(self) -> Steps[None]:
        """Wait until the client has read enough, and other clients have been served."""
        while not self.exchange.is_writable():
            yield
        turn: asyncio.Future[None] = asyncio.Future()
        wake_soon(lambda: turn.set_result(None), CHUNK_WEIGHT)
        yield from self.exchange.wait_for(turn)

    def write(self, data: bytes, chunk_bytes_left: int = 0) -> None:
        if self.exchange.response is ResponseState.UNSENT:
            self.exchange.start(200, _HEADERS)
        self.exchange.write(data, chunk_bytes_left)

    def write_all_but_last(self, encoder: JsonEncoder, first: bytes) -> Steps[bytes]:
        """Write `first` and the encoder's other chunks, but return the last one to the caller."""
        chunk = first
        while not encoder.done:
            self.write(chunk)
            yield from self._wait_turn()
            chunk = next(encoder)
        return chunk

    def respond(self, table: MessageTable, message: bytes) -> Steps[None]:
        """Send a unary response: with a Content-Length, or chunked if it is large."""
        encoder = JsonEncoder(table, message)
        first = next(encoder)
        if encoder.done:
            self.exchange.respond(HttpResponse(200, first, _HEADERS))
        else:
            self.write((yield from self.write_all_but_last(encoder, first)))
            self.exchange.end()

    def write_line(
        self, table: MessageTable, message: bytes, prefix: bytes, suffix: bytes
    ) -> Steps[None]:
        """Send a message as one HTTP chunk, which starts with its size.

        A long message is encoded twice, because keeping its text could take five times its size.
        """
        encoder = JsonEncoder(table, message, prefix, suffix)
        first = next(encoder)
        if encoder.done:
            self.write(first)
            return
        bytes_left = len(first)
        del first
        while not encoder.done:
            yield from self._wait_turn()
            bytes_left += len(next(encoder))
        encoder = JsonEncoder(table, message, prefix, suffix)
        while not encoder.done:
            yield from self._wait_turn()
            chunk = next(encoder)
            bytes_left -= len(chunk)
            self.write(chunk, bytes_left)
