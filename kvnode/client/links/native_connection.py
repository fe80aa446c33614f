"""A native-protocol connection to one endpoint: a ZeroMQ DEALER, with or without CURVE keys.

It sends and delivers whole messages, which travel in pieces if they are long, and it detects a
closed connection. It knows nothing about requests.
After any failure, its owner has to open a new connection.

Invariants:
  1. libzmq never reconnects by itself. The gateway would see a new client that has not sent HELLO.
  2. libzmq's descriptors are edge-triggered: they signal only after a check of the socket has found
     nothing. So we check once after connecting, and after each send, which may consume an edge.
  3. Nothing is delivered after `on_lost`.
  4. Each connection has its own context. Ending it delivers the last messages and leaves no thread
     behind. The program's own use of ZeroMQ is not affected.
  5. With CURVE, none of the owner's messages is sent, and nothing is delivered, until the server
     has proved that it has its key (native_curve).
"""

import asyncio
import signal
import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress
from enum import Enum, auto
from math import inf

import zmq
from zmq.utils.monitor import parse_monitor_message

from kvnode.base.connections.ports import decode_zone
from kvnode.base.errors import DecodeError
from kvnode.base.text.phrases import PLAIN_HANDSHAKE_FAILED
from kvnode.client.endpoints import Endpoint
from kvnode.client.links.link import ConnectionLost
from kvnode.client.links.native_curve import PROOF_REQUEST, check_proof, use_curve
from kvnode.net import native

READ_MESSAGES_MAX = 64
"""The limit for one turn of the loop, so that other callbacks get to run."""

_CLOSE_LINGER_MS = 200
_NEVER_MS = 1 << 29
"""The reconnect interval. With -1, libzmq discards the unread messages of a lost connection."""
# pyzmq's enums cost as much as the check itself.
_EVENTS = int(zmq.EVENTS)
_POLLIN = int(zmq.POLLIN)
_FAILURES: dict[int, str] = {
    zmq.EVENT_DISCONNECTED: "connection closed by the server",
    zmq.EVENT_CONNECT_RETRIED: "cannot connect",
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: "cannot connect",
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: "the connection's CURVE keys were refused",
    zmq.EVENT_HANDSHAKE_FAILED_AUTH: "the connection's CURVE keys were refused",
}


class _SocketState(Enum):
    CONNECTING = auto()  # until ZeroMQ's own handshake has succeeded
    AWAITING_PROOF = auto()  # only with CURVE
    CONNECTED = auto()
    CLOSED = auto()


class NativeConnection:
    """Calls `on_message` for each message, and `on_lost` at most once.

    address: finds the address of `endpoint` to connect to, or raises OSError.
    curve_keys: the client's secret key and the server's public key, or None for no encryption.
    Errors: ConnectionLost if the process has no descriptors left.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        address: Callable[[], Awaitable[Endpoint]],
        curve_keys: tuple[str, str] | None,
        on_message: Callable[[bytes], None],
        on_lost: Callable[[ConnectionLost], None],
    ) -> None:
        self.endpoint = endpoint.url
        self._loop = loop = asyncio.get_running_loop()
        self.last_sent = self.last_received = loop.time()
        self.last_piece = -inf  # when a piece last arrived at either end
        self.silent_heartbeats = 0  # since the last input
        self._joiner = native.PieceJoiner()
        self._encrypted = curve_keys is not None
        self._on_message = on_message
        self._on_lost = on_lost
        self._state = _SocketState.CONNECTING
        self._unsent: list[bytes] = []  # messages that wait for the state CONNECTED
        try:
            self._socket = _new_dealer(curve_keys)
            events = sum(_FAILURES) | zmq.EVENT_HANDSHAKE_SUCCEEDED  # each event is one bit
            self._monitor = self._socket.get_monitor_socket(events)
        except zmq.ZMQError as error:
            raise ConnectionLost(f"{self.endpoint}: {error}") from error
        # If the loop ends first, the collector might end the context before its sockets, and hang.
        self._finalizer = weakref.finalize(self, _destroy, self._socket, linger_ms=0)
        self._finalizer.atexit = False
        loop.add_reader(self._socket.fileno(), self.read)
        loop.add_reader(self._monitor.fileno(), self._read_events)
        self._opening = loop.create_task(self._open(address))

    async def _open(self, address: Callable[[], Awaitable[Endpoint]]) -> None:
        try:
            self._socket.connect(decode_zone((await address()).url))
        except (OSError, zmq.ZMQError) as error:
            self._fail(f"cannot connect: {error.strerror}")
        self._read_events()

    def send(self, message: bytes) -> None:
        """Queues a message without blocking."""
        self.last_sent = self._loop.time()
        if self._state is _SocketState.CONNECTED:
            self._write(message)
        else:
            self._unsent.append(message)

    def _write(self, message: bytes) -> None:
        with suppress(zmq.Again):  # the connection is gone, which the monitor reports
            for piece in native.split(message):
                self._socket.send(piece, zmq.DONTWAIT)
        if _readable(self._socket):
            self._loop.call_soon(self.read)

    def read(self) -> None:
        """Delivers the messages that have arrived."""
        for _ in range(READ_MESSAGES_MAX):
            if self._state is _SocketState.CLOSED or not _readable(self._socket):
                return
            # A message is one frame. The decoder rejects the parts of a multi-frame message.
            message = self._socket.recv()
            self.last_received = self._loop.time()
            self.silent_heartbeats = 0
            try:
                if self._encrypted and self._state is not _SocketState.CONNECTED:
                    check_proof(self._socket, message)
                    self._on_connected()
                    continue
                whole = self._joiner.add(message)
            except DecodeError as error:
                self._lose(str(error))
                return
            if whole is None:
                self.last_piece = self.last_received
            else:
                self._on_message(whole)
        self._loop.call_soon(self.read)

    def on_heartbeat(self) -> None:
        self.silent_heartbeats += 1

    def on_piece_confirmed(self) -> None:
        """The gateway has reported that it is still receiving a long message."""
        self.last_piece = self.last_received

    def close(self, goodbye: bytes = b"") -> None:
        """Closes the socket. Blocking: up to 0.2 s, if the network does not accept `goodbye`."""
        if self._state is _SocketState.CLOSED:
            return
        if goodbye:
            self.send(goodbye)
        self._state = _SocketState.CLOSED
        self._opening.cancel()
        self._loop.remove_reader(self._socket.fileno())
        self._loop.remove_reader(self._monitor.fileno())
        self._finalizer.detach()
        _destroy(self._socket, _CLOSE_LINGER_MS if goodbye else 0)

    def _read_events(self) -> None:
        while self._state is not _SocketState.CLOSED and _readable(self._monitor):
            event = parse_monitor_message(self._monitor.recv_multipart())["event"]
            may_lack_keys = self._state is _SocketState.CONNECTING and not self._encrypted
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED and self._encrypted:
                self._state = _SocketState.AWAITING_PROOF
                self._write(PROOF_REQUEST)
            elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self._on_connected()
            elif event == zmq.EVENT_CONNECT_RETRIED or not may_lack_keys:
                self._fail(_FAILURES[event])
            else:
                self._fail(PLAIN_HANDSHAKE_FAILED)

    def _on_connected(self) -> None:
        self._state = _SocketState.CONNECTED
        while self._unsent:
            self.send(self._unsent.pop(0))

    def _fail(self, reason: str) -> None:
        while self._state is not _SocketState.CLOSED and _readable(self._socket):
            self.read()  # messages that arrived before the failure
        self._lose(reason)

    def _lose(self, reason: str) -> None:
        if self._state is not _SocketState.CLOSED:
            self.close()
            self._on_lost(ConnectionLost(f"{self.endpoint}: {reason}"))


def _new_dealer(curve_keys: tuple[str, str] | None) -> zmq.Socket[bytes]:
    socket: zmq.Socket[bytes] = zmq.Context().socket(zmq.DEALER)
    socket.setsockopt(zmq.LINGER, 0)
    # The protocol's credit and flow-control windows bound both queues in bytes.
    socket.setsockopt(zmq.SNDHWM, 0)
    socket.setsockopt(zmq.RCVHWM, 0)
    socket.setsockopt(zmq.RECONNECT_IVL, _NEVER_MS)
    socket.setsockopt(zmq.IPV6, 1)
    if curve_keys is not None:
        use_curve(socket, curve_keys)
    return socket


def _destroy(socket: zmq.Socket[bytes], linger_ms: int) -> None:
    """Closes the socket, its monitor and its context."""
    with socket.get_monitor_socket():
        socket.disable_monitor()
    # If a signal interrupts this, pyzmq abandons the context with a thread and five descriptors.
    former_mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        socket.context.destroy(linger_ms)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, former_mask)


def _readable(socket: zmq.Socket[bytes]) -> int:
    return socket.getsockopt(_EVENTS) & _POLLIN  # type: ignore[operator]
