"""RPCs that a gateway calls on itself, from coroutines.

Locks and elections are built on the gRPC services. A *local call* takes the path of a client's
call, but without a socket. So each RPC has one implementation, with the same permission checks.
Like a client's call, it advances only in the gateway's turns.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from typing import Protocol

from kvnode.base.codes import USER_NOBODY, Grpc
from kvnode.base.connections.source_address import SocketAddress
from kvnode.server.gateway.grpc.python_calls import LocalCall
from kvnode.server.gateway.handlers.errors import Refused
from kvnode.server.gateway.handlers.task_throttle import wake_soon


class LocalServices(Protocol):
    """Access to the gateway's own gRPC services."""

    open_local: Callable[..., LocalCall]
    """`Http2.open_local`."""
    request_turn: Callable[[], None]
    """Schedules a turn. Local calls make progress only in turns."""


class AsyncCall:
    """A stream to the gateway's own services, for use in a coroutine. It must be closed.

    The call runs as `user`. It is paused while more than `queue_bytes_max` of its responses are
    waiting to be received.
    """

    def __init__(
        self,
        services: LocalServices,
        path: str,
        user: int = USER_NOBODY,
        queue_bytes_max: float = math.inf,
    ) -> None:
        self.request_turn = services.request_turn
        self.queue_bytes_max = queue_bytes_max
        self.queue: deque[bytes] = deque()
        self.queued_bytes = 0
        self.paused = False
        self.status: tuple[Grpc, str] | None = None
        self.changed = asyncio.Event()
        self.call = services.open_local(path, self._on_message, self._on_end, None, user)
        self.request_turn()

    def _on_message(self, message: bytes) -> None:
        self.queue.append(message)
        self.queued_bytes += len(message)
        if self.queued_bytes > self.queue_bytes_max:
            self.paused = True
            self.call.pause()
        wake_soon(self.changed.set)

    def _on_end(self, status: int, text: str) -> None:
        self.status = Grpc(status), text
        wake_soon(self.changed.set)

    def send(self, message: bytes) -> None:
        self.call.send(message)
        self.request_turn()

    async def receive(self) -> bytes | None:
        """Return the next response, or None after the last. Raises Refused if the call failed."""
        if self.paused and self.queued_bytes <= self.queue_bytes_max / 2:
            self.paused = False
            self.call.resume()
            self.request_turn()
        while not (self.queue or self.status):
            self.changed.clear()
            await self.changed.wait()
        if self.queue:
            self.queued_bytes -= len(self.queue[0])
            return self.queue.popleft()
        if self.status and self.status[0] != Grpc.OK:
            raise Refused(*self.status)
        return None

    def close(self) -> None:
        """Cancel the call unless it has ended."""
        if self.status is None:
            self.call.cancel()
            self.request_turn()
        del self.call  # it refers back to this object, and the cycle would delay freeing


async def invoke(
    services: LocalServices,
    path: str,
    request: bytes,
    user: int = USER_NOBODY,
    peer: SocketAddress = None,
    author: bytes = b"",
) -> bytes:
    """Call a unary RPC and return its response. Raises Refused."""
    responses: list[bytes] = []
    ended: asyncio.Future[tuple[int, str]] = asyncio.get_running_loop().create_future()

    def wake(status: int, text: str) -> None:
        if not ended.cancelled():
            ended.set_result((status, text))

    def on_end(status: int, text: str) -> None:
        wake_soon(lambda: wake(status, text))

    call = services.open_local(path, responses.append, on_end, None, user, peer, author)
    try:
        call.send(request)
        call.half_close()
        services.request_turn()
        status, text = await ended
    finally:
        if not call.done:
            call.cancel()
            services.request_turn()
    if status:
        raise Refused(Grpc(status), text)
    if not responses:
        raise Refused(Grpc.INTERNAL, "the call ended without a response")
    return responses[0]
