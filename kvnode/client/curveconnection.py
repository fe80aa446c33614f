"""A connection to a native port that requires CURVE keys, over a libzmq DEALER socket.

It has the same interface and the same caller as `nativeconnection`.

Invariants:
  1. libzmq never reconnects by itself (RECONNECT_IVL -1). The gateway would see a new client that
     has not sent HELLO, and credit would be miscounted.
  2. libzmq's descriptors are edge-triggered: they signal only after a check of the socket has found
     nothing. So we check once after connecting, and after each send, which may consume an edge.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

import zmq

from kvnode.client.endpoints import Endpoint
from kvnode.client.link import ConnectionLost
from kvnode.client.loop import Loop

SEND_MESSAGES_MAX = 16384
"""libzmq's high-water mark counts messages. The credit limits their bytes."""
READ_MESSAGES_MAX = 64
"""The limit for one turn of the loop, so that other callbacks get to run."""

_CLOSE_LINGER_MS = 200
_EVENTS, _IN = int(zmq.EVENTS), int(zmq.POLLIN)    # pyzmq's enums cost as much as the check itself
_EVENT = struct.Struct("=H")
_FAILURES = {
    zmq.EVENT_DISCONNECTED: "connection closed by the server",
    zmq.EVENT_CLOSED: "cannot connect",
    zmq.EVENT_CONNECT_RETRIED: "cannot connect",
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: "cannot connect",
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: "the keys of the connection were refused",
    zmq.EVENT_HANDSHAKE_FAILED_AUTH: "the keys of the connection were refused",
}


class CurveConnection:
    """Calls `on_message` for each message, and `on_lost` at most once."""

    def __init__(
        self, secret: str, server: str, loop: Loop, endpoint: Endpoint,
        on_message: Callable[[bytes], None], on_lost: Callable[[ConnectionLost], None],
    ) -> None:
        self.endpoint = endpoint.url
        self._loop = loop
        self._on_message = on_message
        self._on_lost = on_lost
        socket: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.DEALER)
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.SNDHWM, SEND_MESSAGES_MAX)
        socket.setsockopt(zmq.RCVHWM, SEND_MESSAGES_MAX)
        socket.setsockopt(zmq.RECONNECT_IVL, -1)
        socket.setsockopt(zmq.IPV6, 1)
        socket.setsockopt(zmq.CURVE_SECRETKEY, secret.encode())
        socket.setsockopt(zmq.CURVE_PUBLICKEY, zmq.curve_public(secret.encode()))
        socket.setsockopt(zmq.CURVE_SERVERKEY, server.encode())
        self._monitor = socket.get_monitor_socket(sum(_FAILURES))      # each event is one bit
        self._monitor.setsockopt(zmq.LINGER, 0)
        self._socket = socket
        self._fds = int(socket.FD), int(self._monitor.FD)
        self.closed = False
        self.last_sent = self.last_received = loop.time()
        loop.add_reader(self._fds[0], self.read)
        loop.add_reader(self._fds[1], self._on_event)
        try:
            socket.connect(self.endpoint)
        except zmq.ZMQError as error:
            self.close()
            raise ConnectionLost(f"{self.endpoint}: {error.strerror}") from error
        loop.call_soon(self._on_event)

    def send(self, message: bytes) -> bool:
        """Passes a message to libzmq. Returns False and sends nothing if its queue is full."""
        try:
            self._socket.send(message, zmq.DONTWAIT)
        except zmq.Again:
            return False
        self.last_sent = self._loop.time()
        if self._socket.getsockopt(_EVENTS) & _IN:  # type: ignore[operator]
            self._loop.call_soon(self.read)
        return True

    def read(self) -> None:
        """Delivers the messages that have arrived."""
        socket = self._socket
        for _ in range(READ_MESSAGES_MAX):
            if self.closed or not socket.getsockopt(_EVENTS) & _IN:  # type: ignore[operator]
                return
            # A message is one frame. The decoder rejects the parts of a multi-frame message.
            message = socket.recv()
            self.last_received = self._loop.time()
            self._on_message(message)
        self._loop.call_soon(self.read)

    def _on_event(self) -> None:
        if self.closed or not int(self._monitor.EVENTS) & zmq.POLLIN:
            return
        # zmq.utils.monitor could parse this, but it imports asyncio, which takes 50 ms.
        (event,) = _EVENT.unpack_from(self._monitor.recv_multipart()[0])
        self.read()     # messages that arrived before the failure
        if not self.closed:
            self._on_lost(ConnectionLost(f"{self.endpoint}: {_FAILURES[event]}"))

    def close(self, goodbye: bytes = b"") -> None:
        """Closes the socket without blocking. libzmq tries for 0.2 s to deliver `goodbye`."""
        if self.closed:
            return
        self.closed = True
        for fd in self._fds:
            self._loop.remove_reader(fd)
        linger = _CLOSE_LINGER_MS if goodbye and self.send(goodbye) else 0
        self._socket.disable_monitor()
        self._monitor.close(0)
        self._socket.close(linger)

    def after_fork(self) -> None:
        """In a forked child, stops using the sockets, which belong to the parent."""
        self.closed = True
