"""The client's side of CurveZMQ (https://rfc.zeromq.org/spec/26/), without I/O.

Unlike libzmq, it encrypts any content with any flags. A MESSAGE carries the flags MORE and COMMAND
inside its encrypted part, where the gateway can't see them.

The cryptography is that of the libsodium to which pyzmq's libzmq is linked.
"""

import ctypes
import os

import zmq
from zmq.backend.cython import _zmq
from zmq.utils import z85

HIDDEN_MORE, HIDDEN_COMMAND = 1, 2
KEY_BYTES = 32
MAC_BYTES = 16

_sodium = ctypes.CDLL(_zmq.__file__)  # a lookup also searches the libraries that it depends on


class Box:
    """Authenticated encryption between the owners of two keys."""

    def __init__(self, their_public: bytes, own_secret: bytes) -> None:
        self._key = ctypes.create_string_buffer(KEY_BYTES)
        assert _sodium.crypto_box_beforenm(self._key, their_public, own_secret) == 0

    def seal(self, nonce: bytes, content: bytes) -> bytes:
        sealed = ctypes.create_string_buffer(len(content) + MAC_BYTES)
        size = ctypes.c_ulonglong(len(content))
        assert _sodium.crypto_box_easy_afternm(sealed, content, size, nonce, self._key) == 0
        return sealed.raw

    def open(self, nonce: bytes, sealed: bytes) -> bytes:
        content = ctypes.create_string_buffer(len(sealed) - MAC_BYTES)
        size = ctypes.c_ulonglong(len(sealed))
        failed = _sodium.crypto_box_open_easy_afternm(content, sealed, size, nonce, self._key)
        assert not failed, "the node has sent a frame that was not encrypted for this connection"
        return content.raw


class CurveSession:
    """One connection. The methods take and return the bodies of frames, and the keys are in Z85."""

    def __init__(self, server_public: bytes, client_secret: bytes) -> None:
        self._server_public = z85.decode(server_public)
        self._client_public = z85.decode(zmq.curve_public(client_secret))
        self._client_secret = z85.decode(client_secret)
        self._transient_public, self._transient_secret = map(z85.decode, zmq.curve_keypair())
        self._box = Box(self._server_public, self._transient_secret)
        self._nonce = 0

    def hello(self) -> bytes:
        """Returns the command HELLO."""
        signature = self._seal(b"CurveZMQHELLO---", bytes(64))
        return b"\x05HELLO\1\0" + bytes(72) + self._transient_public + signature

    def initiate(self, welcome: bytes, properties: bytes) -> bytes:
        """Returns the command INITIATE, which answers the server's WELCOME."""
        content = self._box.open(b"WELCOME-" + welcome[8:24], welcome[24:])
        server_transient, cookie = content[:KEY_BYTES], content[KEY_BYTES:]
        self._box = Box(server_transient, self._transient_secret)
        nonce = os.urandom(16)
        vouch = Box(server_transient, self._client_secret).seal(
            b"VOUCH---" + nonce, self._transient_public + self._server_public
        )
        content = self._client_public + nonce + vouch + properties
        return b"\x08INITIATE" + cookie + self._seal(b"CurveZMQINITIATE", content)

    def encrypt(self, body: bytes, hidden_flags: int = 0) -> bytes:
        """Returns a MESSAGE. They must be sent in the order in which they were encrypted."""
        return b"\x07MESSAGE" + self._seal(b"CurveZMQMESSAGEC", bytes((hidden_flags,)) + body)

    def decrypt(self, message: bytes) -> tuple[int, bytes]:
        """Returns the hidden flags and the body of a MESSAGE."""
        content = self._box.open(b"CurveZMQMESSAGES" + message[8:16], message[16:])
        return content[0], content[1:]

    def _seal(self, nonce_prefix: bytes, content: bytes) -> bytes:
        self._nonce += 1
        nonce = self._nonce.to_bytes(8, "big")
        return nonce + self._box.seal(nonce_prefix + nonce, content)
