"""A server without any key, with which a CURVE client of libzmq 4.3.5 completes its handshake.

It sends READY without WELCOME. The client's session key is then uninitialized memory, which is
usually zero in a new process. Run the client with `ZEROED_HEAP` to make that certain.
"""

import ctypes
import socket
from contextlib import suppress

from kvnode.net.zeromq import zmq_library
from tests.support.clients.zmtp import COMMAND, LONG, frame

ZEROED_HEAP = {"MALLOC_PERTURB_": "255"}
"""With this variable, glibc's malloc fills new memory with the complement of 255."""
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"CURVE".ljust(20, b"\0") + b"\1" + bytes(31)
TIMEOUT_SECONDS = 60

_SESSION_KEY = bytes(32)
_MAC_BYTES = 16
_MESSAGE = b"\x07MESSAGE"
_address_of = zmq_library.functions()
_BoxFunction = ctypes.CFUNCTYPE(
    ctypes.c_int, *[ctypes.c_char_p] * 2, ctypes.c_ulonglong, *[ctypes.c_char_p] * 2
)


def _libsodium(name: str, data: bytes, nonce: bytes, output_bytes: int) -> bytes:
    """Calls a function of the libsodium that libzmq is linked with."""
    output = ctypes.create_string_buffer(output_bytes)
    function = _BoxFunction(_address_of(name))
    assert function(output, data, len(data), nonce, _SESSION_KEY) == 0
    return output.raw


class KeylessConnection:
    """The server's end of one connection."""

    def __init__(self, listener: socket.socket) -> None:
        listener.settimeout(TIMEOUT_SECONDS)
        self.socket, _ = listener.accept()
        self.socket.settimeout(TIMEOUT_SECONDS)
        self._input = self.socket.makefile("rb")
        self._nonce = 0

    def __enter__(self) -> KeylessConnection:
        return self

    def __exit__(self, *_: object) -> None:
        self._input.close()
        self.socket.close()

    def greet(self) -> None:
        """Exchanges the greetings, and reads the client's first command."""
        self.socket.sendall(GREETING)
        self._input.read(len(GREETING))
        self._read_frame()

    def handshake(self) -> None:
        self.greet()
        box = self._box(b"CurveZMQREADY---", b"\x0bSocket-Type\0\0\0\x06ROUTER")
        self.socket.sendall(frame(b"\x05READY" + box, COMMAND))

    def encrypt(self, message: bytes, flags: int = 0) -> bytes:
        """Returns the frame for a message. Inside it, flag 1 means more and 2 a command."""
        return frame(_MESSAGE + self._box(b"CurveZMQMESSAGES", bytes([flags]) + message))

    def send(self, message: bytes, flags: int = 0) -> None:
        self.socket.sendall(self.encrypt(message, flags))

    def receive(self) -> bytes:
        """Returns the client's next message or command, or b"" once it has disconnected."""
        body = self._read_frame().removeprefix(_MESSAGE)
        if not body:
            return b""
        nonce, box = b"CurveZMQMESSAGEC" + body[:8], body[8:]
        return _libsodium("crypto_box_open_easy_afternm", box, nonce, len(box) - _MAC_BYTES)[1:]

    def read_until_closed(self) -> bytes:
        """Returns all remaining bytes from the client, without decrypting them."""
        received = b""
        with suppress(ConnectionResetError):
            while part := self._input.read1():
                received += part
        return received

    def _box(self, nonce_prefix: bytes, plain: bytes) -> bytes:
        self._nonce += 1
        counter = self._nonce.to_bytes(8)
        size = len(plain) + _MAC_BYTES
        return counter + _libsodium("crypto_box_easy_afternm", plain, nonce_prefix + counter, size)

    def _read_frame(self) -> bytes:
        with suppress(ConnectionResetError):
            if flags := self._input.read(1):
                size = int.from_bytes(self._input.read(8 if flags[0] & LONG else 1))
                return self._input.read(size)
        return b""
