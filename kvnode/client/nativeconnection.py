"""A native-protocol connection to one endpoint.

It sends and delivers whole messages and detects a lost connection. It knows nothing about requests.
Caller: `nativelink`, which opens a new connection after any failure.

This module speaks ZMTP itself, because a single put takes a quarter less time without libzmq's I/O
thread. For ports that require CURVE keys, `curveconnection` offers the same interface over libzmq.

Invariants:
  1. A message is one frame. Messages are delivered whole and in order.
  2. Nothing is delivered after `on_lost`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from kvnode.base.errors import DecodeError
from kvnode.client.connection import Connection, dial
from kvnode.client.endpoints import Endpoint
from kvnode.client.link import ConnectionLost
from kvnode.client.loop import Loop
from kvnode.net import zmtp


class NativeConnection(Connection):
    """Calls `on_message` for each message, and `on_lost` at most once."""

    def __init__(
        self, loop: Loop, endpoint: Endpoint,
        on_message: Callable[[bytes], None], on_lost: Callable[[ConnectionLost], None],
    ) -> None:
        super().__init__(loop, endpoint)
        self.last_sent = loop.time()
        self._on_message = on_message
        self._on_lost = on_lost
        self._unsent = zmtp.OPENING
        self._output: deque[bytes] = deque()
        self._input = bytearray()
        self._connected = False
        self._got_greeting = False
        self._got_ready = False             # messages must wait for the server's READY
        self._opening = loop.create_task(self._open(endpoint))

    async def _open(self, endpoint: Endpoint) -> None:
        try:
            self._socket = await dial(self._loop, endpoint)
        except OSError as error:
            self._fail(f"cannot connect: {error.strerror or error}")
            return
        self._connected = True
        self._loop.add_reader(self._socket.fileno(), self.read)
        self._flush()

    def send(self, message: bytes) -> bool:
        """Sends or queues a message. Unlike a CurveConnection, it always returns True."""
        self.last_sent = self._loop.time()
        self._output.append(zmtp.frame(len(message)) + message)
        self._flush()
        return True

    def close(self, goodbye: bytes = b"") -> None:
        """Sends `goodbye` if the socket accepts it at once, then closes. Idempotent."""
        if goodbye:
            self.send(goodbye)
        self._opening.cancel()
        self._close_socket("closed")

    def _next_output(self) -> bytes:
        return self._output.popleft() if self._output and self._got_ready else b""

    def _on_data(self, data: memoryview) -> None:
        self._input += data
        try:
            self._deliver_frames(self._input)
        except DecodeError as error:
            self._fail(str(error))

    def _deliver_frames(self, data: bytearray) -> None:
        """Removes and handles the complete frames at the start of `data`. Errors: DecodeError."""
        if not self._got_greeting:
            if len(data) < len(zmtp.GREETING):
                return
            zmtp.check_greeting(bytes(data))
            self._got_greeting = True
            del data[: len(zmtp.GREETING)]
        while len(data) >= 2 and not self.close_reason:
            flags, start, end = data[0], 2, 2 + data[1]
            if flags & zmtp.LONG:
                start, end = 9, 9 + int.from_bytes(data[1:9], "big")
            if len(data) < end:     # also true if the length itself is incomplete
                return
            body = memoryview(data)[start:end].tobytes()
            del data[:end]
            if flags & zmtp.COMMAND:
                if not body.startswith(b"\x05READY"):
                    raise DecodeError("the connection was refused")
                self._got_ready = True
                self._flush()
            elif flags & zmtp.MORE:
                raise DecodeError("the native protocol does not allow messages of several frames")
            else:
                self._on_message(body)

    def _on_write_error(self, reason: str) -> None:
        # The caller of `send` does not expect `on_lost` before `send` returns.
        self._loop.call_soon(self._fail, reason)

    def _fail(self, reason: str) -> None:
        if not self.close_reason:
            if self._connected and not self._got_ready:
                # A CURVE port may reset the connection before its greeting names the mechanism.
                reason += " (the handshake without CURVE keys failed)"
            self.close()
            self._on_lost(ConnectionLost(f"{self.endpoint}: {reason}"))
