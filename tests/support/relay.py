"""A TCP relay that can stall, refuse or cut connections, or send GOAWAY.

Client tests use it. Each relay looks like a member, so one server can appear to be several.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import threading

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
            for ends in ((client, server), (server, client)):
                threading.Thread(target=self._pass_on, args=ends, daemon=True).start()

    def _pass_on(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                self._passes.wait()
                target.sendall(data)
        self._open.discard(source)
        for one in (source, target):
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
