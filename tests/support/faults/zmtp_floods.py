"""Floods of ZMTP frames on the native port. None of them needs a login."""

import multiprocessing
import select
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from ctypes import c_int64
from typing import NamedTuple

from tests.support.clients.zmtp import COMMAND, MORE, PING, PONG, Raw, frame
from tests.support.servers.curve_keys import CurveKeys
from tests.support.waiting import wait_until

CONNECT_SECONDS = 1.0
PINGS = frame(PING, COMMAND) * 2000


class FrameFlood(NamedTuple):
    """`connections` clients write `frames` frames `writes` times, and then reconnect."""

    connections: int
    writes: int
    frames: int
    flags: int = 0
    body: bytes = b""
    says_hello: bool = False

    def run(self, port: int, keys: CurveKeys | None, seconds: float) -> Iterator[int]:
        """Yields the bytes sent so far after each round of writes, so that the caller can check."""
        until = time.monotonic() + seconds
        sent = 0
        while time.monotonic() < until:
            with ExitStack() as stack:
                clients = self._connect(port, keys, stack)
                for _ in range(self.writes):
                    for client in list(clients):
                        data = self._encode(client)
                        count = 0
                        with suppress(OSError):
                            count = client.sock.send(data)
                        sent += count
                        if count < len(data):  # the node has closed it, or makes it wait
                            clients.remove(client)
                    yield sent
                    if not clients or time.monotonic() > until:
                        break

    def _connect(self, port: int, keys: CurveKeys | None, stack: ExitStack) -> list[Raw]:
        clients = []
        with suppress(OSError, AssertionError):  # a full node may refuse the rest
            for _ in range(self.connections):
                clients.append(stack.enter_context(Raw(port, timeout=CONNECT_SECONDS, keys=keys)))
                if self.says_hello:
                    clients[-1].hello()
        for client in clients:
            client.sock.setblocking(False)
        return clients

    def _encode(self, client: Raw) -> bytes:
        if client.curve:  # each frame has its own nonce
            return b"".join(client.encode(self.body, self.flags) for _ in range(self.frames))
        return frame(self.body, self.flags) * self.frames


EMPTY_FRAMES = FrameFlood(connections=8, writes=1, frames=200_000)
"""libzmq keeps 64 bytes for each frame of 2 bytes, also after its connection has closed."""
SINGLE_PARTS = FrameFlood(connections=300, writes=400, frames=1, flags=MORE)
"""Under CURVE, each frame that arrives alone keeps a buffer of 8 KB until its message is whole."""


@contextmanager
def ping_flood(port: int, connections: int) -> Iterator[Callable[[], int]]:
    """Sends valid PINGs during the block. Yields a function that counts the PONGs so far.

    The flood has its own process, because as a thread it would delay the caller.
    """
    context = multiprocessing.get_context("spawn")
    received_bytes = context.RawValue(c_int64)
    process = context.Process(target=_send_pings, args=(port, connections, received_bytes))
    process.start()
    try:
        wait_until(lambda: received_bytes.value or not process.is_alive(), "the first PONG")
        yield lambda: received_bytes.value // len(frame(PONG))
        assert process.is_alive(), "the flood has ended early"
    finally:
        process.kill()
        process.join()


def _send_pings(port: int, connections: int, received_bytes: c_int64) -> None:
    """Writes and reads as fast as the node allows, and replaces the connections that it closes."""
    poll = select.poll()
    clients: dict[int, Raw] = {}
    offsets: dict[int, int] = {}  # where a partial write has stopped in PINGS
    while True:
        while len(clients) < connections:
            client = Raw(port, timeout=60)
            client.hello()
            client.sock.setblocking(False)
            fd = client.sock.fileno()
            clients[fd], offsets[fd] = client, 0
            poll.register(fd)
        for fd, events in poll.poll():
            sock = clients[fd].sock
            try:
                if events & select.POLLOUT:
                    offsets[fd] = (offsets[fd] + sock.send(PINGS[offsets[fd] :])) % len(PINGS)
                if events & ~select.POLLOUT:
                    if not (data := sock.recv(1 << 20)):
                        raise ConnectionError("closed by the node")
                    received_bytes.value += len(data)
            except BlockingIOError:
                pass
            except ConnectionError:
                poll.unregister(fd)
                clients.pop(fd).close()
