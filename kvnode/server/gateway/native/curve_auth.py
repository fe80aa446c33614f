"""CURVE authentication on the native port.

libzmq encrypts the connection and verifies that the client owns its key. It then sends a ZAP
request (ZeroMQ RFC 27), and this module checks the key against --zmq-allowed-keys-file. The file is
reloaded when it changes, which does not affect connected clients. libzmq doesn't know the client's
address, so `native_sockets` logs a refusal.

A request has seven frames: version, id, domain, address, identity, "CURVE", and the 32-byte key.
A response has six: version, id, 200 or 400, reason, user, and metadata.
"""

import asyncio

import zmq
from zmq.utils import z85

from kvnode._core.shared.connection_errors import log
from kvnode.base.connections.curve_keys import read_key, read_keys
from kvnode.base.errors import ConfigError
from kvnode.base.files.file_state import file_state

ZAP_URL = "inproc://zeromq.zap.01"
DOMAIN = b"kvnode"


class CurveAuthenticator:
    """A gateway's secret key and its allowed clients. Raises ConfigError for an unusable file."""

    def __init__(self, key_file: str, allowed_file: str) -> None:
        self.secret = read_key(key_file).encode()
        self.path = allowed_file
        self.loaded_state = file_state(allowed_file)
        self.allowed = frozenset(read_keys(allowed_file))

    def protect(self, sock: zmq.Socket[bytes], loop: asyncio.AbstractEventLoop) -> None:
        """Restrict `sock` to clients with an allowed key. Call this before binding it."""
        self.zap: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.REP)
        self.zap.setsockopt(zmq.LINGER, 0)
        self.zap.bind(ZAP_URL)
        loop.add_reader(self.zap.FD, self.on_requests)
        sock.setsockopt(zmq.CURVE_SERVER, 1)
        sock.setsockopt(zmq.CURVE_SECRETKEY, self.secret)
        sock.setsockopt(zmq.ZAP_DOMAIN, DOMAIN)
        sock.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)

    def on_requests(self) -> None:
        """Handle all pending requests, because the descriptor is edge-triggered."""
        while int(self.zap.EVENTS) & zmq.POLLIN:
            version, number, _, _, _, _, *key = self.zap.recv_multipart()
            self._maybe_reload()
            known = len(key) == 1 and z85.encode(key[0]).decode() in self.allowed
            verdict = (b"200", b"OK") if known else (b"400", b"unknown key")
            self.zap.send_multipart([version, number, *verdict, b"", b""])

    def _maybe_reload(self) -> None:
        """Read the allowed keys again if their file has changed."""
        state = file_state(self.path)
        if state != self.loaded_state:
            self.loaded_state = state
            try:
                self.allowed = frozenset(read_keys(self.path))
            except ConfigError as error:
                log.warning("the allowed keys can't be reloaded, so the old ones stay: %s", error)

    def stop(self, loop: asyncio.AbstractEventLoop) -> None:
        loop.remove_reader(self.zap.FD)
