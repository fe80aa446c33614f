"""The load generator's blocking connections to the native port, without libzmq (see net/zmtp).

They exist because a load generator must cost less than the server that it measures. All other code
uses kvnode.client. Callers: loadgen/native.py, loadgen/bulk.py.
"""

from __future__ import annotations

import socket
from urllib.parse import urlsplit

from kvnode.base.codes import STATUS, Code
from kvnode.base.errors import PeerError
from kvnode.base.protocol import VERSION, Opcode
from kvnode.net import native
from kvnode.net.zmtp import COMMAND, GREETING, LONG, MORE, OPENING, check_greeting, frame

CONNECT_SECONDS_MAX = 10.0


class Connection:
    """A connection that has completed its handshake. All methods block."""

    def __init__(self, endpoint: str) -> None:
        url = urlsplit(endpoint)
        assert url.scheme == "tcp" and url.hostname and url.port, endpoint
        self.sock = socket.create_connection((url.hostname, url.port), CONNECT_SECONDS_MAX)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock.sendall(OPENING)
        check_greeting(self._exactly(len(GREETING)))
        flags, body = self._frame()
        if not flags & COMMAND or not body.startswith(b"\x05READY"):
            raise PeerError(f"{endpoint} refused the connection: {body!r}")
        self._send(native.encode_hello(native.Hello(VERSION, VERSION, "kvnode loadgen")))
        header, message = self._receive()
        if header.opcode != Opcode.HELLO_OK:
            raise PeerError(f"{endpoint}: the response to HELLO has opcode {header.opcode}")
        self.limits = native.decode_hello_ok(message)

    def request(self, number: int, kind: int, body: bytes, times: int = 1) -> None:
        """Sends a request without a session, repeated `times` times in one message."""
        self._send(native.encode_requests(0, 0, [(number, kind, 0, body)] * times))

    def responses(self) -> list[tuple[int, bytes]]:
        """Returns (id, body) for the next responses. Errors: PeerError if one is a refusal."""
        header, message = self._receive()
        while header.opcode != Opcode.RESPONSES:
            header, message = self._receive()
        responses = native.decode_responses(message, header.items)
        for number, code, _, _ in responses:
            if code:
                raise PeerError(f"request {number}: {STATUS[Code(code)][1]}")
        return [(number, body) for number, _, _, body in responses]

    def _send(self, message: bytes) -> None:
        self.sock.sendall(frame(len(message)) + message)

    def _receive(self) -> tuple[native.Header, bytes]:
        flags, message = self._frame()
        while flags & COMMAND:
            flags, message = self._frame()
        if flags & MORE:
            raise PeerError("not a native message")
        header = native.decode_header(message)
        if header.opcode == Opcode.ERROR:
            raise PeerError(native.decode_error(message)[1])
        return header, message

    def _frame(self) -> tuple[int, bytes]:
        flags = self._exactly(1)[0]
        size = int.from_bytes(self._exactly(8 if flags & LONG else 1), "big")
        return flags, self._exactly(size)

    def _exactly(self, size: int) -> bytes:
        """Reads without buffering, because `loadcore` may take over the socket afterwards."""
        data = b""
        while len(data) < size:
            if not (part := self.sock.recv(size - len(data))):
                raise PeerError("the node closed the connection")
            data += part
        return data
