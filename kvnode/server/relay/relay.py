"""The relay process. It carries the ZeroMQ connections between members inside TLS.

    libzmq's DEALER -- RUN/to-N -- relay == TLS == relay -- RUN/peers -- libzmq's ROUTER

RUN is the node's private folder. The supervisor owns the relay's listening sockets, and consensus
sends each outgoing connection together with its URL (net/peers/peer_endpoints). So the relay has no
state but its open connections. When it dies, libzmq reconnects and waits for the next relay.

Invariants:
  1. If a connection is refused or closes, libzmq's end closes at once. libzmq then reconnects, and
     sees that a member has exited just as it does without TLS (`PeerSockets.gone`). After any other
     failure, libzmq's end stays open until HOLD_SECONDS after the dial began. So a certificate that
     is rejected at once is tried only every 1.5 s. A dial that has timed out after 2 s is repeated
     without that wait, so a member returns soon after a partition has healed.
  2. libzmq receives no byte from a member before its certificate is accepted.
  3. Reloaded files apply only to new connections. Established connections stay open.
  4. Handshakes run in threads, so unauthenticated peers do not delay heartbeats.
  5. Memory is bounded. Above LINKS_MAX connections, incoming ones are closed. Above HANDSHAKES_MAX,
     the address with the most incoming handshakes loses its oldest one.
  6. A lookup outlives the connection that needed it, and its answer serves the next attempt. So
     DNS may be slower than libzmq's limit for a handshake.
  7. Dials of one address back off to REDIAL_SECONDS_MAX for each of libzmq's sockets. The first
     dial after a connection's end is not delayed, because its refusal shows that a leader has
     exited. The others then elect a new one without waiting for the election timeout.
"""

import asyncio
import logging
import math
import os
import signal
import socket
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any, NamedTuple

import uvloop

from kvnode._core.shared import connection_errors
from kvnode.base.connections.peer_certificate import Certificate, is_for
from kvnode.base.connections.ports import SCHEMES, Address, parse_url
from kvnode.base.connections.source_address import host_of, source_of
from kvnode.base.connections.tls_options import TlsOptions
from kvnode.base.system.repeats import Repeats
from kvnode.net.peers.peer_endpoints import (
    ACCEPT_AGAIN_SECONDS,
    CONNECT_SECONDS,
    REDIAL_SECONDS_MAX,
    open_requests,
    receive_request,
    router_path,
)
from kvnode.net.resolver import DnsAnswer, Resolver, addresses_of, is_address, names_of
from kvnode.net.tls.certificate_fields import CertificateFields
from kvnode.net.tls.certificates import PeerCertificates, SeparationWarning, wait_for
from kvnode.net.tls.contexts import reason_of
from kvnode.net.tls.handshake import (
    CertificateError,
    HandshakeThreads,
    TlsError,
    TlsHandshake,
    linger,
)
from kvnode.server.forked import ForkedProcess
from kvnode.server.process import ProcessContext, set_up_child
from kvnode.server.relay.pipe import pipe

log = logging.getLogger("peers")

HOLD_SECONDS = 1.5
FILES_SECONDS = 1.0
REDIAL_SECONDS_MIN = 0.01  # after a reset, the second of a peer's two connections waits this long
LOOKUP_SECONDS = 30.0  # for a resolver that hangs; normally it gives up earlier
FRESH_SECONDS = 0.5  # a lookup that takes longer is replaced by the previous answer
VOUCHES_SECONDS = 60.0  # how long an answer can vouch for a peer's address
HANDSHAKES_MAX = 256
LINKS_MAX = 1024
READ_BYTES = 65536


class _RecentDial(NamedTuple):
    """The latest dial of an address."""

    next_pause: float  # seconds before the dial after it
    dialed_at: float  # in the future while its own pause lasts


class Relay:
    """Serves the sockets of a node's run `folder`. Errors: ConfigError for unusable files.

    `on_verified` gets the chain of each peer whose handshake succeeds.
    """

    def __init__(
        self,
        options: TlsOptions,
        folder: str,
        on_verified: Callable[[Sequence[CertificateFields]], None] = lambda chain: None,
    ) -> None:
        self.on_verified = on_verified
        self.options = options
        self.folder = folder
        self.certificates = wait_for(PeerCertificates, options)
        self.tasks: set[asyncio.Task[None]] = set()
        self.handshakes: dict[asyncio.Task[None], str] = {}
        """The sources of the incoming connections in their handshake, oldest first."""
        self.buffer = memoryview(bytearray(READ_BYTES))
        self.threads = HandshakeThreads()
        self.addresses = Resolver(addresses_of)
        self.names = Resolver(names_of)
        self.failures = Repeats()
        self.dials: dict[Address, _RecentDial] = {}
        self.refusals = Repeats()

    async def run(
        self,
        requests: socket.socket,
        listeners: Sequence[socket.socket] = (),
        on_ready: Callable[[], None] = lambda: None,
    ) -> None:
        """Serves until it is cancelled. `requests` comes from `open_requests`."""
        self.loop = asyncio.get_running_loop()
        for sock in (requests, *listeners):
            sock.setblocking(False)
        self.loop.add_reader(requests, self._on_request, requests)
        for listener in listeners:
            self._start(self._listen(listener))
        on_ready()
        while True:
            self.certificates.warn()
            await asyncio.sleep(FILES_SECONDS)
            self.certificates.renew()

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = self.loop.create_task(work)
        self.tasks.add(task)  # the loop holds only a weak reference
        task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self.tasks.remove(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            connection_errors.report(error)

    # --- connections from members ---------------------------------------------------------------

    async def _listen(self, listener: socket.socket) -> None:
        while True:
            try:
                sock, address = await self.loop.sock_accept(listener)
            except ConnectionError:
                continue
            except OSError as error:  # for example, the descriptors have run out
                connection_errors.log.warning("a connection can't be accepted: %s", error.strerror)
                await asyncio.sleep(ACCEPT_AGAIN_SECONDS)
                continue
            if len(self.tasks) < LINKS_MAX:
                self._start(self._serve(sock, host_of(address)))
            else:
                sock.close()

    async def _serve(self, sock: socket.socket, host: str) -> None:
        """Passes an incoming connection to libzmq if its certificate is accepted."""
        with sock, suppress(OSError):  # libzmq may not be listening
            handshake = TlsHandshake(self.certificates.context)
            with self._handshake_slot(source_of(host)):
                try:
                    await handshake.run(sock, self.threads)
                    self.on_verified(handshake.path)
                    await self._check_client(handshake, host)
                except TlsError as error:
                    if self.refusals.should_log(host, str(error)):
                        extra = {"fields": {"remote-addr": host}}
                        connection_errors.log.warning("a peer was refused: %s", error, extra=extra)
                    await linger(sock)
                    return
            with socket.socket(socket.AF_UNIX) as local:
                local.setblocking(False)
                local.connect(router_path(self.folder))
                await pipe(local, sock, handshake, self.buffer)

    @contextmanager
    def _handshake_slot(self, source: str) -> Iterator[None]:
        if len(self.handshakes) >= HANDSHAKES_MAX:
            ((busiest, _),) = Counter(self.handshakes.values()).most_common(1)
            oldest = next(task for task, origin in self.handshakes.items() if origin == busiest)
            del self.handshakes[oldest]
            oldest.cancel()
        task = asyncio.current_task()
        assert task is not None
        self.handshakes[task] = source
        try:
            yield
        finally:
            self.handshakes.pop(task, None)

    async def _check_client(self, handshake: TlsHandshake, host: str) -> None:
        """Raises CertificateError if a member must not connect from the address `host`."""
        self.certificates.check_allowed(handshake)
        if handshake.certificate and host and self.options.checks_addresses:
            await self._check_address(handshake.certificate, host)

    async def _check_address(self, certificate: Certificate, host: str) -> None:
        """Applies etcd's rule: the certificate must have no alternative names, or list the address
        `host`, or list a name that DNS associates with that address. Errors: CertificateError."""
        if not certificate["subjectAltName"] or is_for(certificate, host):
            return
        names = [name for kind, name in certificate["subjectAltName"] if kind == "DNS"]
        lookups = [(self.addresses, name) for name in names if "*" not in name]
        if names:
            lookups.append((self.names, host))
        # They run side by side, because many name servers drop reverse lookups.
        tasks = [
            asyncio.create_task(_look_up(resolver, key, VOUCHES_SECONDS))
            for resolver, key in lookups
        ]
        failure = ""
        try:
            for task in asyncio.as_completed(tasks):
                answer = await task
                failure = failure or answer.failure
                if host in answer.found:  # one of the certificate's names has this address
                    return
                if any(is_for(certificate, name) for name in answer.found if not is_address(name)):
                    return  # this address has one of the certificate's names
        finally:
            for running in tasks:
                running.cancel()
        if failure:
            raise CertificateError(
                f"DNS did not say whether {host} has a name in its certificate "
                f"({failure}): check this machine's name server"
            )
        raise CertificateError(
            f"its certificate is not for {host} "
            "(--peer-skip-client-san-verification turns this check off)"
        )

    # --- connections to members -----------------------------------------------------------------

    def _on_request(self, requests: socket.socket) -> None:
        if request := receive_request(requests):
            local, url = request
            self._start(self._dial(local, parse_url(url, SCHEMES)))

    async def _dial(self, local: socket.socket, address: Address) -> None:
        """Connects one of libzmq's sockets to a member, and logs a failure."""
        with local:
            await self._back_off(address)
            hold_until = self.loop.time() + HOLD_SECONDS
            try:
                await self._connect(local, address)
            except ConnectionError:
                return
            except OSError as error:
                why = "timed out" if isinstance(error, TimeoutError) else reason_of(error)
                if self.failures.should_log(address, why):
                    log.warning(f"no connection to {address.netloc}: {why}")
                await asyncio.sleep(hold_until - self.loop.time())

    async def _back_off(self, address: Address) -> None:
        """Waits before a repeated dial of an address. Each pause is twice the one before.

        libzmq does not back off here, because its connection to the relay always succeeds. It does
        not matter why the dials repeat: a peer may also accept each one, and then close it.
        """
        now = self.loop.time()
        self.dials = {
            dialed: dial
            for dialed, dial in self.dials.items()
            if now - dial.dialed_at < REDIAL_SECONDS_MAX
        }
        pause = self.dials[address].next_pause if address in self.dials else 0
        next_pause = min(max(2 * pause, REDIAL_SECONDS_MIN), REDIAL_SECONDS_MAX)
        self.dials[address] = _RecentDial(next_pause, dialed_at=now + pause)
        await asyncio.sleep(pause)

    async def _connect(self, local: socket.socket, address: Address) -> None:
        """Relays between `local` and a member until one of them closes. Errors: OSError."""
        with await self._open_socket(address) as sock:
            handshake = TlsHandshake(self.certificates.outgoing, address.tls_host)
            await handshake.run(sock, self.threads)
            self.on_verified(handshake.path)
            self.certificates.check_server(handshake, address.tls_host)
            await pipe(local, sock, handshake, self.buffer)

    async def _open_socket(self, address: Address) -> socket.socket:
        """Returns a connected socket, or raises the OSError of the last address tried."""
        targets: list[tuple[int, Any]] = [(socket.AF_UNIX, address.host)]
        if not address.is_unix:
            targets = [
                (socket.AF_INET6 if ":" in ip else socket.AF_INET, (ip, address.port))
                for ip in await self._addresses_of(address.host)
            ]
        failed = OSError(f"DNS has no address for {address.host}")
        for family, target in targets:
            sock = socket.socket(family)
            sock.setblocking(False)
            try:
                async with asyncio.timeout(CONNECT_SECONDS):
                    await self.loop.sock_connect(sock, target)
                return sock
            except OSError as error:
                sock.close()
                failed = error
            except BaseException:
                sock.close()
                raise
        raise failed

    async def _addresses_of(self, host: str) -> Sequence[str]:
        """Returns the IP addresses of `host`. Errors: OSError if DNS does not answer."""
        if is_address(host):
            return [host]
        answer = await _look_up(self.addresses, host)
        if answer.failure:
            raise OSError(f"DNS did not answer ({answer.failure})")
        return answer.found


async def _look_up(resolver: Resolver, key: str, age_seconds_max: float = math.inf) -> DnsAnswer:
    """Returns a new answer, or the previous one if DNS is slow or fails."""
    lookup = asyncio.wrap_future(resolver.start(key))
    previous = resolver.last(key, age_seconds_max)
    if previous and not previous.found:  # the name may have been added since
        previous = None
    await asyncio.wait([lookup], timeout=FRESH_SECONDS if previous else LOOKUP_SECONDS)
    answer = lookup.result() if lookup.done() else DnsAnswer((), "timed out")
    return previous if previous and answer.failure else answer


def main(context: ProcessContext) -> None:
    """Run the relay process. It has nothing to save, so the supervisor ends it with SIGKILL."""
    set_up_child("relay", context)
    # systemd may send SIGTERM to all processes, and consensus needs the relay for its leadership
    # transfer.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    requests, *listeners = (socket.socket(fileno=fd) for fd in context.relay_fds)
    config = context.config
    warning = SeparationWarning(config.client_tls, config.peer_tls)
    relay = Relay(config.peer_tls, context.layout.run, warning.on_verified)

    def on_ready() -> None:
        context.heartbeats.keep_beating("relay", relay.loop.call_later)
        context.ready()

    uvloop.run(relay.run(requests, listeners, on_ready))


@contextmanager
def temporary_relay(options: TlsOptions, folder: str) -> Iterator[None]:
    """Runs a relay for outgoing connections, for a node that has not started its processes yet."""
    with closing(open_requests(folder)) as requests:
        process = ForkedProcess(
            lambda: uvloop.run(Relay(options, folder).run(requests)), lambda: None
        )
        try:
            yield
        finally:
            process.send(signal.SIGKILL)
            process.wait()
            os.unlink(requests.getsockname())
