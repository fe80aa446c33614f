"""A TCP proxy that can slow down, freeze, refuse or cut connections. It needs no privileges.

    with TcpProxy(node_port, bytes_per_second=1_000_000, round_trip=0.08) as proxy:
        Client(f"tcp://{proxy.address}")

A subclass overrides `forward` to inspect or change the bytes. For whole machines with slow links,
see tests/support/faults/netns.

Invariants, unless a test asks for a fault:
  1. Bytes arrive intact and in order. A connection closes only after one of its ends has closed.
  2. All connections share the bandwidth. Each direction has its own.
  3. The link holds little more than what is in flight, so a sender feels the limit.
"""

import asyncio
import socket
import threading
from concurrent.futures import Future
from typing import Self

PIECE_SECONDS = 0.01  # a connection uses the link this long at a time
BUFFER_BYTES = 64 << 10  # the kernel's receive buffer for each connection


class Lane:
    """One direction of a link. It computes when bytes arrive, and counts them."""

    def __init__(self, bytes_per_second: float, delay: float) -> None:
        self.bytes_per_second = bytes_per_second
        self.delay = delay
        self.bytes = 0
        self.free_at = 0.0  # when all earlier bytes have been sent

    def send(self, size: int, now: float) -> float:
        """Queues `size` bytes. Returns the time at which they arrive."""
        self.bytes += size
        self.free_at = max(self.free_at, now) + size / self.bytes_per_second
        return self.free_at + self.delay


class Flow:
    """One direction of a connection."""

    def __init__(
        self, source: socket.socket, sink: socket.socket, lane: Lane, moving: asyncio.Event
    ) -> None:
        self.lane = lane
        self._source, self._sink, self._moving = source, sink, moving
        self._loop = asyncio.get_running_loop()
        self._in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(256)

    async def read(self) -> bytes:
        """Returns the next bytes that have crossed the link, or b"" once the sender has closed."""
        due, data = await self._in_flight.get()
        await asyncio.sleep(due - self._loop.time())
        await self._moving.wait()
        return data

    async def write(self, data: bytes) -> None:
        """Delivers bytes to the receiver."""
        await self._loop.sock_sendall(self._sink, data)

    async def fill(self) -> None:
        """Takes bytes from the sender at the lane's rate, until the sender closes."""
        while True:
            piece_bytes = min(1 + int(self.lane.bytes_per_second * PIECE_SECONDS), BUFFER_BYTES)
            data = await self._loop.sock_recv(self._source, piece_bytes)
            await self._moving.wait()
            await self._in_flight.put((self.lane.send(len(data), self._loop.time()), data))
            if not data:
                return
            # The next piece is read early, so that a late wake-up costs no bandwidth.
            await asyncio.sleep(self.lane.free_at - PIECE_SECONDS - self._loop.time())


class TcpProxy:
    """A context manager that listens on `host` and forwards to `target` on 127.0.0.1.

    `up` leads to the target and `down` comes back. `round_trip` is in seconds. A test may change
    the rates, the target and the source at any time. While `refuses` is true, new connections are
    closed at once. `connections` counts all connections so far, including those. The target sees
    them come from the address `source`.
    """

    def __init__(
        self,
        target: int,
        bytes_per_second: float = 1e9,
        round_trip: float = 0.0,
        host: str = "127.0.0.1",
        port: int = 0,
        source: str = "127.0.0.1",
    ) -> None:
        self.up = Lane(bytes_per_second, round_trip / 2)
        self.down = Lane(bytes_per_second, round_trip / 2)
        self.connections = 0
        self.refuses = False
        self.target = target
        self.source = source
        self._clients: dict[socket.socket, asyncio.Task[None]] = {}
        self._error: Exception | None = None
        self._listener = socket.create_server((host, port))
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        self._listener.setblocking(False)
        self.port: int = self._listener.getsockname()[1]
        self.address = f"{host}:{self.port}"
        self._loop = asyncio.new_event_loop()
        self._moving = asyncio.Event()
        self._moving.set()
        self._ended: Future[None] = Future()
        self._thread = threading.Thread(target=self._run, name="tcp-proxy", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set_result(None)
        self._thread.join(10)
        if self._error:
            raise self._error

    async def forward(self, flow: Flow) -> None:
        """Passes on the bytes of one direction, in the proxy's thread.

        An OSError cuts the connection. Any other error is also raised when the proxy is closed.
        """
        while data := await flow.read():
            await flow.write(data)

    def freeze(self) -> None:
        """Stops all bytes, like a frozen process. The kernel still accepts connections."""
        self._loop.call_soon_threadsafe(self._moving.clear)

    def thaw(self) -> None:
        """Ends `freeze`."""
        self._loop.call_soon_threadsafe(self._moving.set)

    def cut(self) -> None:
        """Closes all connections, and drops the bytes in flight."""

        async def cut_all() -> None:
            for task in self._clients.values():
                task.cancel()
            await asyncio.gather(*self._clients.values(), return_exceptions=True)

        asyncio.run_coroutine_threadsafe(cut_all(), self._loop).result()

    def send_to_clients(self, data: bytes) -> None:
        """Sends a few bytes to each client, as if the target had sent them."""
        for client in list(self._clients):
            client.sendall(data)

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
        with near, socket.socket() as far:
            if self.refuses:
                return
            self._clients[near] = asyncio.current_task()
            try:
                far.bind((self.source, 0))
                far.setblocking(False)
                far.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
                await self._loop.sock_connect(far, ("127.0.0.1", self.target))
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._carry(near, far, self.up))
                    group.create_task(self._carry(far, near, self.down))
            except* OSError:
                pass
            except* Exception as error:
                self._error = error
            finally:
                del self._clients[near]

    async def _carry(self, source: socket.socket, sink: socket.socket, lane: Lane) -> None:
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        flow = Flow(source, sink, lane, self._moving)
        async with asyncio.TaskGroup() as group:
            group.create_task(flow.fill())
            await self.forward(flow)
        sink.shutdown(socket.SHUT_WR)
