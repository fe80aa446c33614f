"""An HTTP/2 client, built on the PyPI package `h2`, that drives an Http2 without a socket.

`Pair` moves bytes between the two and collects each stream's response in an `Answer`. `Server` is
an Http2 with echo methods and a manual clock. `Client` is a Pair that uses a real socket.
"""

import select
import socket
import ssl
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.settings

from kvnode.config.memory_plan import GatewayBudget
from kvnode.server.gateway.grpc.connection import Connection, Http2
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from tests.ext.echo_calls import CHAT, ECHO, FLOOD, LONG, SHARED, EchoMethods
from tests.support.servers.authority import client_context

START = 1_000_000_000
SECOND = 1_000_000
FRAME_BYTES = 16384
SETTINGS_FRAME = bytes.fromhex("000000040000000000")


def message(data: bytes, flag: int = 0) -> bytes:
    """Adds the gRPC length prefix to a message."""
    return struct.pack(">BI", flag, len(data)) + data


@dataclass
class Answer:
    """Everything that the client has received on one stream."""

    interim_statuses: list[str] = field(default_factory=list)
    headers: dict[str, str] = field(default_factory=dict)
    trailers: dict[str, str] = field(default_factory=dict)
    data: bytearray = field(default_factory=bytearray)
    ended: bool = False
    reset: int | None = None

    @property
    def over(self) -> bool:
        """Whether the stream has ended or was reset."""
        return self.ended or self.reset is not None

    @property
    def messages(self) -> list[bytes]:
        out, at = [], 0
        while at + 5 <= len(self.data):
            (n,) = struct.unpack_from(">I", self.data, at + 1)
            if at + 5 + n > len(self.data):
                break
            out.append(bytes(self.data[at + 5 : at + 5 + n]))
            at += 5 + n
        return out

    @property
    def status(self) -> int | None:
        got = {**self.headers, **self.trailers}.get("grpc-status")
        return None if got is None else int(got)

    @property
    def text(self) -> str:
        return {**self.headers, **self.trailers}.get("grpc-message", "")


class Transport:
    """A fake transport that records what Http2 writes."""

    def __init__(self) -> None:
        self.written: list[bytes] = []
        self.total = 0
        self.closed = False
        self.reading = True

    def write(self, data: bytes) -> None:
        self.written.append(data)
        self.total += len(data)

    def close(self) -> None:
        self.closed = True

    abort = close

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True


class Pair:
    """One connection between a client and `server`."""

    def __init__(
        self, server: Http2 | Remote, ack_data: bool = True, window: int = 65535, **options: Any
    ) -> None:
        self.server = server
        self.ack_data = ack_data
        config = h2.config.H2Configuration(
            client_side=True,
            header_encoding="utf-8",
            validate_outbound_headers=False,
            normalize_outbound_headers=False,
        )
        self.client = h2.connection.H2Connection(config)
        if window != 65535:
            self.client.local_settings = h2.settings.Settings(
                client=True, initial_values={h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: window}
            )
        self.transport = Transport()
        self.answers: dict[int, Answer] = {}
        self.events: list[h2.events.Event] = []
        self.goaway: tuple[int, bytes | None] | None = None
        self.connection: Any = (
            server.attach(self.transport)
            if isinstance(server, Remote)
            else Connection(server, self.transport, **options)  # type: ignore[arg-type]
        )
        self.client.initiate_connection()
        self.run()

    def give(self, data: bytes) -> None:
        """Passes raw bytes to the server."""
        self.connection.received(data)

    def take(self) -> bytes:
        """Returns the bytes that the server has written since the last call."""
        data = b"".join(self.transport.written)
        self.transport.written.clear()
        return data

    def run(self, rounds: int = 1000) -> None:
        """Exchanges bytes until neither side has more to send."""
        for _ in range(rounds):
            data = self.client.data_to_send()
            if data:
                self.give(data)
            self.server.flush()
            if not isinstance(self.server, Remote):
                self.server.check()
                self.server.accounts.check()
            came = self.take()
            if came:
                self.on_bytes(came)
            if not data and not came:
                return

    def on_bytes(self, data: bytes) -> None:
        for event in self.client.receive_data(data):
            self.events.append(event)
            if isinstance(event, h2.events.ConnectionTerminated):
                self.goaway = (event.error_code, event.additional_data)
            stream = getattr(event, "stream_id", None)
            if not stream:
                continue
            answer = self.answers.setdefault(stream, Answer())
            if isinstance(event, h2.events.ResponseReceived):
                answer.headers = dict(event.headers)
            elif isinstance(event, h2.events.InformationalResponseReceived):
                answer.interim_statuses.append(dict(event.headers)[":status"])
            elif isinstance(event, h2.events.TrailersReceived):
                answer.trailers = dict(event.headers)
            elif isinstance(event, h2.events.DataReceived):
                answer.data += event.data
                if self.ack_data and event.flow_controlled_length:
                    self.client.acknowledge_received_data(event.flow_controlled_length, stream)
            elif isinstance(event, h2.events.StreamEnded):
                answer.ended = True
            elif isinstance(event, h2.events.StreamReset):
                answer.reset = event.error_code

    def open(self, path: str, *more: tuple[str, str], end: bool = False, **replace: str) -> int:
        """Sends the headers of a call and returns its stream id."""
        stream = self.client.get_next_available_stream_id()
        headers = {
            ":method": "POST",
            ":scheme": "http",
            ":path": path,
            ":authority": "test",
            "content-type": "application/grpc",
            "te": "trailers",
        }
        for name, value in replace.items():
            headers[{"method": ":method"}.get(name, name.replace("_", "-"))] = value
        fields = [(n, v) for n, v in headers.items() if v != ""] + list(more)
        self.client.send_headers(stream, fields, end_stream=end)
        self.answers[stream] = Answer()
        return stream

    def send(self, stream: int, data: bytes, end: bool = False) -> None:
        """Sends data on a stream, within the flow-control windows."""
        answer = self.answers[stream]
        while data:
            if answer.over:
                return
            n = min(
                len(data),
                self.client.local_flow_control_window(stream),
                self.client.max_outbound_frame_size,
            )
            if n < len(data):
                self.run()
                n = min(n, len(data))
                if answer.over:
                    return
            assert n, "the flow-control window is exhausted"
            self.client.send_data(stream, data[:n])
            data = data[n:]
        if end:
            self.client.end_stream(stream)

    def call(self, path: str, body: bytes, *more: tuple[str, str], **replace: str) -> Answer:
        """Makes a unary call with this raw body and returns the response."""
        stream = self.open(path, *more, **replace)
        self.send(stream, body)
        answer = self.answers[stream]
        if not answer.over:
            self.client.end_stream(stream)
        self.run()
        return self.answers[stream]


class Remote:
    """Adapts a socket to the server interface that Pair expects."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        sock.setblocking(False)

    def attach(self, transport: Transport) -> Remote:
        self.transport = transport
        return self

    def received(self, data: bytes) -> None:
        while data:
            try:
                data = data[self.sock.send(data) :]
            except BlockingIOError, ssl.SSLWantWriteError, ssl.SSLWantReadError:
                select.select([], [self.sock], [], 20)

    def flush(self) -> None:
        """Reads all bytes that have arrived."""
        try:
            while data := self.sock.recv(65536):
                self.transport.write(data)
        except BlockingIOError, ssl.SSLWantReadError:
            return
        self.transport.closed = True


class Client(Pair):
    """A connection to a server on 127.0.0.1, over TLS if there is a certificate to trust."""

    def __init__(self, port: int, cafile: Path | None = None, **options: Any) -> None:
        self.sock = socket.create_connection(("127.0.0.1", port), timeout=20)
        if cafile is not None:
            context = client_context(cafile)
            context.set_alpn_protocols(["h2", "http/1.1"])
            self.sock = context.wrap_socket(self.sock, server_hostname="localhost")
            assert self.sock.selected_alpn_protocol() == "h2"  # type: ignore[attr-defined]
        super().__init__(Remote(self.sock), **options)

    def until(self, done: Callable[..., object], *about: object) -> None:
        """Talks to the server until `done(*about)`, for 20 seconds at most."""
        end = time.monotonic() + 20
        self.run()
        while not done(*about):
            assert time.monotonic() < end and not self.transport.closed, self.answers
            select.select([self.sock], [], [], 1)
            self.run()

    def send(self, stream: int, data: bytes, end: bool = False) -> None:
        """Sends data on a stream. Stops early if the response is already complete."""
        answer = self.answers[stream]
        window = self.client.local_flow_control_window
        for at in range(0, len(data), FRAME_BYTES):
            chunk = data[at : at + FRAME_BYTES]
            self.until(lambda n: answer.over or window(stream) >= n, len(chunk))
            if answer.over:
                return
            self.client.send_data(stream, chunk)
        if end:
            self.client.end_stream(stream)

    def ask(self, method: str, target: str, body: bytes | None = None, **headers: str) -> Answer:
        """Sends a plain HTTP request, not a gRPC call, and returns the response."""
        replace = {"te": "", "content_type": "", "method": method, **headers}
        stream = self.open(target, end=body is None, **replace)
        if body is not None:
            self.send(stream, body, end=True)
        answer = self.answers[stream]
        self.until(lambda: answer.over)
        return answer


class Server:
    """An Http2 with echo methods that record their upcalls in `log`."""

    def __init__(self, **options: Any) -> None:
        options.setdefault("accounts", MemoryAccounts(GatewayBudget()))
        self.http2 = Http2(**options)
        self.http2.set_clock(START)
        self.now = START
        self.log: list[tuple[str, int, int]] = []
        methods = EchoMethods(self.http2, self.log)
        self.http2.routes.add(b"/t.T/Echo", methods, ECHO)
        self.http2.routes.add(b"/t.T/Chat", methods, CHAT, True, True)
        self.http2.routes.add(b"/t.T/Long", methods, LONG, False, True)
        self.http2.routes.add(b"/t.T/Flood", methods, FLOOD, False, True)
        self.http2.routes.add(b"/t.T/Shared", methods, SHARED, True, True)

    def later(self, us: int) -> None:
        """Advances the clock by `us` microseconds, ticking periodically like the gateway."""
        end = self.now + us
        while self.now < end:
            self.now = min(end, self.now + max(10_000, us // 50))
            self.http2.set_clock(self.now)
            self.http2.tick()
        self.http2.flush()

    def upcalls(self) -> list[str]:
        return [what for what, _, _ in self.log]
