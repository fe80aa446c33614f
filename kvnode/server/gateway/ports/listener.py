"""Accepts the connections of all clients, on the supervisor's sockets.

The ports for etcd clients serve gRPC and HTTP, with or without TLS. There the listener inspects a
connection's first bytes. HTTP/2 goes to `grpc/connection` and HTTP/1.1 to `http/server`.
As in etcd, HTTP/2 requests that are not gRPC calls are served only with TLS. A connection to the
native port goes to `native/connector`.

The gateway needs its own session before it accepts writes (`member/readiness`). That session can't
open during a quarantine.

Invariants:
  1. No client is accepted before the gateway's session is open, except to be refused in quarantine.
     The metrics port accepts connections from the start.
  2. All HTTP/2 reads share one buffer, so nothing may keep a reference to it.
  3. The output of a turn is sent with one write per connection.
  4. The data queued ahead of a small response is bounded: one turn's write in the transport, and
     UNSENT_BYTES in the kernel. The transport pauses as soon as it holds data, which is charged.
  5. A connection is charged from the moment it is accepted. While the accounts can't make room for
     another, new ones wait in the kernel's accept queue. The metrics port accepts them anyway.
  6. New certificate files apply to new connections. Existing ones stay open.
"""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

from kvnode._core.shared.connection_errors import log
from kvnode._core.shared.refusals import report_ended_client
from kvnode.base.connections.authors import author_of
from kvnode.base.connections.peer_certificate import common_name, named_user
from kvnode.base.connections.ports import has_tls
from kvnode.base.connections.source_address import address_of, host_of
from kvnode.base.limits import (
    CONNECTION_BYTES,
    NATIVE_CONNECTION_FILES,
    RESERVED_CONNECTIONS,
    TLS_CONNECTION_BYTES,
)
from kvnode.base.system.repeats import Repeats
from kvnode.net.listening_sockets import peek
from kvnode.server.gateway.context.turns import QUIET_SECONDS, seconds_to_next
from kvnode.server.gateway.grpc.connection import Connection, Http2
from kvnode.server.gateway.handlers.calls import spawn
from kvnode.server.gateway.memory.accounts import AccountHolder
from kvnode.server.gateway.memory.connection_loan import ConnectionLoan
from kvnode.server.gateway.native.connector import RouterConnector
from kvnode.server.gateway.ports.balancer import DEFER_SECONDS, ConnectionBalancer

if TYPE_CHECKING:
    from kvnode.net.tls.certificates import Certificates
    from kvnode.net.tls.handshake import HandshakeThreads

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
UNSENT_BYTES = 131072
FIRST_BYTES_SECONDS = 20.0
ACCEPT_MAX = 64
ACCEPT_PAUSE_SECONDS = 0.1
TCP_NOTSENT_LOWAT = 25
KEEPALIVE_SECONDS = 15
FILES_SECONDS = 1.0
BURST_RECORD_BYTES = 4096
"""In a connection storm, TLS connections read and write this much at a time. That saves each up to
32 KiB in OpenSSL, but a large message takes 2.4 times as long to encrypt."""

Http1Handler = Callable[[asyncio.Transport, bytes], None]
"""Takes over a connection, given its transport and the bytes already read."""


def no_http1(transport: asyncio.Transport, first: bytes) -> None:
    """Refuse HTTP/1.1 on a port that serves only gRPC."""
    transport.write(
        b"HTTP/1.1 505 HTTP Version Not Supported\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
    )
    transport.close()


class ListeningPort(NamedTuple):
    sock: socket.socket
    certificates: Certificates | None = None
    """None for a port without TLS."""
    http1_only: Http1Handler | None = None
    """If set, it gets all connections, and the port does not serve HTTP/2."""
    has_reserve: bool = False
    """It accepts RESERVED_CONNECTIONS even if the gateway is full. The metrics port does."""
    is_native: bool = False


def shut_down(sock: socket.socket) -> None:
    """End a connection. Whoever reads the socket notices that, and closes it."""
    with suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


class ProtocolSniffer(asyncio.BufferedProtocol):
    """Handles a new connection until its first bytes reveal the protocol."""

    def __init__(self, listener: ClientListener, port: ListeningPort, sock: socket.socket) -> None:
        self.listener = listener
        self.port = port
        self.sock = sock
        self.first_bytes = b""
        cost = TLS_CONNECTION_BYTES if port.certificates else CONNECTION_BYTES
        self.holder = AccountHolder(listener.http2.accounts, self.abort, cost, self._end_if_idle)
        self.in_handshake = False
        self.peer = None
        with suppress(OSError):
            self.peer = sock.getpeername()
            self.holder.set_peer(self.peer)
            self.holder.count_as_client(self.peer, is_connection=True)
        self.timer: asyncio.TimerHandle | None = None
        listener.sniffers.add(self)

    async def connect(self) -> None:
        """Create the transport, after the TLS handshake if the port has one."""
        certificates = self.port.certificates
        try:
            protocol = self if certificates is None else await self._start_tls(certificates)
            await self.listener.loop.connect_accepted_socket(lambda: protocol, self.sock)
        except BaseException as error:
            self._release()
            self.sock.close()
            if not isinstance(error, OSError):
                raise

    async def _start_tls(self, certificates: Certificates) -> asyncio.BaseProtocol:
        """Run the handshake, and return the protocol for the socket. Raises OSError."""
        # A node without TLS does not load OpenSSL.
        from kvnode.net.tls.handshake import CertificateError, TlsError, TlsHandshake, linger
        from kvnode.net.tls.tls_transport import RECORD_BYTES, TlsTransport

        handshake = TlsHandshake(
            certificates.http1 if self.port.http1_only else certificates.context
        )
        self.sock.setblocking(False)
        try:
            await handshake.run(self.sock, self.listener.handshake_threads, self._check_memory)
            certificates.check_allowed(handshake)
        except TimeoutError:
            report_ended_client("its TLS handshake took too long", self.holder.remote)
            raise
        except TlsError as error:
            is_refused = isinstance(error, CertificateError)
            if is_refused and self.listener.refusals.should_log(host_of(self.peer), str(error)):
                fields = {"remote-addr": address_of(self.peer)}
                log.warning("a client was refused: %s", error, extra={"fields": fields})
            await linger(self.sock)
            raise
        accounts = self.holder.accounts
        is_in_burst = accounts.fixed_bytes > accounts.budget.many_connections
        record_bytes = BURST_RECORD_BYTES if is_in_burst else RECORD_BYTES
        buffer = self.listener.http2.short_buffer[:record_bytes]
        return TlsTransport(handshake, self, buffer, record_bytes, accounts)

    def _check_memory(self) -> None:
        """Note that the client's handshake is under way, and end it at the memory limit."""
        self.in_handshake = True
        self.holder.accounts.maybe_measure()
        is_reserved = self.sock in self.listener.reserve
        if self.holder.accounts.exhausted and not is_reserved:  # a message can take 128 KiB
            report_ended_client(
                "there is no memory for its handshake: raise --max-all-clients-bytes",
                self.holder.remote,
            )
            raise ConnectionAbortedError

    def abort(self) -> None:
        shut_down(self.sock)

    def _end_if_idle(self) -> bool:
        """Give way to a new connection if the client is silent. Return whether it did.

        A busy gateway may not have read the first bytes yet, even of a probe that is a second old.
        """
        is_idle = not (self.in_handshake or peek(self.sock))
        if is_idle:
            self.abort()
        return is_idle

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.in_handshake = False
        # In a connection storm, a handshake takes many seconds. Only now can the client send its
        # first call.
        self.holder.count_as_new()
        self.timer = self.listener.loop.call_later(FIRST_BYTES_SECONDS, self._on_silence)

    def _on_silence(self) -> None:
        report_ended_client("it sent no request after it had connected", self.holder.remote)
        self.abort()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self.listener.http2.short_buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.first_bytes += self.listener.http2.buffer[:nbytes]
        http1_only = self.port.http1_only
        may_be_http2 = http1_only is None and PREFACE.startswith(self.first_bytes[: len(PREFACE)])
        if may_be_http2 and len(self.first_bytes) < len(PREFACE):
            return
        self._release()  # the next protocol takes over
        if may_be_http2:
            self._start_http2()
        else:
            start_http1 = http1_only or self.listener.http1
            start_http1(self.transport, self.first_bytes)

    def _start_http2(self) -> None:
        transport = self.transport
        transport.set_write_buffer_limits(high=0, low=0)
        tls = self.port.certificates
        certificate = transport.get_extra_info("peercert")
        user = named_user(tls.options.cert_auth, certificate) if tls else ""
        peer = transport.get_extra_info("peername")
        connection = Connection(
            self.listener.http2,
            transport,
            web=bool(tls),
            name=user.encode(),
            peer=peer,
            author=author_of(peer, common_name(certificate)),
        )
        transport.set_protocol(connection)
        connection.received(self.first_bytes)

    def connection_lost(self, error: Exception | None) -> None:
        self._release()

    def _release(self) -> None:
        self.listener.sniffers.discard(self)
        if self.timer is not None:
            self.timer.cancel()
        self.holder.close()


class ClientListener:
    """The client ports of one process. The owner must flush `http2` on its `on_work`."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        http2: Http2,
        balancer: ConnectionBalancer,
        http1: Http1Handler = no_http1,
        certificates: Certificates | None = None,
        native: RouterConnector | None = None,
    ) -> None:
        self.loop = loop
        self.http2 = http2
        self.balancer = balancer
        self.http1 = http1
        self.certificates = certificates
        self.native = native
        self.sniffers: set[ProtocolSniffer] = set()
        self.ports: list[ListeningPort] = []
        self.loan = ConnectionLoan(http2.accounts)
        self.reserve: list[socket.socket] = []
        """The connections that were accepted above the limit, oldest first."""
        self.refusals = Repeats()

    def serve_http1(self, http1: Http1Handler) -> None:
        """Pass HTTP/1.1 connections on the gRPC ports to `http1`, instead of refusing them."""
        self.http1 = http1

    async def listen_all(
        self,
        urls: dict[str, list[int]],
        http1_only: Http1Handler | None = None,
        has_reserve: bool = False,
    ) -> None:
        """Accept connections on the listening descriptors of each URL."""
        for url, descriptors in urls.items():
            for descriptor in descriptors:
                sock = socket.socket(fileno=descriptor)
                await self.listen(sock, has_tls(url), http1_only, has_reserve)

    async def listen(
        self,
        sock: socket.socket,
        tls: bool = False,
        http1_only: Http1Handler | None = None,
        has_reserve: bool = False,
    ) -> None:
        """Accept connections on a socket that is already listening."""
        assert self.certificates is not None or not tls
        self._add(ListeningPort(sock, self.certificates if tls else None, http1_only, has_reserve))

    def listen_native(self, urls: dict[str, list[int]]) -> None:
        """Accept connections on the listening descriptors of the native port."""
        for descriptors in urls.values():
            for descriptor in descriptors:
                self._add(ListeningPort(socket.socket(fileno=descriptor), is_native=True))

    def _add(self, port: ListeningPort) -> None:
        sock = port.sock
        if sock.family != socket.AF_UNIX:
            # Accepted sockets inherit these options.
            with suppress(OSError):  # a sandbox may lack this one
                sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, UNSENT_BYTES)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_SECONDS)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_SECONDS)
        sock.setblocking(False)
        self.ports.append(port)
        self._resume(port)

    def _resume(self, port: ListeningPort) -> None:
        if port in self.ports:
            self.loop.add_reader(port.sock.fileno(), self._accept, port)

    def _pause(self, port: ListeningPort, seconds: float = ACCEPT_PAUSE_SECONDS) -> None:
        self.loop.remove_reader(port.sock.fileno())
        self.loop.call_later(seconds, self._resume, port)

    def _accept(self, port: ListeningPort) -> None:
        """Accept waiting clients. A full gateway first closes idle connections to make room."""
        accounts = self.http2.accounts
        native = self.native if port.is_native else None
        for accepted in range(ACCEPT_MAX):
            if (native and native.is_busy) or self.balancer.defer(accounts.fixed_bytes):
                self._pause(port, DEFER_SECONDS)
                return
            files = NATIVE_CONNECTION_FILES if native else 1
            files += self.native.opening if self.native else 0
            has_closed = not accepted and accounts.make_room(files)
            is_full = not (accounts.can_connect(files) and self.loan.update())
            if is_full and (accepted or has_closed):
                # Only the first client is known to wait, and a closed connection may not have freed
                # its room yet. So close no more for a moment.
                self._pause(port, DEFER_SECONDS)
                return
            if is_full and not port.has_reserve:
                self._pause(port)
                return
            try:
                sock, peer = port.sock.accept()
                if native:
                    spawn(native.open(sock, peer))
                else:
                    spawn(ProtocolSniffer(self, port, sock).connect())
            except BlockingIOError, ConnectionError:
                return
            except OSError as error:
                log.warning("a connection can't be accepted: %s", error.strerror)
                self._pause(port)
                return
            if is_full:
                # A liveness probe must get in, or Kubernetes would restart a node that is only
                # full. The oldest such connection gives way, so nobody can occupy the reserve.
                self.reserve = [reserved for reserved in self.reserve if reserved.fileno() >= 0] + [
                    sock
                ]
                if len(self.reserve) > RESERVED_CONNECTIONS:
                    shut_down(self.reserve.pop(0))
            if not port.has_reserve:
                # A gateway that only answers probes so far must not look as if it took clients.
                # The others would leave connections to it, which then wait.
                self.balancer.report_progress()

    @cached_property
    def handshake_threads(self) -> HandshakeThreads:
        from kvnode.net.tls.handshake import HandshakeThreads

        return HandshakeThreads()

    async def watch_files(self, certificates: Certificates) -> None:
        """Switch the TLS ports to new certificates whenever the files change."""
        while True:
            certificates.warn()
            await asyncio.sleep(seconds_to_next(FILES_SECONDS, self.loop))
            certificates.renew()

    def tick(self) -> None:
        """Handle deadlines and keep-alive pings, now and periodically. Call it when serving."""
        self.http2.tick()
        self.loan.update()
        self.balancer.report_progress()
        self.loop.call_later(seconds_to_next(QUIET_SECONDS, self.loop), self.tick)

    def drain(self) -> None:
        """Stop accepting connections. `http2.drain` closes the established ones."""
        for port in self.ports:
            self.loop.remove_reader(port.sock.fileno())
            port.sock.close()
        self.ports.clear()
        for sniffer in self.sniffers:
            sniffer.abort()
