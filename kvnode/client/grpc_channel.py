"""A client's connection to etcd's gRPC API, with TLS and keepalive pings.

It moves bytes between an asyncio transport and `_core/client/grpc_calls`.
Caller: grpc_link, which opens a new channel when this one is lost.

Invariants:
  1. Every call gets a final status, even if the connection is lost or silent.
  2. A server that is silent for QUIET_SECONDS during a call is pinged, at most once every
     PING_SECONDS: etcd closes connections that ping more often than every 5 seconds, or that keep
     pinging without an open call. The channel closes if a ping takes PING_TIMEOUT_SECONDS.
  3. The unread bytes of a stream are bounded, because `GrpcStream` makes the server wait.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from functools import partial
from socket import gaierror
from ssl import SSLCertVerificationError, SSLContext, SSLError
from typing import Any

from kvnode._core.client.grpc_calls import MESSAGE, UNPROCESSED, Call, GrpcCalls
from kvnode.base.certificate_errors import EXPLANATIONS
from kvnode.client.endpoints import Endpoint, look_up
from kvnode.client.futures import wait_next
from kvnode.client.link import ConnectionLost, Stream

READ_BYTES = 256 << 10
FRESH_SECONDS = 0.01
"""After a longer pause the program may have blocked its loop, and missed a disconnection."""
QUIET_SECONDS = 1.0
PING_SECONDS = 5.5
PING_TIMEOUT_SECONDS = 5.0

UNREAD_BYTES_MAX = 4 << 20
"""A stream with more unread bytes than this makes the server wait."""

Classify = Callable[[int, bytes], Exception]
"""Returns the error for the status and payload of a failed stream."""


class GrpcChannel(asyncio.BufferedProtocol):
    """A connection to an http:// or https:// endpoint. Call `open` once before using it."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint.url
        self.close_reason = ""      # empty until the connection is closed
        self._loop = asyncio.get_running_loop()
        self.last_received = self._loop.time()
        self._transport: Any = None
        self._buffer = memoryview(bytearray(READ_BYTES))
        self._writable = False
        self._address = endpoint
        self._calls = GrpcCalls(endpoint.scheme.encode(), endpoint.authority.encode())
        self._flush_scheduled = False
        self._retiring = False
        self._pinged_at = 0.0
        self._answered = asyncio.Event()    # set if anything has arrived since the last ping
        self._answered.set()
        self._keepalive: Any = None

    # --- opening and closing ----------------------------------------------------------------------

    async def open(self, context: SSLContext | None) -> None:
        """Connects, and waits for the server's first frame. Errors: ConnectionLost."""
        try:
            await self._connect(context)
            while not self._calls.got_settings and not self.close_reason:
                await wait_next(self._answered)
        except OSError as error:
            self._fail(_describe(error))
        except BaseException:
            self.close()
            raise
        if self.close_reason:
            raise ConnectionLost(self.close_reason)

    async def _connect(self, context: SSLContext | None) -> None:
        """Tries each address of the host. Errors: OSError."""
        addresses = await look_up(self._address)
        for address in addresses:
            try:
                await self._loop.create_connection(
                    lambda: self, address.host, address.port, ssl=context,
                    server_hostname=self._address.host if context else None)
                return
            except OSError as error:
                if address is addresses[-1] or isinstance(error, SSLError):
                    raise

    def close(self, reason: str = "the client was closed") -> None:
        """Closes the connection and fails its open calls."""
        if self.close_reason:
            return
        self.close_reason = reason
        if self._transport is not None:
            self._transport.abort()
        self._answered.set()
        if self._keepalive is not None:
            self._keepalive.cancel()
        for waiter, status, payload in self._calls.end(reason.encode()):
            waiter(status, payload)

    def _fail(self, reason: str) -> None:
        self.close(f"{self.endpoint}: {reason}")

    # --- calls ------------------------------------------------------------------------------------

    @property
    def usable(self) -> bool:
        """Whether the channel accepts new calls."""
        return not self.close_reason and not self._calls.draining

    def fresh(self) -> bool:
        """Whether a call can start without `check`."""
        if len(self._calls):
            return self.usable
        return self.usable and self._loop.time() < self.last_received + FRESH_SECONDS

    def retire(self) -> None:
        """Closes the channel as soon as it has no open calls."""
        self._retiring = True
        if not self._calls:
            self.close("the connection was no longer needed")

    def call(
        self, path: bytes, body: bytes, metadata: tuple[bytes, ...], future: Any
    ) -> Call | None:
        """Starts a unary call. `future` receives (status, payload), as defined in `grpc_calls`."""
        return self._start(path, partial(_complete, future), body, metadata)

    def stream(
        self, path: bytes, metadata: tuple[bytes, ...], one_request: bool, classify: Classify
    ) -> GrpcStream:
        """Starts a call with many responses, and with many requests unless `one_request` is set."""
        stream = GrpcStream(self.flush_soon, one_request, classify)
        stream.call = self._start(path, stream.on_event, None, metadata)
        return stream

    async def check(self) -> None:
        """Pings after an idle period, so that a dead connection does not leave a write in doubt."""
        if self.fresh() or not self.usable or self._loop.time() < self.last_received + PING_SECONDS:
            return
        self._ping()
        timer = self._loop.call_later(QUIET_SECONDS, self._fail, "no response to a ping")
        try:
            await self._answered.wait()
        finally:
            timer.cancel()

    def _start(
        self, path: bytes, waiter: Any, body: bytes | None, metadata: tuple[bytes, ...]
    ) -> Call | None:
        call = self._calls.start(path, waiter, body, metadata) if self.usable else None
        if call is None:
            waiter(UNPROCESSED, b"the connection accepts no more calls")
            return None
        if self._keepalive is None:
            self.last_received = max(self.last_received, self._loop.time())
            self._keepalive = self._loop.call_later(QUIET_SECONDS, self._check_liveness)
        if len(self._calls) == 1:
            self._flush()       # nothing else can share its packet
        else:
            self.flush_soon()
        return call

    # --- bytes ------------------------------------------------------------------------------------

    def flush_soon(self) -> None:
        """Flushes at the end of this turn, so that calls share a packet."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._scheduled_flush)

    def _scheduled_flush(self) -> None:
        self._flush_scheduled = False
        self._flush()

    def _flush(self) -> None:
        while self._writable and not self.close_reason and not self._transport.is_closing():
            if not (data := self._calls.next_output()):
                return
            self._transport.write(data)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self.resume_writing()

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        self.flush_soon()

    def connection_lost(self, error: Exception | None) -> None:
        if self._transport is not None:
            self._writable, self._transport = False, None
            self._fail(_describe(error))

    def get_buffer(self, size_hint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, size: int) -> None:
        self.last_received = self._loop.time()
        try:
            events = self._calls.receive(self._buffer[:size])
        except ValueError as error:
            self._fail(f"{error}; does this port serve etcd's API?")
            return
        self._answered.set()
        for waiter, status, payload in events:
            waiter(status, payload)
        self._flush()
        if self._retiring:
            self.retire()

    # --- keepalive --------------------------------------------------------------------------------

    def _check_liveness(self) -> None:
        """While calls are open, pings a quiet server, and closes if the ping times out."""
        self._keepalive = None
        if self.close_reason or not self._calls:
            return
        now = self._loop.time()
        due = max(self.last_received + QUIET_SECONDS, self._pinged_at + PING_SECONDS)
        if self._answered.is_set() and now >= due:
            self._ping()
        if not self._answered.is_set():
            due = self._pinged_at + PING_TIMEOUT_SECONDS
            if now >= due:
                self._fail(f"silent for {now - self.last_received:.1f} s")
        if not self.close_reason:
            self._keepalive = self._loop.call_at(due, self._check_liveness)

    def _ping(self) -> None:
        self._pinged_at = self._loop.time()
        self._answered.clear()
        self._calls.ping()
        self._flush()


def _describe(error: Exception | None) -> str:
    """Says why a connection failed. asyncio's own text leaves out the system's reason."""
    if isinstance(error, SSLCertVerificationError) and error.verify_code in EXPLANATIONS:
        return (f"{error.strerror}; if the CA file is right, fix the server's certificate: "
                f"{EXPLANATIONS[error.verify_code].remedy}")
    if isinstance(error, OSError) and error.errno:
        from_system = not isinstance(error, (SSLError, gaierror))
        return os.strerror(error.errno) if from_system else str(error.strerror)
    return str(error or "") or "connection closed by the server"


def _complete(future: Any, status: int, payload: bytes) -> None:
    if not future.done():
        future.set_result((status, payload))


class GrpcStream(Stream):
    """A streaming gRPC call."""

    def __init__(self, flush: Callable[[], None], one_request: bool, classify: Classify) -> None:
        super().__init__()
        self.call: Call | None = None
        self._flush = flush
        self._one_request = one_request
        self._classify = classify
        self._unread = 0

    def on_event(self, status: int, payload: bytes) -> None:
        """Handles a message or the final status."""
        if status == MESSAGE:
            self._messages.append(payload)
            self._unread += len(payload)
            if self._unread > UNREAD_BYTES_MAX and self.call is not None:
                self.call.paused = True
        elif not self._ended:
            self._ended = True
            self._status, self._reason = status, payload
        self._changed.set()

    def send(self, body: bytes) -> None:
        if not self._ended and self.call is not None:
            self.call.send(body, self._one_request)
            self._flush()

    def close(self) -> None:
        if not self._ended and self.call is not None:
            self.call.cancel()
            self._flush()
        self._messages.clear()
        self.on_event(0, b"")

    def _raise_if_failed(self) -> None:
        if self._status:
            raise self._classify(self._status, self._reason)

    def _on_consumed(self, size: int) -> None:
        self._unread -= size
        if self.call is not None and self.call.paused and self._unread < UNREAD_BYTES_MAX // 2:
            self.call.resume()
            self._flush()
