"""Sets up the TLS connections between members, for net/peer_endpoints.

ZeroMQ uses Unix sockets in the node's private folder, and `_core/net/tlsrelay` relays between these
and the TLS connections. This module's own thread resolves names, connects to members, checks their
certificates, and reloads certificate files that have changed.

    libzmq's DEALER -- FOLDER/to-N -- relay == TLS == relay -- FOLDER/peers -- libzmq's ROUTER

Invariants:
  1. If a connection is refused or closes, libzmq's end closes at once. libzmq then reconnects, and
     `PeerNet.gone` works as it does without TLS. After any other failure, such as a timeout or a
     rejected certificate, libzmq's end stays open for HOLD_SECONDS to limit the retry rate.
  2. libzmq receives no byte from a member before its certificate is accepted.
  3. Reloaded files apply only to new connections. Established connections stay open.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import sys
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from ipaddress import IPv6Address, ip_address
from typing import Any

from cryptography import x509

from kvnode._core.net.tlsrelay import CLOSED, Report, TlsRelay
from kvnode._core.shared import connection_errors
from kvnode.base.peer_certificate import Certificate, is_for
from kvnode.base.ports import Address
from kvnode.base.tls_options import TlsOptions
from kvnode.net.certificates import PeerCertificates, certificate_of, wait_for
from kvnode.net.listening import open_sockets

log = logging.getLogger("peers")

CONNECT_SECONDS = 2.0
HOLD_SECONDS = 1.5
FILES_SECONDS = 1.0
LOOKUP_SECONDS = 5.0
LOG_AGAIN_SECONDS = 60.0
BACKLOG = 64


class TlsLinks:
    """Owns the thread and the relay. Errors: ConfigError if the certificates can't be used."""

    def __init__(self, options: TlsOptions, folder: str) -> None:
        self.options = options
        self.folder = folder
        self.router_path = os.path.join(folder, "peers")
        self.certificates = wait_for(PeerCertificates, options)
        self.relay = TlsRelay()
        self.relay.set_context(self.certificates.context)
        self.tunnels: dict[Address, tuple[str, Future[None]]] = {}
        """For each member, the socket path for libzmq and the task that accepts on it."""
        self.tunnel_count = 0
        self.handshakes: dict[int, asyncio.Future[Report]] = {}
        self.failures: dict[Address, str] = {}
        """The last logged reason why a connection to each member failed."""
        self.refused, self.log_again_at = ("", ""), 0.0
        """The last logged refusal as (host, reason), and when it may be logged again."""
        self.tasks: set[asyncio.Future[None]] = set()
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self._run, name="tls", daemon=True)
        self.thread.start()

    # --- the caller's thread --------------------------------------------------------------------

    def listen(self, url: str) -> str:
        """Accepts members at `url`. Returns the endpoint that libzmq must bind."""
        (socks,) = open_sockets((url,), "listen-peer-urls").values()
        for sock in socks:
            sock.setblocking(False)
            self.relay.listen(sock.detach())
        return f"ipc://{self.router_path}"

    def tunnel_to(self, address: Address) -> str:
        """Returns the endpoint that libzmq must connect to in order to reach a member."""
        if address not in self.tunnels:
            self.tunnel_count += 1
            path = os.path.join(self.folder, f"to-{self.tunnel_count}")
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)     # left over from a killed process
            listener = socket.create_server(path, family=socket.AF_UNIX, backlog=BACKLOG)
            listener.setblocking(False)
            task = asyncio.run_coroutine_threadsafe(self._serve(listener, address), self.loop)
            self.tunnels[address] = path, task
        return f"ipc://{self.tunnels[address][0]}"

    def keep(self, addresses: set[Address]) -> None:
        """Removes the tunnels to all other addresses. Established connections stay open."""
        for address in self.tunnels.keys() - addresses:
            path, task = self.tunnels.pop(address)
            task.cancel()
            os.unlink(path)

    def close(self) -> None:
        """Closes all connections. Blocking: a few milliseconds."""
        self.keep(set())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.relay.close()

    # --- the thread -----------------------------------------------------------------------------

    def _run(self) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals())
        self.loop.add_reader(self.relay.fileno(), self._on_reports)
        self._start(self._watch_files())
        self.loop.run_forever()
        left = asyncio.all_tasks(self.loop)
        for task in left:
            task.cancel()
        self.loop.run_until_complete(asyncio.gather(*left, return_exceptions=True))
        self.loop.close()

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = self.loop.create_task(work)
        self.tasks.add(task)    # the loop holds only a weak reference
        task.add_done_callback(self.tasks.discard)

    async def _watch_files(self) -> None:
        while True:
            self.certificates.warn()
            await asyncio.sleep(FILES_SECONDS)
            if self.certificates.renew():
                self.relay.set_context(self.certificates.context)

    def _on_reports(self) -> None:
        for report in self.relay.reports():
            waiting = self.handshakes.pop(report.link, None)
            if waiting is None:
                self._start(self._on_incoming(report))
            elif not waiting.done():
                waiting.set_result(report)

    async def _on_incoming(self, report: Report) -> None:
        """Passes an incoming connection to libzmq if its certificate is accepted."""
        host = _host_of(report.address)
        why = report.error or await self._rejection(report, client=host)
        if why:
            now = self.loop.time()
            if (host, why) != self.refused or now > self.log_again_at:     # peers keep retrying
                connection_errors.log.warning(
                    "a peer was refused: %s", why, extra={"fields": {"remote-addr": host}})
                self.refused, self.log_again_at = (host, why), now + LOG_AGAIN_SECONDS
            self.relay.drop(report.link)
            return
        with socket.socket(socket.AF_UNIX) as local:
            local.setblocking(False)
            try:
                local.connect(self.router_path)
            except OSError:     # libzmq is not listening
                self.relay.drop(report.link)
            else:
                self.relay.open(report.link, local.detach())

    async def _rejection(self, report: Report, server: str = "", client: str = "") -> str:
        """Returns why a peer's certificate is rejected, or "". Pass the `server` host of an
        outgoing connection, or the `client` address of an incoming one."""
        if not report.chain:
            required = not self.options.auto if server else self.options.requires_certificates
            return "it sent no certificate" if required else ""
        try:
            chain = [x509.load_der_x509_certificate(one) for one in report.chain]
            certificate = certificate_of(chain[0])
        except ValueError as error:
            return f"its certificate can't be read: {error}"
        if why := self.certificates.check_allowed(certificate, lambda: chain):
            return why
        if server and not self.options.auto and not is_for(certificate, server):
            return f"its certificate is not for {server}"
        if client and self.options.checks_addresses:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOKUP_SECONDS):
                    if await self._matches_address(certificate, client):
                        return ""
            return (f"its certificate is not for {client} "
                    "(--peer-skip-client-san-verification turns this check off)")
        return ""

    async def _matches_address(self, certificate: Certificate, host: str) -> bool:
        """Applies etcd's rule: the certificate must have no alternative names, or list the address
        `host`, or list a name that DNS associates with that address."""
        names = [name for kind, name in certificate["subjectAltName"] if kind == "DNS"]
        if not certificate["subjectAltName"] or is_for(certificate, host):
            return True
        if not names:
            return False
        with contextlib.suppress(OSError):
            found, more, _ = await self.loop.run_in_executor(None, socket.gethostbyaddr, host)
            if any(is_for(certificate, one) for one in (found, *more)):
                return True
        for name in names:
            with contextlib.suppress(OSError):
                rows = await self.loop.getaddrinfo(name, None, type=socket.SOCK_STREAM)
                if host in [row[4][0] for row in rows]:
                    return True
        return False

    # --- connections to members -----------------------------------------------------------------

    async def _serve(self, listener: socket.socket, address: Address) -> None:
        """Accepts until it is cancelled. `sock_accept` fails if a connection arrives just then."""

        def accept() -> None:
            with contextlib.suppress(OSError):
                local, _ = listener.accept()
                local.setblocking(False)
                self._start(self._dial(local, address))

        with listener:
            self.loop.add_reader(listener, accept)
            try:
                await self.loop.create_future()
            finally:
                self.loop.remove_reader(listener)

    async def _dial(self, local: socket.socket, address: Address) -> None:
        """Connects one of libzmq's sockets to a member, and logs a failure."""
        with local:
            try:
                why = await self._connect(local, address)
            except (ConnectionRefusedError, ConnectionResetError):
                return
            except TimeoutError:
                why = "timed out"
            except OSError as error:
                why = error.strerror or str(error)
            if why:
                if self.failures.get(address) != why:
                    log.warning(f"no connection to {address.netloc}: {why}")
                self.failures[address] = why
                await asyncio.sleep(HOLD_SECONDS)
            else:
                self.failures.pop(address, None)

    async def _connect(self, local: socket.socket, address: Address) -> str:
        """Hands `local` to the relay and returns "", or returns why the handshake failed."""
        host = "localhost" if address.is_unix else address.host
        async with asyncio.timeout(CONNECT_SECONDS):
            sock = await self._open_socket(address)
        link = self.relay.dial(sock.detach(), self.certificates.outgoing, _server_name(host))
        self.handshakes[link] = self.loop.create_future()
        report = await self.handshakes[link]
        if report.error == CLOSED:
            raise ConnectionResetError
        why = report.error or await self._rejection(report, server=host)
        if why:
            self.relay.drop(link)
        else:
            self.relay.open(link, local.detach())
        return why

    async def _open_socket(self, address: Address) -> socket.socket:
        """Returns a connected socket, or raises the OSError of the last address tried."""
        targets: list[tuple[int, Any]] = [(socket.AF_UNIX, address.host)]
        if not address.is_unix:
            wanted = address.host, address.port
            try:
                rows = socket.getaddrinfo(
                    *wanted, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
            except socket.gaierror:
                rows = await self.loop.getaddrinfo(*wanted, type=socket.SOCK_STREAM)
            targets = [(row[0], row[4]) for row in rows]
        failed = OSError("it has no address")
        for family, target in targets:
            sock = socket.socket(family)
            sock.setblocking(False)
            try:
                await self.loop.sock_connect(sock, target)
                return sock
            except OSError as error:
                sock.close()
                failed = error
            except BaseException:
                sock.close()
                raise
        raise failed


def _server_name(host: str) -> bytes:
    """Returns the server name (SNI) for a handshake. TLS does not allow IP addresses there."""
    try:
        ip_address(host)
    except ValueError:
        return host.encode()
    return b""


def _host_of(address: bytes) -> str:
    """Returns the IP address in a struct sockaddr, or "" for a Unix socket."""
    family = int.from_bytes(address[:2], sys.byteorder)
    if family == socket.AF_INET:
        return str(ip_address(address[4:8]))
    if family == socket.AF_INET6:
        found = IPv6Address(address[8:24])
        return str(found.ipv4_mapped or found)
    return ""
