"""A client's connection to etcd's gRPC API, with TLS and heartbeats.

It moves bytes between an asyncio transport and `client/links/grpc_calls`.
A channel never reconnects. Once it is lost, its owner has to open a new one.

A *liveness ping* ("probe" in the code's names) checks that the server is alive. It is an empty
SETTINGS frame of HTTP/2, and not a PING frame, because gRPC servers disconnect a client that sends
a PING every second.

Invariants:
  1. Every call gets a final status, even if the connection is lost or silent.
  2. While calls are open, the server gets a liveness ping at each heartbeat, and more inside a long
     request. The channel closes only if no byte arrives for several heartbeats.
  3. The unread bytes of a stream are bounded, because `GrpcStream` makes the server wait.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from enum import Enum, auto
from functools import partial
from socket import gaierror
from ssl import SSLCertVerificationError, SSLContext, SSLError
from typing import Any

from kvnode.base.connections.certificate_errors import VERIFY_REMEDIES
from kvnode.base.wire.protocol import Limit
from kvnode.client.concurrency.futures import wait_next
from kvnode.client.endpoints import Endpoint
from kvnode.client.links.grpc_calls import MESSAGE, UNPROCESSED, GrpcCall, GrpcCalls
from kvnode.client.links.link import ConnectionLost, Stream

READ_BYTES = 256 << 10
_NO_BUFFER = memoryview(b"")
FRESH_SECONDS = 0.01
"""After a longer pause the program may have blocked its loop, and missed a disconnection."""
NAME_CHARS_MAX = 64  # a node keeps no more
HEARTBEAT_SECONDS = 1.0

UNREAD_BYTES_MAX = 4 << 20
"""A stream with more unread bytes than this makes the server wait."""

FailureHandler = Callable[[int, bytes], Exception]
"""Returns the error for the status and payload of a failed stream."""
Waiter = Callable[[int, bytes], None]
"""Receives the status and the payload of each event of a call."""
STATUS_OK = 0


class _ChannelState(Enum):
    """A channel only moves down this list."""

    OPEN = auto()
    RETIRING = auto()  # it closes when its last call has ended
    CLOSED = auto()


class GrpcChannel(asyncio.BufferedProtocol):
    """A connection to an http:// or https:// endpoint. Call `open` once before using it.

    silence_limit: returns the number of heartbeats for which the server may be silent.
    """

    def __init__(self, endpoint: Endpoint, silence_limit: Callable[[], int], name: str) -> None:
        self._agent = b"user-agent", name[:NAME_CHARS_MAX].strip().encode("unicode_escape")
        self._silence_limit = silence_limit
        self.endpoint = endpoint.url
        self.close_reason = ""
        self._loop = asyncio.get_running_loop()
        self.last_received = self._loop.time()
        self._transport: Any = None
        self._buffer = _NO_BUFFER
        self._writable = False
        self._tls_host = endpoint.tls_host
        self._calls = GrpcCalls(
            endpoint.scheme.encode(), endpoint.authority.encode(), Limit.PIECE_BYTES
        )
        self._flush_scheduled = False
        self._state = _ChannelState.OPEN
        self._silent_heartbeats = 0
        self._answered = asyncio.Event()  # set whenever anything arrives
        self._heartbeat_timer: asyncio.TimerHandle | None = None

    # --- opening and closing ----------------------------------------------------------------------

    async def open(
        self, find_address: Callable[[], Awaitable[Endpoint]], context: SSLContext | None
    ) -> None:
        """Connects, and waits for the server's first frame. Errors: ConnectionLost."""
        try:
            address = await find_address()
            await self._loop.create_connection(
                lambda: self,
                address.host,
                address.port,
                ssl=context,
                server_hostname=self._tls_host if context else None,
            )
            while not self._calls.got_settings and self._state is not _ChannelState.CLOSED:
                await wait_next(self._answered)
        except OSError as error:
            self._fail(describe_failure(error))
        except BaseException:
            self.close()
            raise
        if self.closed:
            raise ConnectionLost(self.close_reason)

    def close(self, reason: str = "the client was closed") -> None:
        """Closes the connection and fails its open calls."""
        if self.closed:
            return
        self._state = _ChannelState.CLOSED
        self.close_reason = reason
        if self._transport is not None:
            self._transport.abort()
        self._answered.set()
        if self._heartbeat_timer is not None:
            self._heartbeat_timer.cancel()
        _deliver(self._calls.end(reason.encode()))

    @property
    def closed(self) -> bool:
        return self._state is _ChannelState.CLOSED

    def _fail(self, reason: str) -> None:
        self.close(f"{self.endpoint}: {reason}")

    # --- calls ------------------------------------------------------------------------------------

    @property
    def usable(self) -> bool:
        """Whether the channel accepts new calls."""
        return self._state is not _ChannelState.CLOSED and not self._calls.draining

    def fresh(self) -> bool:
        """Whether a call can start without `probe_if_quiet`."""
        if len(self._calls):
            return self.usable and self._silent_heartbeats < 2  # no liveness ping is overdue
        return self.usable and self._loop.time() < self.last_received + FRESH_SECONDS

    def retire(self) -> None:
        """Closes the channel as soon as it has no open calls."""
        if self._state is _ChannelState.OPEN:
            self._state = _ChannelState.RETIRING
        if not self._calls:
            self.close("the connection was no longer needed")

    def call(
        self, path: bytes, body: bytes, metadata: tuple[bytes, ...], future: Any
    ) -> GrpcCall | None:
        """Starts a unary call. `future` receives (status, payload), as defined in `grpc_calls`."""
        return self._start(path, partial(_complete, future), body, metadata)

    def stream(
        self,
        path: bytes,
        metadata: tuple[bytes, ...],
        one_request: bool,
        on_failure: FailureHandler,
    ) -> GrpcStream:
        """Starts a call with many responses, and with many requests unless `one_request` is set."""
        start = partial(self._start, path, body=None, metadata=metadata)
        return GrpcStream(start, self.flush_soon, one_request, on_failure)

    async def probe_if_quiet(self) -> None:
        """Pings an idle server, so that a dead connection does not leave a write in doubt."""
        quiet = self._loop.time() - self.last_received
        if self.fresh() or not self.usable or quiet < HEARTBEAT_SECONDS:
            return
        self._probe()
        timer = self._loop.call_later(HEARTBEAT_SECONDS, self._give_up_if_idle)
        try:
            await wait_next(self._answered)
        finally:
            timer.cancel()

    def _start(
        self, path: bytes, waiter: Waiter, body: bytes | None, metadata: tuple[bytes, ...]
    ) -> GrpcCall | None:
        metadata += self._agent
        call = self._calls.start(path, waiter, body, metadata) if self.usable else None
        if call is None:
            waiter(UNPROCESSED, b"the connection accepts no more calls")
            return None
        if self._heartbeat_timer is None:
            self._heartbeat_timer = self._loop.call_later(HEARTBEAT_SECONDS, self._on_heartbeat)
        if len(self._calls) == 1:
            self._flush()  # nothing else can share its packet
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
        while self._writable and self._state is not _ChannelState.CLOSED:
            if self._transport.is_closing():
                break
            data = self._calls.next_output()
            if not data:
                break
            self._transport.write(data)
        _deliver(self._calls.take_events())

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._buffer = memoryview(bytearray(READ_BYTES))
        self.resume_writing()

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        self.flush_soon()

    def connection_lost(self, error: Exception | None) -> None:
        if self._transport is not None:
            # A closed channel may wait for the garbage collector for hours.
            self._writable = False
            self._transport = None
            self._buffer = _NO_BUFFER
            self._fail(describe_failure(error))

    def get_buffer(self, size_hint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, size: int) -> None:
        self.last_received = self._loop.time()
        self._silent_heartbeats = 0
        try:
            events = self._calls.receive(self._buffer[:size])
        except ValueError as error:
            self._fail(f"{error}; does this port serve etcd's API?")
            return
        self._answered.set()
        _deliver(events)
        self._flush()
        if self._state is _ChannelState.RETIRING:
            self.retire()

    # --- keepalive --------------------------------------------------------------------------------

    def _on_heartbeat(self) -> None:
        self._heartbeat_timer = None
        if not self._calls and not self._silent_heartbeats:
            return
        self._silent_heartbeats += 1
        if self._silent_heartbeats >= self._silence_limit():
            self._give_up()
        else:
            self._heartbeat_timer = self._loop.call_later(HEARTBEAT_SECONDS, self._on_heartbeat)
            self._probe()

    def _give_up_if_idle(self) -> None:
        if not self._calls:
            self._give_up()

    def _give_up(self) -> None:
        self._fail(f"silent for {self._loop.time() - self.last_received:.1f} s")

    def _probe(self) -> None:
        self._calls.probe()
        self._flush()


def describe_failure(error: Exception | None) -> str:
    """Says why a connection failed. asyncio's own text leaves out the system's reason."""
    if isinstance(error, SSLCertVerificationError) and error.verify_code in VERIFY_REMEDIES:
        return (
            f"{error.strerror}; if the CA file is right, fix the server's certificate: "
            f"{VERIFY_REMEDIES[error.verify_code]}"
        )
    if isinstance(error, OSError) and error.errno:
        from_system = not isinstance(error, (SSLError, gaierror))
        return os.strerror(error.errno) if from_system else str(error.strerror)
    return str(error or "") or "connection closed by the server"


def _deliver(events: list[tuple[Waiter, int, bytes]]) -> None:
    for waiter, status, payload in events:
        waiter(status, payload)


def _complete(future: Any, status: int, payload: bytes) -> None:
    if not future.done():
        future.set_result((status, payload))


class GrpcStream(Stream):
    """A streaming gRPC call."""

    def __init__(
        self,
        start: Callable[[Waiter], GrpcCall | None],
        flush: Callable[[], None],
        one_request: bool,
        on_failure: FailureHandler,
    ) -> None:
        super().__init__()
        self._call: GrpcCall | None = None
        self._flush = flush
        self._one_request = one_request
        self._on_failure = on_failure
        self._unread_bytes = 0
        self._status = STATUS_OK
        self._reason = b""
        self._call = start(self.on_event)  # it may report the final status at once

    def on_event(self, status: int, payload: bytes) -> None:
        """Handles a message or the final status."""
        if status == MESSAGE:
            self._messages.append(payload)
            self._unread_bytes += len(payload)
            if self._unread_bytes > UNREAD_BYTES_MAX and self._call is not None:
                self._call.pause()
        elif not self._ended:
            self._ended = True
            self._status = status
            self._reason = payload
        self._changed.set()

    def send(self, body: bytes) -> None:
        if not self._ended and self._call is not None:
            self._call.send(body, self._one_request)
            self._flush()

    def close(self) -> None:
        if not self._ended and self._call is not None:
            self._call.cancel()
            self._flush()
        self._messages.clear()
        self.on_event(STATUS_OK, b"")

    def _raise_if_failed(self) -> None:
        if self._status != STATUS_OK:
            raise self._on_failure(self._status, self._reason)

    def _on_consumed(self, size: int) -> None:
        self._unread_bytes -= size
        if (
            self._call is not None
            and self._call.paused
            and self._unread_bytes < UNREAD_BYTES_MAX // 2
        ):
            self._call.resume()
            self._flush()
