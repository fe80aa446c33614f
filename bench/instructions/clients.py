"""Clients without threads or timers, so that the scheduler decides when they run."""

from __future__ import annotations

import socket
import ssl
import struct
from abc import ABC, abstractmethod
from contextlib import suppress

from h2 import events
from h2.connection import H2Connection
from h2.settings import SettingCodes

from kvnode.base.codes import Kind
from kvnode.base.limits import GIB
from kvnode.net import native
from tests.support.clients import h2_client

WOULD_BLOCK = BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError
BDP_PING = bytes([2, 4, 16, 16, 9, 14, 7, 7])
"""The payload of the ping by which grpc-go estimates the bandwidth-delay product."""
TIMEOUT_US = 3_000_000

# ZMTP 3.0 (https://rfc.zeromq.org/spec/23/). A frame has flags, a size and a body.
LONG_SIZE, COMMAND = 2, 4
GREETING = (b"\xff" + bytes(8) + b"\x7f\x03\x00NULL").ljust(64, b"\0")
READY = b"\x05READY\x0bSocket-Type\0\0\0\x06DEALER"


def connect(port: int, tls: ssl.SSLContext | None = None) -> socket.socket:
    """Returns a non-blocking socket. Its first reads and writes do the TLS handshake."""
    sock = socket.create_connection(("127.0.0.1", port))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setblocking(False)
    if tls:
        return tls.wrap_socket(sock, server_hostname="127.0.0.1", do_handshake_on_connect=False)
    return sock


class Connection(ABC):
    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.in_flight = 0
        self._output = b""

    def exchange(self) -> None:
        """Reads and writes until that would block. Errors: RuntimeError if a request has failed."""
        with suppress(*WOULD_BLOCK):
            while data := self.socket.recv(1 << 16):
                self._on_data(data)
        with suppress(*WOULD_BLOCK):
            while self._output:
                self._output = self._output[self.socket.send(self._output) :]

    @abstractmethod
    def _on_data(self, data: bytes) -> None: ...


class GrpcConnection(Connection):
    """Sends what Go's client sends: a timeout with each call, and pings.

    When data arrives, it sends a window update and a ping, unless its last ping is still
    unacknowledged. No call waits for a ping, so a server may acknowledge it late, or never.
    """

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(sock)
        self._answers: dict[int, h2_client.Answer] = {}
        self._awaits_ping_ack = False
        self._received_bytes = 0  # since the last window update
        self._h2 = H2Connection()
        self._h2.initiate_connection()
        self._h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: GIB})
        self._h2.increment_flow_control_window(GIB)
        self._output = self._h2.data_to_send()

    def call(self, method: str, *requests: bytes, unary: bool = True) -> h2_client.Answer:
        """Starts a call such as "KV/Put". Returns the object that will collect its responses."""
        stream = self._h2.get_next_available_stream_id()
        headers = {
            ":method": "POST",
            ":scheme": "https",
            ":path": f"/etcdserverpb.{method}",
            ":authority": "localhost",
            "content-type": "application/grpc",
            "te": "trailers",
        }
        if unary:
            # Go sends the remaining time, so HPACK can't replace this header with an index.
            headers["grpc-timeout"] = f"{TIMEOUT_US - stream}u"
            self.in_flight += 1
        self._h2.send_headers(stream, list(headers.items()))
        self._h2.send_data(stream, b"".join(map(h2_client.message, requests)), end_stream=unary)
        self._output += self._h2.data_to_send()
        return self._answers.setdefault(stream, h2_client.Answer())

    def _on_data(self, data: bytes) -> None:
        for event in self._h2.receive_data(data):
            match event:
                case events.DataReceived():
                    self._answers[event.stream_id].data += event.data
                    self._received_bytes += event.flow_controlled_length
                    self._maybe_ping()
                case events.PingAckReceived():
                    self._awaits_ping_ack = False
                case events.ResponseReceived() | events.TrailersReceived():
                    if dict(event.headers).get(b"grpc-status", b"0") != b"0":
                        raise RuntimeError(f"a call has failed: {event.headers}")
                case events.StreamEnded():
                    self.in_flight -= 1
        self._output += self._h2.data_to_send()

    def _maybe_ping(self) -> None:
        if self._received_bytes and not self._awaits_ping_ack:
            self._h2.increment_flow_control_window(self._received_bytes)
            self._h2.ping(BDP_PING)
            self._received_bytes = 0
            self._awaits_ping_ack = True


class NativeConnection(Connection):
    """A DEALER with a session. It speaks ZMTP itself, because libzmq would start a thread."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(sock)
        self.in_flight = 1  # the handshake
        self._session = self._sequence = 0
        # With this header, the server's greeting is skipped like an unknown command.
        self._input = bytes([COMMAND, len(GREETING)])
        self._output = GREETING
        self._send_command(READY)

    def call(self, kind: Kind, body: bytes) -> None:
        self._sequence += 1
        request = self._sequence, kind, 0 if kind == Kind.RANGE else self._sequence, body
        oldest = self._sequence - self.in_flight
        self._send(native.encode_requests(self._session, oldest, [request]))
        self.in_flight += 1

    def _send_command(self, body: bytes) -> None:
        self._output += bytes([COMMAND, len(body)]) + body

    def _send(self, message: bytes) -> None:
        for piece in native.split(message):
            self._output += struct.pack(">BQ", LONG_SIZE, len(piece)) + piece

    def _on_data(self, data: bytes) -> None:
        self._input += data
        while self._input:
            flags = self._input[0]
            start = 9 if flags & LONG_SIZE else 2
            end = start + int.from_bytes(self._input[1:start], "big")
            if len(self._input) < end:
                return
            body, self._input = self._input[start:end], self._input[end:]
            if not flags & COMMAND:
                self._on_message(body)
            elif body.startswith(b"\x05READY"):
                hello = native.Hello(native.VERSION, native.VERSION, want_session=True)
                self._send(native.encode_hello(hello))
            elif body.startswith(b"\x04PING"):
                self._send_command(b"\x04PONG")

    def _on_message(self, message: bytes) -> None:
        header = native.decode_header(message)
        match header.opcode:
            case native.Opcode.ERROR:
                raise RuntimeError(f"the connection has failed: {native.decode_error(message)}")
            case native.Opcode.HELLO_OK:
                self._session = native.decode_hello_ok(message).session
                self.in_flight -= 1
            case native.Opcode.RESPONSES:
                for _, code, _, body in native.decode_responses(message, header.items):
                    if code:
                        raise RuntimeError(f"a request has failed with code {code}: {body!r}")
                    self.in_flight -= 1
