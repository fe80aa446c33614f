"""A slow but healthy link between clients and one TCP port. It needs no privileges.

    with SlowLink(node_port, bytes_per_second=1_000_000, round_trip=0.08) as link:
        Client(f"tcp://{link.address}")

For whole machines with slow links, see tests/support/netns.

Invariants:
  1. Bytes arrive intact and in order. A connection closes only after one of its ends has closed.
  2. All connections share the bandwidth. Each direction has its own.
  3. The link holds little more than what is in flight, so a sender feels the limit.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from concurrent.futures import Future

PIECE_SECONDS = 0.01        # a connection uses the link this long at a time
BUFFER_BYTES = 64 << 10     # the kernel's receive buffer for each connection


class Lane:
    """One direction of a link. It computes when bytes arrive, and counts them."""

    def __init__(self, bytes_per_second: float, delay: float) -> None:
        self.bytes_per_second = bytes_per_second
        self.delay = delay
        self.bytes = 0
        self.free_at = 0.0      # when all earlier bytes have been sent

    def send(self, size: int, now: float) -> float:
        """Queues `size` bytes. Returns the time at which they arrive."""
        self.bytes += size
        self.free_at = max(self.free_at, now) + size / self.bytes_per_second
        return self.free_at + self.delay


class SlowLink:
    """A context manager that listens on `host` and forwards to `target` on 127.0.0.1.

    `up` leads to the target and `down` comes back. A test may change their rates at any time.
    `connections` counts the accepted connections. `round_trip` is in seconds.
    """

    def __init__(
        self, target: int, bytes_per_second: float = 1e9, round_trip: float = 0.0,
        host: str = "127.0.0.1", port: int = 0,
    ) -> None:
        self.up = Lane(bytes_per_second, round_trip / 2)
        self.down = Lane(bytes_per_second, round_trip / 2)
        self.connections = 0
        self._target = target
        self._listener = socket.create_server((host, port))
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        self._listener.setblocking(False)
        self.port: int = self._listener.getsockname()[1]
        self.address = f"{host}:{self.port}"
        self._loop = asyncio.new_event_loop()
        self._moving = asyncio.Event()
        self._moving.set()
        self._ended: Future[None] = Future()
        self._thread = threading.Thread(target=self._run, name="slow-link", daemon=True)

    def __enter__(self) -> SlowLink:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set_result(None)
        self._thread.join(10)

    def freeze(self) -> None:
        """Stops all bytes, like a frozen process. The kernel still accepts connections."""
        self._loop.call_soon_threadsafe(self._moving.clear)

    def thaw(self) -> None:
        """Ends `freeze`."""
        self._loop.call_soon_threadsafe(self._moving.set)

    def _run(self) -> None:
        with self._listener, asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        accepting = asyncio.create_task(self._accept())
        await asyncio.wrap_future(self._ended)
        accepting.cancel()

    async def _accept(self) -> None:
        async with asyncio.TaskGroup() as group:
            while True:
                near, _ = await self._loop.sock_accept(self._listener)
                self.connections += 1
                group.create_task(self._connect(near))

    async def _connect(self, near: socket.socket) -> None:
        with near, socket.socket() as far, contextlib.suppress(OSError, ExceptionGroup):
            far.setblocking(False)
            far.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
            await self._loop.sock_connect(far, ("127.0.0.1", self._target))
            async with asyncio.TaskGroup() as group:
                for source, sink, lane in ((near, far, self.up), (far, near, self.down)):
                    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    flying: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(256)
                    group.create_task(self._read(source, lane, flying))
                    group.create_task(self._write(sink, flying))

    async def _read(
        self, source: socket.socket, lane: Lane, flying: asyncio.Queue[tuple[float, bytes]]
    ) -> None:
        while True:
            piece_bytes = min(1 + int(lane.bytes_per_second * PIECE_SECONDS), BUFFER_BYTES)
            data = await self._loop.sock_recv(source, piece_bytes)
            await self._moving.wait()
            await flying.put((lane.send(len(data), self._loop.time()), data))
            if not data:
                return
            # The next piece is read early, so that a late wake-up costs no bandwidth.
            await asyncio.sleep(lane.free_at - PIECE_SECONDS - self._loop.time())

    async def _write(self, sink: socket.socket, flying: asyncio.Queue[tuple[float, bytes]]) -> None:
        while True:
            due, data = await flying.get()
            await asyncio.sleep(due - self._loop.time())
            await self._moving.wait()
            if not data:
                sink.shutdown(socket.SHUT_WR)
                return
            await self._loop.sock_sendall(sink, data)
