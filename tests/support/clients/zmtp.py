"""A native client that can violate the protocol. It speaks ZMTP 3.0 over a plain TCP socket."""

from __future__ import annotations

import socket
import struct

from kvnode.net import native
from kvnode.net.native import Hello, Opcode

GREETING = b"\xff" + bytes(8) + b"\x7f" + b"\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
MORE, LONG, COMMAND = 1, 2, 4
PING = b"\x04PING\0\0"  # a command, with no time to live


def frame(body: bytes, flags: int = 0) -> bytes:
    """Encodes a ZMTP frame."""
    if len(body) < 256:
        return bytes((flags, len(body))) + body
    return bytes((flags | LONG,)) + len(body).to_bytes(8, "big") + body


class Raw:
    """A connection that sends arbitrary bytes. `handshake=False` skips the ZMTP greeting."""

    def __init__(
        self, port: int, handshake: bool = True, timeout: float = 5.0, routing_id: bytes = b""
    ) -> None:
        self.sock = socket.create_connection(("127.0.0.1", port), timeout=timeout)
        self.rest = b""
        if handshake:
            self.handshake(routing_id)

    def handshake(self, routing_id: bytes = b"") -> None:
        """Exchanges the ZMTP greeting and the command READY."""
        ready = b"\x05READY" + b"\x0bSocket-Type" + (6).to_bytes(4, "big") + b"DEALER"
        ready += b"\x08Identity" + len(routing_id).to_bytes(4, "big") + routing_id
        self.sock.sendall(GREETING + frame(ready, COMMAND))
        self._take(64)
        self.read_frame()

    def _take(self, size: int) -> bytes:
        while len(self.rest) < size:
            data = self.sock.recv(65536)
            if not data:
                raise ConnectionError("closed by the node")
            self.rest += data
        out, self.rest = self.rest[:size], self.rest[size:]
        return out

    def read_frame(self) -> bytes:
        """Returns the next frame's body. Raises ConnectionError if the node has disconnected."""
        flags = self._take(1)[0]
        size = int.from_bytes(self._take(8 if flags & LONG else 1), "big")
        return self._take(size)

    def send(self, data: bytes) -> None:
        """Sends raw bytes."""
        self.sock.sendall(data)

    def message(self, body: bytes, flags: int = 0) -> None:
        """Sends one frame."""
        self.sock.sendall(frame(body, flags))

    def hello(self) -> None:
        """Sends HELLO without a session and waits for HELLO_OK."""
        self.message(native.encode_hello(Hello(1, 1, "raw", "", 0, False)))
        header = native.decode_header(self.read_frame())
        assert header.opcode == Opcode.HELLO_OK

    def ended(self) -> str:
        """Returns the text of the node's ERROR, "closed", or "" if the connection stays open."""
        try:
            while True:
                body = self.read_frame()
                if body[4:5] == bytes((Opcode.ERROR,)):
                    return native.decode_error(body)[1] or "error"
        except TimeoutError:
            return ""
        except (ConnectionError, OSError):
            return "closed"

    def reset(self) -> None:
        """Closes the connection with a TCP reset."""
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()

    def close(self) -> None:
        self.sock.close()

    def __enter__(self) -> Raw:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
