"""A client's connection to etcd's gRPC API, with TLS and keepalive pings.

It moves bytes between a socket and `_core/client/grpccalls`, and delivers each call's responses.
Caller: grpclink, which opens a new channel when this one is lost.

Invariants:
  1. Every call gets a final status, even if the connection is lost or silent.
  2. A server that is silent for QUIET_SECONDS during a call is pinged, at most once every
     PING_SECONDS: etcd closes connections that ping more often than every 5 seconds, or that keep
     pinging without an open call. The channel closes if a ping takes PING_TIMEOUT_SECONDS.
  3. The unread bytes of a stream are bounded, because `GrpcStream` makes the server wait.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from kvnode._core.client.grpccalls import MESSAGE, UNPROCESSED, Call, GrpcCalls
from kvnode.client.connection import Connection, dial, wait_ready
from kvnode.client.endpoints import Endpoint
from kvnode.client.link import ConnectionLost, Stream
from kvnode.client.loop import Event, Loop

if TYPE_CHECKING:
    from ssl import SSLContext

QUIET_SECONDS = 1.0
PING_SECONDS = 5.5
PING_TIMEOUT_SECONDS = 5.0

UNREAD_BYTES_MAX = 4 << 20
"""A stream with more unread bytes than this makes the server wait."""

Classify = Callable[[int, bytes], Exception]
"""Returns the error for the status and payload of a failed stream."""


class GrpcChannel(Connection):
    """A connection to an http:// or https:// endpoint. Call `open` once before using it."""

    def __init__(self, loop: Loop, endpoint: Endpoint) -> None:
        super().__init__(loop, endpoint)
        self._address = endpoint
        self._calls = GrpcCalls(endpoint.scheme.encode(), endpoint.authority.encode())
        self._flush_scheduled = False
        self._retiring = False
        self._pinged_at = 0.0
        self._answered = Event(loop)    # set if anything has arrived since the last ping
        self._answered.set()
        self._keepalive: Any = None

    # --- opening and closing ----------------------------------------------------------------------

    async def open(self, context: SSLContext | None) -> None:
        """Connects, and waits for the server's first frame. Errors: ConnectionLost."""
        try:
            self._socket = await dial(self._loop, self._address)
            if context is not None:
                await self._tls_handshake(context)
        except OSError as error:
            self.close()
            raise ConnectionLost(f"{self.endpoint}: {error.strerror or error}") from error
        except BaseException:
            self.close()
            raise
        self._flush()
        while not self._calls.got_settings and not self.close_reason:
            await wait_ready(self._loop, self._socket)
            self.read()
        if self.close_reason:
            raise ConnectionLost(self.close_reason)
        self._loop.add_reader(self._socket.fileno(), self.read)

    async def _tls_handshake(self, context: SSLContext) -> None:
        from ssl import SSLWantReadError, SSLWantWriteError

        assert self._socket is not None
        self._would_block = BlockingIOError, SSLWantReadError, SSLWantWriteError
        wrapped = context.wrap_socket(
            self._socket, server_hostname=self._address.host, do_handshake_on_connect=False)
        self._socket = wrapped
        while True:
            try:
                wrapped.do_handshake()
                return
            except SSLWantReadError:
                await wait_ready(self._loop, wrapped)
            except SSLWantWriteError:
                await wait_ready(self._loop, wrapped, writing=True)

    def close(self, reason: str = "the client was closed") -> None:
        """Closes the connection and fails its open calls."""
        if self.close_reason:
            return
        self._close_socket(reason)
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
        self.read()     # the server may have disconnected while no thread ran the loop
        return self.usable and self._loop.time() < self.last_received + PING_SECONDS

    def retire(self) -> None:
        """Closes the channel as soon as it has no open calls."""
        self._retiring = True
        if not self._calls:
            self.close("the connection was no longer needed")

    def call(
        self, path: bytes, body: bytes, metadata: tuple[bytes, ...], future: Any
    ) -> Call | None:
        """Starts a unary call. `future` receives (status, payload), as defined in `grpccalls`."""
        return self._start(path, partial(_complete, future), body, metadata)

    def stream(
        self, path: bytes, metadata: tuple[bytes, ...], one_request: bool, classify: Classify
    ) -> GrpcStream:
        """Starts a call with many responses, and with many requests unless `one_request` is set."""
        stream = GrpcStream(self._loop, self.flush_soon, one_request, classify)
        stream.call = self._start(path, stream.on_event, None, metadata)
        return stream

    async def check(self) -> None:
        """Pings after an idle period, so that a dead connection does not leave a write in doubt."""
        if self.fresh() or not self.usable:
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
        call = self._calls.start(path, waiter, body, metadata)
        if call is None:
            waiter(UNPROCESSED, b"the connection accepts no more calls")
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

    def _next_output(self) -> bytes:
        return self._calls.next_output()

    def _on_data(self, data: memoryview) -> None:
        try:
            events = self._calls.receive(data)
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


def _complete(future: Any, status: int, payload: bytes) -> None:
    if not future.done():
        future.set_result((status, payload))


class GrpcStream(Stream):
    """A streaming gRPC call."""

    def __init__(
        self, loop: Loop, flush: Callable[[], None], one_request: bool, classify: Classify
    ) -> None:
        super().__init__(loop)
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

    async def send(self, body: bytes) -> None:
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
