"""A TCP relay that can stall, refuse or cut connections, or send GOAWAY.

Client tests use it. Each relay looks like a member, so one server can appear to be several.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
from collections.abc import Callable

_GOAWAY = struct.pack(">BHBBIII", 0, 8, 7, 0, 0, 0x7FFFFFFF, 0)
"""An HTTP/2 GOAWAY frame with no error code, which lets open streams finish."""


class Relay:
    """Listens on loopback and by default forwards everything to `port`."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.connections = 0
        """The number of connections so far, including refused ones."""
        self.refuses = False
        """If true, new connections are closed immediately."""
        self._open: set[socket.socket] = set()
        self._passes = threading.Event()
        self._passes.set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self) -> Relay:
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.cut()

    def freeze(self) -> None:
        """Stops forwarding but keeps connections open, as if the server had received SIGSTOP."""
        self._passes.clear()

    def thaw(self) -> None:
        """Resumes forwarding, starting with the data that was held back."""
        self._passes.set()

    def cut(self) -> None:
        """Closes all connections."""
        for one in list(self._open):
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)

    def send_goaway(self) -> None:
        """Sends GOAWAY to all clients. The server must be idle, or this could split a frame."""
        for one in list(self._open):
            one.sendall(_GOAWAY)

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            self.connections += 1
            if self.refuses:
                client.close()
                continue
            try:
                server = socket.create_connection(("127.0.0.1", self.port))
            except OSError:
                client.close()
                continue
            self._open.add(client)
            for ends in ((client, server, True), (server, client, False)):
                threading.Thread(target=self._pass_on, args=ends, daemon=True).start()

    def _lets_through(self, data: bytes, from_client: bool) -> bool:
        """Returns False to drop this data and close its connection."""
        return True

    def _pass_on(self, source: socket.socket, target: socket.socket, from_client: bool) -> None:
        with contextlib.suppress(OSError):
            while (data := source.recv(1 << 16)) and self._lets_through(data, from_client):
                self._passes.wait()
                target.sendall(data)
        self._open.discard(source)
        for one in (source, target):
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)


class LosingRelay(Relay):
    """Loses one request or its response, together with the connection. It knows both protocols."""

    _lost = ""

    def lose(self, what: str, skip: int = 0, then: Callable[[], object] = lambda: None) -> None:
        """Loses the next "request" or "response" after `skip` requests, and calls `then`."""
        self._skip, self._then, self._sent, self._lost = skip, then, False, what

    @property
    def armed(self) -> bool:
        return bool(self._lost)

    def _lets_through(self, data: bytes, from_client: bool) -> bool:
        if not self._lost or not _has_call(data):
            return True
        if from_client:
            self._skip -= 1
            self._sent = self._skip < 0
        if not self._sent or from_client != (self._lost == "request"):
            return True
        self._lost = ""
        self._then()
        return False


def _has_call(data: bytes) -> bool:
    """Whether whole frames include native REQUESTS or RESPONSES, or HTTP/2's HEADERS."""
    if b"KVN1" in data:
        return b"KVN1\x03" in data or b"KVN1\x04" in data
    while len(data) >= 9 and data[3] != 1:
        data = data[9 + int.from_bytes(data[:3]) :]
    return len(data) >= 9
