"""Non-blocking TCP on an event loop: name lookup, connecting, reading and writing.

Callers: grpcchannel, nativeconnection.
"""

from __future__ import annotations

import socket
from errno import EINPROGRESS
from os import strerror
from threading import Thread
from typing import Any

from kvnode.client.endpoints import Endpoint
from kvnode.client.loop import Loop, resolve

READ_BYTES = 256 << 10


class Connection:
    """Moves bytes between a socket and a protocol, which a subclass implements."""

    def __init__(self, loop: Loop, endpoint: Endpoint) -> None:
        self.endpoint = endpoint.url
        self.close_reason = ""      # empty until the connection is closed
        self.last_received = loop.time()
        self._loop = loop
        self._socket: socket.socket | None = None
        self._would_block: tuple[type[OSError], ...] = (BlockingIOError,)
        self._buffer = memoryview(bytearray(READ_BYTES))
        self._unsent: bytes | memoryview = b""
        self._has_writer = False

    def read(self) -> None:
        """Handles the bytes that have arrived, if any."""
        if self.close_reason or self._socket is None:
            return
        try:
            size = self._socket.recv_into(self._buffer)
            if not size:
                raise ConnectionError("connection closed by the server")
        except self._would_block:
            pass
        except OSError as error:
            self._fail(str(error.strerror or error))
        else:
            self.last_received = self._loop.time()
            self._on_data(self._buffer[:size])

    def after_fork(self) -> None:
        """In a forked child, drops the socket without disturbing the parent's use of it."""
        self.close_reason = "opened before a fork"
        if self._socket is not None:
            self._socket.close()

    def _flush(self) -> None:
        """Writes as much as the socket accepts, and the rest when it becomes writable."""
        if self.close_reason or self._socket is None:
            return
        try:
            while data := self._unsent or self._next_output():
                self._unsent = data     # kept in case `send` would block
                sent = self._socket.send(data)
                self._unsent = memoryview(data)[sent:] if sent < len(data) else b""
        except self._would_block:
            pass
        except OSError as error:
            self._on_write_error(str(error.strerror or error))
            return
        if self._unsent and not self._has_writer:
            self._loop.add_writer(self._socket.fileno(), self._flush)
        elif self._has_writer and not self._unsent:
            self._loop.remove_writer(self._socket.fileno())
        self._has_writer = bool(self._unsent)

    def _close_socket(self, reason: str) -> None:
        self.close_reason = reason
        if self._socket is not None and self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket.fileno())
            self._loop.remove_writer(self._socket.fileno())
            self._socket.close()

    # --- for subclasses ---------------------------------------------------------------------------

    def _next_output(self) -> bytes:
        """Returns the next bytes to write, or b"" if there are none."""
        raise NotImplementedError

    def _on_data(self, data: memoryview) -> None:
        """Handles received bytes. `data` is valid only until the next `read`."""

    def _fail(self, reason: str) -> None:
        """Closes the connection and notifies its users."""

    def _on_write_error(self, reason: str) -> None:
        self._fail(reason)


async def dial(loop: Loop, endpoint: Endpoint) -> socket.socket:
    """Tries each address of the host and returns a connected non-blocking socket.

    Errors: OSError.
    """
    error = 0
    for family, kind, protocol, _, address in await _addresses(loop, endpoint):
        sock = socket.socket(family, kind, protocol)
        try:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            error = sock.connect_ex(address)
            if error == EINPROGRESS:
                await wait_ready(loop, sock, writing=True)
                error = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        except BaseException:
            sock.close()
            raise
        if not error:
            return sock
        sock.close()
    raise OSError(error, strerror(error))


async def wait_ready(loop: Loop, connection: socket.socket, writing: bool = False) -> None:
    """Waits until a socket is readable, or writable if `writing` is set."""
    add = loop.add_writer if writing else loop.add_reader
    remove = loop.remove_writer if writing else loop.remove_reader
    fd = connection.fileno()
    future = loop.create_future()
    add(fd, resolve, future)
    try:
        await future
    finally:
        remove(fd)


async def _addresses(loop: Loop, endpoint: Endpoint) -> list[Any]:
    """Resolves the host. A name is looked up in a thread, because that can take seconds."""
    host, port = endpoint.host, endpoint.port
    try:
        return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        found = loop.create_future()

    def look_up() -> None:
        try:
            result: Any = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except OSError as error:
            result = error
        loop.call_soon_threadsafe(resolve, found, result)

    Thread(target=look_up, name="kvnode-name", daemon=True).start()
    result = await found
    if isinstance(result, OSError):
        raise result
    return result  # type: ignore[no-any-return]
