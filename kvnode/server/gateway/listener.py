"""The ports for etcd clients: gRPC and HTTP, with or without TLS.

The listener accepts connections on the supervisor's sockets and inspects their first bytes. HTTP/2
goes to `_core/http2/h2` and HTTP/1.1 to `api/httpwire`. As in etcd, HTTP/2 requests that are not
gRPC calls are served only with TLS. Callers: server/gateway/gateway, httpsite.

Invariants:
  1. No client is accepted before the gateway's session is open, except to be refused in quarantine.
  2. All HTTP/2 reads share one buffer, so nothing may keep a reference to it.
  3. The output of a turn is sent with one write per connection.
  4. The data queued ahead of a small response is bounded: one turn's write in h2, WRITE_HIGH in the
     transport, and UNSENT_BYTES in the kernel.
  5. When the certificate files change, each socket gets a new server before the old one closes. No
     connection is refused, and existing connections stay open.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from kvnode._core.http2.h2 import Connection, Http2
from kvnode._core.shared.connection_errors import log
from kvnode.base.peercert import named_user
from kvnode.base.ports import has_tls

if TYPE_CHECKING:
    from kvnode.net.certificates import Certificates

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
WRITE_HIGH = 131072
WRITE_LOW = 32768
UNSENT_BYTES = 131072
TICK_SECONDS = 0.02
FIRST_BYTES_SECONDS = 20.0
HANDSHAKE_SECONDS = 10.0
BACKLOG = 4096
TCP_NOTSENT_LOWAT = 25
KEEPALIVE_SECONDS = 15
FILES_SECONDS = 1.0

Http1 = Callable[[asyncio.Transport, bytes], None]
"""Takes over a connection, given its transport and the bytes already read."""


def no_http1(transport: asyncio.Transport, first: bytes) -> None:
    """Refuse HTTP/1.1 on a port that serves only gRPC."""
    transport.write(b"HTTP/1.1 505 HTTP Version Not Supported\r\nConnection: close\r\n"
                    b"Content-Length: 0\r\n\r\n")
    transport.close()


class Port(NamedTuple):
    sock: socket.socket
    certificates: Certificates | None
    """None for a port without TLS."""
    http1_only: Http1 | None
    """If set, it gets all connections, and the port does not serve HTTP/2."""


class ProtocolSniffer(asyncio.BufferedProtocol):
    """Handles a new connection until its first bytes reveal the protocol."""

    def __init__(self, listener: ClientListener, port: Port) -> None:
        self.listener = listener
        self.port = port
        self.first = b""

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.timer = self.listener.loop.call_later(FIRST_BYTES_SECONDS, transport.abort)
        self.listener.sniffing.add(self)
        tls = self.port.certificates
        if tls and (why := tls.rejection(transport.get_extra_info("ssl_object"))):
            peer = transport.get_extra_info("peername")
            log.warning("a client was refused: %s", why, extra={"fields": {"remote-addr": peer}})
            transport.abort()

    def get_buffer(self, sizehint: int) -> bytearray:
        return self.listener.http2.buffer

    def buffer_updated(self, nbytes: int) -> None:
        listener, port, transport = self.listener, self.port, self.transport
        self.first += listener.http2.buffer[:nbytes]
        http2 = port.http1_only is None and PREFACE.startswith(self.first[: len(PREFACE)])
        if http2 and len(self.first) < len(PREFACE):
            return
        self.connection_lost(None)      # the next protocol takes over
        if not http2:
            (port.http1_only or listener.http1)(transport, self.first)
            return
        transport.set_write_buffer_limits(WRITE_HIGH, WRITE_LOW)
        tls, certificate = port.certificates, transport.get_extra_info("peercert")
        user = named_user(tls.options.cert_auth, certificate) if tls else ""
        connection = Connection(listener.http2, transport, web=bool(tls), name=user.encode())
        transport.set_protocol(connection)
        connection.received(self.first)

    def connection_lost(self, error: Exception | None) -> None:
        if self in self.listener.sniffing:      # it is not if the TLS handshake failed
            self.listener.sniffing.remove(self)
            self.timer.cancel()


class ClientListener:
    """The gRPC and HTTP ports of one process. The owner must flush `http2` on its `on_work`."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, http2: Http2, http1: Http1 = no_http1,
        certificates: Certificates | None = None,
    ) -> None:
        self.loop = loop
        self.http2 = http2
        self.http1 = http1
        self.certificates = certificates
        self.sniffing: set[ProtocolSniffer] = set()
        self.servers: list[tuple[Port, Any]] = []
        self.files_task: asyncio.Task[None] | None = None

    async def listen_all(self, urls: dict[str, list[int]], http1_only: Http1 | None = None) -> None:
        """Accept connections on the listening descriptors of each URL."""
        for url, descriptors in urls.items():
            for descriptor in descriptors:
                await self.listen(socket.socket(fileno=descriptor), has_tls(url), http1_only)

    async def listen(
        self, sock: socket.socket, tls: bool = False, http1_only: Http1 | None = None
    ) -> None:
        """Accept connections on a socket that is already listening."""
        assert self.certificates is not None or not tls
        if sock.family != socket.AF_UNIX:
            # Accepted sockets inherit these options.
            sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, UNSENT_BYTES)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_SECONDS)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_SECONDS)
        port = Port(sock, self.certificates if tls else None, http1_only)
        self.servers.append((port, await self._serve(port)))

    async def _serve(self, port: Port) -> Any:
        """Start a server on a duplicate of the socket, so that closing it leaves the port open."""
        sock, context = port.sock.dup(), None
        if port.certificates is not None:
            context = port.certificates.http1 if port.http1_only else port.certificates.context
        unix = sock.family == socket.AF_UNIX
        serve = self.loop.create_unix_server if unix else self.loop.create_server
        return await serve(  # type: ignore[operator]
            lambda: ProtocolSniffer(self, port),
            sock=sock,
            backlog=BACKLOG,
            ssl=context,
            ssl_handshake_timeout=HANDSHAKE_SECONDS if context else None,
        )

    async def watch_files(self, certificates: Certificates) -> None:
        """Switch the TLS ports to new certificates whenever the files change."""
        while True:
            certificates.warn()
            await asyncio.sleep(FILES_SECONDS)
            if certificates.renew():
                for at, (port, server) in enumerate(self.servers):
                    if port.certificates is not None:
                        self.servers[at] = port, await self._serve(port)
                        server.close()

    def start(self) -> None:
        """Start the timers for deadlines, keep-alive pings and certificate files."""
        self.tick()
        if self.certificates is not None:
            self.files_task = self.loop.create_task(self.watch_files(self.certificates))

    def tick(self) -> None:
        self.http2.tick()
        self.loop.call_later(TICK_SECONDS, self.tick)

    def drain(self) -> None:
        """Stop accepting connections. `http2.drain` closes the established ones."""
        if self.files_task is not None:
            self.files_task.cancel()
        for port, server in self.servers:
            server.close()
            port.sock.close()
        self.servers.clear()
        for sniffer in self.sniffing:
            sniffer.transport.abort()
