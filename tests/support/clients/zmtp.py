"""A native client that can violate the protocol. It speaks ZMTP 3.0 over a TCP socket."""

import socket
import struct

from kvnode.base.codes import Code
from kvnode.net import native
from kvnode.net.native import Hello, Opcode
from tests.support.clients.curve import HIDDEN_COMMAND, HIDDEN_MORE, CurveSession
from tests.support.servers.curve_keys import CurveKeys

GREETING = b"\xff" + bytes(8) + b"\x7f" + b"\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
CURVE_GREETING = GREETING.replace(b"NULL\0", b"CURVE")
MORE, LONG, COMMAND = 1, 2, 4
READY = b"\x05READY"
PONG = b"\x04PONG"
PING = b"\x04PING\0\0"  # its time to live is 0, which means none


def frame(body: bytes, flags: int = 0) -> bytes:
    """Encodes a ZMTP frame."""
    if len(body) < 256:
        return bytes((flags, len(body))) + body
    return bytes((flags | LONG,)) + len(body).to_bytes(8, "big") + body


def properties(routing_id: bytes = b"") -> bytes:
    """Encodes what a DEALER says about itself in READY or INITIATE."""
    return b"\x0bSocket-Type\0\0\0\x06DEALER\x08Identity" + len(routing_id).to_bytes(4) + routing_id


class GatewayFullError(AssertionError):
    """HELLO was refused for lack of memory. Tests that allow a closed connection still fail."""


class Raw:
    """A connection that sends arbitrary bytes. `handshake=False` skips the ZMTP greeting.

    With `keys`, it uses CURVE. `source` is its own address.
    """

    def __init__(
        self,
        port: int,
        handshake: bool = True,
        timeout: float = 5.0,
        routing_id: bytes = b"",
        *,
        keys: CurveKeys | None = None,
        source: str = "",
    ) -> None:
        own_address = (source, 0) if source else None
        self.sock = socket.create_connection(("127.0.0.1", port), timeout, own_address)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.rest = b""
        self.curve = CurveSession(keys.server_public, keys.client_secret) if keys else None
        if handshake:
            try:
                self.handshake(routing_id)
            except OSError:
                self.close()
                raise

    def opening(self, routing_id: bytes = b"") -> bytes:
        """Returns the greeting and the first command. Under CURVE, `initiate` has the id."""
        if self.curve:
            return CURVE_GREETING + frame(self.curve.hello(), COMMAND)
        return GREETING + frame(READY + properties(routing_id), COMMAND)

    def exchange_openings(self, routing_id: bytes = b"") -> bytes:
        """Returns the node's first command: READY, or WELCOME under CURVE."""
        self.send(self.opening(routing_id))
        self._take(len(GREETING))
        return self.read_frame()

    def handshake(self, routing_id: bytes = b"") -> bytes:
        """Performs the whole handshake. Returns the node's last command: READY or ERROR."""
        command = self.exchange_openings(routing_id)
        if not self.curve:
            return command
        self.send(frame(self.curve.initiate(command, properties(routing_id)), COMMAND))
        return self.read_frame()

    def _take(self, size: int) -> bytes:
        while len(self.rest) < size:
            data = self.sock.recv(65536)
            if not data:
                raise ConnectionError("closed by the node")
            self.rest += data
        out, self.rest = self.rest[:size], self.rest[size:]
        return out

    def read_any_frame(self) -> tuple[int, bytes]:
        """Returns the flags and the body of the next frame, which it decrypts if necessary.

        Raises ConnectionError if the node has disconnected.
        """
        flags = self._take(1)[0]
        body = self._take(int.from_bytes(self._take(8 if flags & LONG else 1), "big"))
        if self.curve and body.startswith(b"\x07MESSAGE"):
            hidden, body = self.curve.decrypt(body)
            flags = (hidden & HIDDEN_MORE and MORE) | (hidden & HIDDEN_COMMAND and COMMAND)
        return flags & ~LONG, body

    def read_frame(self) -> bytes:
        """Returns the next frame's body. Raises ConnectionError if the node has disconnected."""
        return self.read_any_frame()[1]

    def encode(self, body: bytes, flags: int = 0) -> bytes:
        """Encodes one frame for this connection. Under CURVE, its flags are encrypted too."""
        if not self.curve:
            return frame(body, flags)
        hidden = (flags & MORE and HIDDEN_MORE) | (flags & COMMAND and HIDDEN_COMMAND)
        return frame(self.curve.encrypt(body, hidden))

    def send(self, data: bytes) -> None:
        """Sends raw bytes."""
        self.sock.sendall(data)

    def message(self, body: bytes, flags: int = 0) -> None:
        """Sends one frame."""
        self.sock.sendall(self.encode(body, flags))

    def hello(self, token: str = "") -> None:
        """Sends HELLO without a session and waits for HELLO_OK.

        Errors: GatewayFullError, or AssertionError for any other answer.
        """
        self.message(native.encode_hello(Hello(1, 1, "raw", token, 0, False)))
        answer = self.read_frame()
        opcode = native.decode_header(answer).opcode
        if opcode == Opcode.ERROR and native.decode_error(answer)[0] == Code.TOO_MANY_REQUESTS:
            raise GatewayFullError(native.decode_error(answer)[1])
        assert opcode == Opcode.HELLO_OK

    def request(self, kind: int, body: bytes) -> None:
        """Sends one request, in one frame."""
        self.message(native.encode_requests(0, 0, [(1, kind, 0, body)]))

    def response(self) -> tuple[int, bytes]:
        """Returns the code and the body of the next response, which must fit into one piece."""
        while True:
            flags, message = self.read_any_frame()
            opcode = None if flags & COMMAND else native.decode_header(message).opcode
            assert opcode != Opcode.ERROR, native.decode_error(message)
            if opcode == Opcode.RESPONSES:
                ((_, code, _, body),) = native.decode_responses(message, 1)
                return code, body

    def ended(self) -> str:
        """Returns the text of the node's ERROR, "closed", or "" if the connection stays open."""
        try:
            while True:
                body = self.read_frame()
                if body[4:5] == bytes((Opcode.ERROR,)):
                    return native.decode_error(body)[1] or "error"
        except TimeoutError:
            return ""
        except ConnectionError, OSError:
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
