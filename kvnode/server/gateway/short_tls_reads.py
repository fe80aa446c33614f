"""Starts TLS on a client's connection, and keeps its input buffers small. Caller: listener.

The loop's TLS protocol reads 256 KiB at a time, also while its application is paused, and never
shrinks its buffers. One large request would cost a connection 900 KiB for as long as it is open.
So `ShortTlsReads` stands between the socket and that protocol, and passes on 16 KiB at a time.
"""

from __future__ import annotations

import asyncio
import socket
from typing import TYPE_CHECKING, Any

from kvnode._core.gateway.memory_accounts import Accounts
from kvnode._core.shared.connection_errors import guarded

if TYPE_CHECKING:
    from ssl import SSLContext

HANDSHAKE_SECONDS = 10.0
READ_BYTES = 16384
EXHAUSTED_READ_BYTES = 256      # the loop reads a socket up to 32 times in a row


class ShortTlsReads(asyncio.BufferedProtocol):
    """The protocol of one socket. It forwards all events to the loop's TLS protocol."""

    def __init__(self, accounts: Accounts) -> None:
        self.accounts = accounts
        self.loop = asyncio.get_running_loop()
        self.tls: Any = None
        self.first_byte = bytearray(1)
        """The loop may read before the TLS protocol exists. That read gets a single byte."""
        self.has_first_byte = False
        self.established = False

    async def accept(
        self, sock: socket.socket, application: asyncio.BaseProtocol, context: SSLContext
    ) -> None:
        """Do the handshake, and connect `application`. Raises OSError."""
        await self.loop.connect_accepted_socket(lambda: self, sock)
        if self.transport.is_closing():
            raise ConnectionResetError
        self.loop.call_soon(guarded(self.step_between, self.transport.abort))
        secure: Any = await self.loop.start_tls(
            self.transport, application, context, server_side=True,
            ssl_handshake_timeout=HANDSHAKE_SECONDS)
        if self.transport.is_closing():
            raise ConnectionResetError
        self.established = True
        secure.set_read_buffer_limits(READ_BYTES + 1)   # the handshake's last read stays below
        application.connection_made(secure)

    def step_between(self) -> None:
        """Take the socket back from the protocol that `start_tls` has installed."""
        self.tls = self.transport.get_protocol()
        self.transport.set_protocol(self)

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def get_buffer(self, sizehint: int) -> Any:
        if self.tls is None:
            return self.first_byte
        if self.has_first_byte:
            self.has_first_byte = False
            self.tls.get_buffer(1)[:1] = self.first_byte
            self.tls.buffer_updated(1)
        size = EXHAUSTED_READ_BYTES if self.accounts.exhausted else READ_BYTES
        return self.tls.get_buffer(size)[:size]

    def buffer_updated(self, nbytes: int) -> None:
        if self.established:
            self.tls.buffer_updated(nbytes)
            return
        # If this read ends the handshake, the application must be connected before the next one.
        self.transport.pause_reading()
        self.accounts.check()
        if self.accounts.exhausted:     # a handshake message can take 128 KiB
            self.transport.abort()
        elif self.tls is None:
            self.has_first_byte = nbytes > 0
        else:
            self.tls.buffer_updated(nbytes)
            self.loop.call_soon(self.transport.resume_reading)

    def eof_received(self) -> Any:
        return self.tls and self.tls.eof_received()

    def pause_writing(self) -> None:
        self.tls.pause_writing()

    def resume_writing(self) -> None:
        self.tls.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        tls, self.tls = self.tls, None
        if tls is not None:
            tls.connection_lost(error)
