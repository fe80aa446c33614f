"""One request and its response, as the application sees them over HTTP/1.1, HTTP/2 or a WebSocket.

The application serves an exchange with a handler generator (`Steps`). That yields when it has to
wait, and the exchange resumes it after every event: more input, room for output, or a call of
`wake`. So a wait looks like `while not condition: yield`. An asyncio task with its futures and
timeouts would cost more than all the rest of a small request.

Invariants:
  1. The generator is closed as soon as the client is gone, which runs its `finally` blocks.
  2. An exception in it ends only this exchange.
  3. What it has charged or reserved is refunded when it ends.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from email.utils import formatdate
from enum import Enum, auto
from typing import TypeVar
from urllib.parse import unquote

from kvnode._core.shared import connection_errors
from kvnode.base.connections.source_address import SocketAddress
from kvnode.base.limits import KIB
from kvnode.server.gateway.memory.accounts import AccountHolder, PoolMemory
from kvnode.server.gateway.memory.pools import PoolNumber

T = TypeVar("T")
Steps = Generator[None, None, T]
"""Work that may wait, and has the result T."""
Header = tuple[bytes, bytes]
Headers = Sequence[Header]

TEXT = (b"content-type", b"text/plain; charset=utf-8")
JSON = (b"content-type", b"application/json")

COPIES = 2
"""A message is charged this many times, because it is copied while it is converted."""
LARGE_BYTES = 64 * KIB
"""A larger body or response takes its memory from a pool."""
DELAY_SECONDS_MIN = 1.0
"""A shorter wait only slows a request down, like a slow link."""


class ResponseState(Enum):
    """How much of a response has been sent."""

    UNSENT = auto()
    STARTED = auto()
    COMPLETE = auto()


class Request:
    """`headers` has lower-case names. `common_name` is the user in the client's certificate."""

    def __init__(
        self,
        scheme: str,
        method: str,
        target: bytes,
        headers: dict[bytes, bytes],
        common_name: str = "",
        peer: SocketAddress = None,
    ) -> None:
        path, _, self.query = target.partition(b"?")
        self.path = path.decode("latin-1") or "/"
        if "%" in self.path:
            self.path = unquote(self.path)
        self.scheme = scheme
        self.method = method
        self.headers = headers
        self.common_name = common_name
        self.peer = peer
        self.is_websocket = False
        self.memory_bytes = 8192 + 3 * len(target)
        """An estimate, which includes the objects that serve it."""
        for name, value in headers.items():
            self.memory_bytes += 256 + 3 * (len(name) + len(value))

    def header(self, name: bytes) -> str:
        """Return the header with this lower-case name, or an empty string."""
        return self.headers.get(name, b"").decode("latin-1")


@dataclass
class HttpResponse:
    """A complete response."""

    status: int
    body: bytes = b""
    headers: Headers = ()


def text_response(status: int, text: str, *headers: Header) -> HttpResponse:
    """Return plain text with a final newline, the way Go's net/http formats errors."""
    nosniff = (b"x-content-type-options", b"nosniff")
    return HttpResponse(status, f"{text}\n".encode(), [TEXT, nosniff, *headers])


class Exchange:
    """The base class of each protocol's exchange. `holder` is charged for its memory."""

    def __init__(self, request: Request, holder: AccountHolder) -> None:
        self.request = request
        self.holder = holder
        self.response = ResponseState.UNSENT
        self.is_body_taken = False
        """`take` has returned the end of the body."""
        self.awaits_continue = False
        """The client is waiting for `100 Continue` before it sends the body."""
        self.is_half_closed = False
        """The client has stopped sending, but may still be reading."""
        self.is_gone = False
        self.delay_seconds = 0.0
        """For how long the gateway has kept the request waiting before it could read it."""
        self.body_memory: PoolMemory | None = None
        """The reservation for a large body."""
        self.reserved_bytes = 0
        """For the large responses that it holds."""
        self._responses: list[PoolMemory] = []
        self._added_headers: Headers = ()
        self._charged_bytes = 0
        self._unsent_bytes = 0
        self._steps: Steps[None] | None = None
        self._reader: Callable[[], None] | None = None
        self._is_running = False

    # --- for the application --------------------------------------------------------------------

    def take(self) -> bytes:
        """Return the part of the body that has arrived, or a WebSocket's next message as a line.

        The first call asks for the body if the client waits for that.
        """
        if self.awaits_continue and self.response is ResponseState.UNSENT:
            self.awaits_continue = False
            self._send_continue()
        return self._take_input()

    def read_with(self, reader: Callable[[], None]) -> None:
        """Call `reader` now, and whenever there is more to `take`, until the generator ends."""
        self._reader = reader
        reader()

    def is_writable(self) -> bool:
        """Return whether the client has read enough for a long response to continue."""
        raise NotImplementedError

    def accept(self, message_bytes_max: int, subprotocol: str | None) -> None:
        """Complete the handshake of a WebSocket. This takes the place of `start`."""
        raise NotImplementedError

    def add_headers(self, headers: Headers) -> None:
        """Set the headers that the response gets besides its own."""
        self._added_headers = headers

    def start(self, status: int, headers: Headers) -> None:
        """Start the response. Without a Content-Length it is chunked."""
        self.response = ResponseState.STARTED
        self._send_head(status, [*self._added_headers, *headers, _date_header(int(time.time()))])

    def write(self, data: bytes, chunk_bytes_left: int = 0) -> None:
        """Send a part of the body as one chunk of HTTP/1.1, or as one message of a WebSocket.

        chunk_bytes_left: the chunk continues for this many bytes, which later calls supply.
        """
        raise NotImplementedError

    def end(self) -> None:
        """Complete the response."""
        raise NotImplementedError

    def respond(self, response: HttpResponse) -> None:
        length = (b"content-length", b"%d" % len(response.body))
        self.start(response.status, [*response.headers, length])
        self.write(response.body)
        self.end()

    def charge(self, size: int) -> None:
        """Charge the client for `size` more bytes. A negative size refunds."""
        self._charged_bytes += size
        self.holder.add(size)

    def reserve_body(self, size: int, resume: Callable[[], object]) -> bool:
        """Return whether a large body of `size` bytes may be read. If not, `resume()` follows.

        Ask again then. The reservation covers the body until `end_body`.
        """
        if self.body_memory is None:
            self.body_memory = self.holder.reserve(PoolNumber.REQUESTS, COPIES * size, resume)
        self.body_memory.set_awaited(True)
        return self.body_memory.is_granted

    def end_body(self) -> None:
        if self.body_memory is not None:
            self.body_memory.release()
            self.body_memory = None

    def charge_response(self, size: int, is_stream: bool) -> None:
        """Charge a message of `size` bytes that a local call has just delivered.

        Messages must be refunded in the same order.
        """
        if size <= LARGE_BYTES:
            self._unsent_bytes += COPIES * size
            self.holder.add_unsent(COPIES * size)
            return
        pool = PoolNumber.JSON_CHUNKS if is_stream else PoolNumber.RESPONSES
        memory = self.holder.take(pool, COPIES * size)
        memory.set_awaited(True)
        self._responses.append(memory)
        self.reserved_bytes += COPIES * size

    def refund_response(self, size: int) -> None:
        if size <= LARGE_BYTES:
            self._unsent_bytes -= COPIES * size
            self.holder.add_unsent(-COPIES * size)
        else:
            self._responses.pop(0).release()
            self.reserved_bytes -= COPIES * size

    def is_caller_visible(self) -> bool:
        """Return whether the client is connected, and the gateway would notice if it left."""
        return not (self.is_half_closed or self.is_gone)

    def waits_for_client(self) -> bool:
        """Return whether only the client can make the exchange go on, by reading or sending."""
        is_arriving = self.body_memory is not None and not self.is_body_taken
        return is_arriving or not self.is_writable()

    def wait_at_most(self, seconds: float) -> Steps[None]:
        """Wait for the next event, or until the time has passed."""
        timer = asyncio.get_running_loop().call_later(seconds, self.wake)
        try:
            yield
        finally:
            timer.cancel()

    def wait_for(self, future: asyncio.Future[T]) -> Steps[T]:
        future.add_done_callback(lambda _: self.wake())
        while not future.done():
            yield
        return future.result()

    def wake(self) -> None:
        """Resume the generator, because what it waits for may have happened."""
        self._resume()

    # --- for the protocol -----------------------------------------------------------------------

    def run(self, app: App) -> None:
        self.charge(self.request.memory_bytes)
        self._steps = app(self)
        self._resume()

    def on_input(self) -> None:
        if self._reader is not None:
            self._reader()
        self._resume()

    def on_half_close(self) -> None:
        self.is_half_closed = True
        self._resume()

    def on_gone(self) -> None:
        self.is_gone = True
        self._resume()

    def _resume(self) -> None:
        # A running generator needs no second call, because it tests its condition before it yields.
        if self._steps is None or self._is_running:
            return
        self._is_running = True
        try:
            is_waiting = not self.is_gone and next(self._steps, True) is None and not self.is_gone
            if not is_waiting:
                self._steps.close()
        except Exception as error:
            connection_errors.report(error)
            is_waiting = False
        self._is_running = False
        self._on_step_end()
        if not is_waiting:
            self._steps = self._reader = None  # they refer back, and a cycle would delay freeing
            self.holder.add(-self._charged_bytes)
            self.holder.add_unsent(-self._unsent_bytes)
            self.end_body()
            while self._responses:
                self._responses.pop().release()
            self.reserved_bytes = 0
            self._on_served()

    def _take_input(self) -> bytes:
        raise NotImplementedError

    def _send_continue(self) -> None:
        raise NotImplementedError

    def _send_head(self, status: int, headers: list[Header]) -> None:
        raise NotImplementedError

    def _on_step_end(self) -> None:
        """Is called whenever the generator has yielded or ended."""

    def _on_served(self) -> None:
        """Is called when the generator has ended, also if the response is incomplete."""
        raise NotImplementedError


App = Callable[[Exchange], Steps[None]]
PageHandler = Callable[[Exchange], HttpResponse | Steps[HttpResponse]]


@functools.lru_cache(1)
def _date_header(second: int) -> Header:
    return b"date", formatdate(second, usegmt=True).encode()
