"""A TCP proxy in front of each member, which applies a case's faults to every frame.

Each connection also has its own protocol checker (`Referee`).

The proxy is not a ZeroMQ peer, because a ROUTER can't cut one connection. It relays the handshake
unchanged, and only finds the boundaries of frames (https://rfc.zeromq.org/spec/23): after a
greeting of 64 bytes, each frame is a byte of flags, a big-endian length and a body.
It joins the pieces of a long message before the faults see it, and splits it again afterwards.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from time import monotonic

from kvnode.base.wire.protocol import Opcode
from kvnode.conformance import frames
from kvnode.conformance.frames import Frame, RequestItem
from kvnode.conformance.referee import Referee, WriteAttempts
from kvnode.conformance.rules import Rule, Violation
from kvnode.conformance.transcript import Transcript
from kvnode.server.dev import HOST

GREETING_BYTES = 64
# The flags of a ZeroMQ frame.
MORE = 1
LONG = 2
COMMAND = 4


class ProxiedConnection:
    """One connection of the binding to the member with the index `member`.

    Each piece takes `piece_seconds` to pass.
    """

    gateway: asyncio.StreamWriter

    def __init__(
        self,
        number: int,
        member: int,
        binding: asyncio.StreamWriter,
        referee: Referee,
        transcript: Transcript,
        piece_seconds: float,
    ) -> None:
        self.number = number
        self.member = member
        self.binding = binding
        self.referee = referee
        self.transcript = transcript
        self.piece_seconds = piece_seconds
        self.opened_at = monotonic()
        self._unwritten: deque[bytes] = deque()

    @property
    def closed(self) -> bool:
        return self.binding.is_closing()

    async def connect_to_member(self, port: int) -> asyncio.StreamReader:
        """Returns the stream of the member's responses. Errors: OSError."""
        responses, self.gateway = await asyncio.open_connection(HOST, port)
        return responses

    def deliver(self, frame: Frame) -> None:
        """Sends a frame to the binding, unless the connection is closed."""
        if not self.closed:
            self.referee.on_delivered(frame)
            self.record("got", frame)
            idle = not self._unwritten
            self._unwritten += frames.split(frame.encode())
            if idle:
                self._write()

    def _write(self) -> None:
        while self._unwritten and not self.closed:
            self.binding.write(_framed(self._unwritten.popleft()))
            if self._unwritten and self.piece_seconds:
                asyncio.get_running_loop().call_later(self.piece_seconds, self._write)
                return

    def forward(self, frame: Frame) -> None:
        """Sends a frame to the member, unless the connection is closed."""
        if not self.gateway.is_closing():
            self.gateway.writelines(map(_framed, frames.split(frame.encode())))

    def cut(self, by: str = "the proxy") -> None:
        if not self.closed:
            self.transcript.add(f"#{self.number} closed", f"by {by}")
            self.binding.close()

    def record(self, verb: str, frame: Frame) -> None:
        heartbeat = frame.opcode in (Opcode.PING, Opcode.PONG, Opcode.RECEIVING)
        self.transcript.add(f"#{self.number} {verb}", frame.summary(), routine=heartbeat)


@dataclass
class Message:
    """A frame that is passing through the proxy. A fault may change `frame` and set `withheld`."""

    connection: ProxiedConnection
    frame: Frame
    from_binding: bool
    withheld: bool = False


Fault = Callable[[Message], object]


class Proxy:
    """`faults` are applied in order, until one withholds the message."""

    def __init__(self, transcript: Transcript) -> None:
        self.transcript = transcript
        self.faults: list[Fault] = []
        self.piece_seconds = 0.0
        self.connections: list[ProxiedConnection] = []
        self.sent: list[Message] = []
        """What the binding has sent, before any fault."""
        self.listeners: list[asyncio.Server] = []
        self.endpoints: list[str] = []
        self.writes: dict[bytes, WriteAttempts] = {}
        self.may_give_up: Callable[[RequestItem], bool] = lambda _: False

    def slow_down(self, piece_seconds: float) -> None:
        """On the connections that are opened later, each piece takes this long to pass."""
        self.piece_seconds = piece_seconds

    def allow_giving_up(self, may_give_up: Callable[[RequestItem], bool]) -> None:
        """Selects the writes that the binding may count as seen without a response."""
        self.may_give_up = may_give_up

    async def listen(self, member_ports: list[int]) -> None:
        for member, port in enumerate(member_ports):
            listener = await asyncio.start_server(partial(self._accept, member, port), HOST, 0)
            self.listeners.append(listener)
            self.endpoints.append(f"tcp://{HOST}:{listener.sockets[0].getsockname()[1]}")

    def cut(self) -> None:
        """Cuts all connections."""
        for connection in self.connections:
            connection.cut()

    def close(self) -> None:
        for listener in self.listeners:
            listener.close()
        for connection in self.connections:
            connection.binding.close()

    def _accept(
        self, member: int, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        number = len(self.connections) + 1
        referee = Referee(self.writes, lambda request: self.may_give_up(request))
        connection = ProxiedConnection(
            number, member, writer, referee, self.transcript, self.piece_seconds
        )
        self.connections.append(connection)
        self.transcript.add(f"#{number} opened", f"to member {member + 1}")
        self.transcript.start(self._relay_binding(connection, reader, port))

    async def _relay_binding(
        self, connection: ProxiedConnection, binding: asyncio.StreamReader, port: int
    ) -> None:
        try:
            responses = await connection.connect_to_member(port)
        except OSError:
            connection.cut("the member")
            return
        self.transcript.start(self._relay_gateway(connection, responses))
        try:
            async for frame in _read_frames(binding, connection.gateway):
                if frame is None:
                    connection.deliver(Frame(Opcode.RECEIVING))
                    await asyncio.sleep(connection.piece_seconds)
                    continue
                connection.record("sent", frame)
                connection.referee.check(frame)
                self.sent.append(Message(connection, frame, from_binding=True))
                message = Message(connection, deepcopy(frame), from_binding=True)
                if self._apply_faults(message):
                    connection.forward(message.frame)
            connection.cut("the binding")
        finally:
            connection.gateway.close()

    async def _relay_gateway(
        self, connection: ProxiedConnection, gateway: asyncio.StreamReader
    ) -> None:
        async for frame in _read_frames(gateway, connection.binding):
            if frame is None:
                continue
            for response in frame.responses:
                if request := connection.referee.pending.get(response.id):
                    response.kind = request.kind
            message = Message(connection, frame, from_binding=False)
            if not connection.closed and self._apply_faults(message):
                connection.deliver(frame)
        connection.cut("the member")

    def _apply_faults(self, message: Message) -> bool:
        """Returns False if a fault has withheld the message."""
        for fault in self.faults:
            fault(message)
            if message.withheld:
                if message.frame.items or message.frame.opcode != Opcode.RESPONSES:
                    message.connection.record("held", message.frame)
                return False
        return True


async def _read_frames(
    source: asyncio.StreamReader, target: asyncio.StreamWriter
) -> AsyncIterator[Frame | None]:
    """Yields frames until the connection ends, and None for each piece that is not the last.

    ZeroMQ's own traffic goes straight to `target`.
    """
    decoder = frames.FrameDecoder()
    with suppress(OSError, asyncio.IncompleteReadError):
        left = GREETING_BYTES
        while left and (part := await source.read(left)):  # The peers send parts alternately.
            target.write(part)
            left -= len(part)
        parts = []
        while True:
            (flags,) = await source.readexactly(1)
            size = int.from_bytes(await source.readexactly(8 if flags & LONG else 1))
            data = await source.readexactly(size)
            if flags & COMMAND:
                target.write(_framed(data, COMMAND))
            elif flags & MORE:
                parts.append(data)
            elif parts:
                actual = "\nthen a frame of ".join(map(frames.dump, [*parts, data]))
                raise Violation(
                    Rule.ONE_FRAME,
                    "from a DEALER socket, one frame of " + frames.dump(b"".join([*parts, data])),
                    f"a frame of {actual}",
                )
            else:
                yield decoder.add(data)


def _framed(data: bytes, flags: int = 0) -> bytes:
    if len(data) > 255:
        return bytes([flags | LONG]) + len(data).to_bytes(8) + data
    return bytes([flags, len(data)]) + data
