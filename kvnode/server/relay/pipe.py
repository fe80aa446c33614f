"""Copies bytes in both directions between libzmq's socket and a member's TLS connection.

ZeroMQ has no TLS. So consensus talks to the relay process over Unix sockets, and the relay joins
each of them to a TLS connection by a `Pipe`.

Invariants:
  1. When one end closes, the earlier bytes are delivered and the other end is closed.
  2. An end is not read while the other can't write, so a pipe holds about one read per direction.
  3. An end that takes no bytes is closed after STALL_SECONDS, or LINGER_SECONDS if the other has
     closed.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Any, cast

from kvnode.net.tls.handshake import TlsHandshake
from kvnode.net.tls.tls_transport import TlsTransport

LINGER_SECONDS = 5.0
STALL_SECONDS = 30.0


class _PipeEnd:
    """An asyncio protocol that writes what it reads to the other end. The first end waits until the
    second is connected."""

    def __init__(self, other: _PipeEnd | None = None) -> None:
        self.other = other or self  # the first end points to itself until the second connects
        self.loop = asyncio.get_running_loop()
        self.closed: asyncio.Event = asyncio.Event()
        self.timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: Any) -> None:
        self.transport: asyncio.Transport = transport
        if self.other is self:
            transport.pause_reading()
        elif self.other.transport.is_closing():
            transport.close()
        else:
            self.other.attach(self)

    def attach(self, other: _PipeEnd) -> None:
        """Starts reading from the first end, because the second one is connected."""
        self.other = other
        self.transport.resume_reading()

    def detach(self) -> None:
        """Breaks the cycle of two closed ends, so the TLS session needs no garbage collection."""
        self.other = None  # type: ignore[assignment]

    def data_received(self, data: bytes) -> None:
        if not self.other.transport.is_closing():
            self.other.transport.write(data)

    def pause_writing(self) -> None:
        self.other.transport.pause_reading()
        self._abort_after(STALL_SECONDS)

    def resume_writing(self) -> None:
        if not self.transport.is_closing():
            self._cancel_abort()
            self.other.transport.resume_reading()

    def eof_received(self) -> None:
        self.other.close()
        self.close()

    def connection_lost(self, error: Exception | None) -> None:
        self._cancel_abort()
        self.closed.set()
        self.other.close()

    def close(self) -> None:
        if not self.transport.is_closing():
            self.transport.close()
            self._abort_after(LINGER_SECONDS)

    def _abort_after(self, seconds: float) -> None:
        self._cancel_abort()
        self.timer = self.loop.call_later(seconds, self.transport.abort)

    def _cancel_abort(self) -> None:
        if self.timer is not None:
            self.timer.cancel()


async def pipe(
    local: socket.socket, remote: socket.socket, handshake: TlsHandshake, buffer: memoryview
) -> None:
    """Copies until both sockets are closed. `handshake` has finished on `remote`.

    `remote` is read into `buffer`, which all pipes of one thread may share.
    """
    loop = asyncio.get_running_loop()
    member = _PipeEnd()
    libzmq = _PipeEnd(member)
    await loop.connect_accepted_socket(lambda: TlsTransport(handshake, member, buffer), remote)
    try:
        await loop.connect_accepted_socket(lambda: cast(asyncio.Protocol, libzmq), local)
        await member.closed.wait()
        await libzmq.closed.wait()
    except BaseException:
        member.transport.abort()
        member.other.transport.abort()
        raise
    member.detach()
