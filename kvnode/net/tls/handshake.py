"""The TLS handshake on an asyncio loop. Afterwards, net/tls/tls_transport takes over.

Invariants:
  1. OpenSSL alone verifies the other side's chain, and its verdict is final.
  2. A certificate counts only if this handshake has verified it, so not in a resumed session.
  3. A handshake never blocks the loop, and the handshakes of one address occupy one thread. OpenSSL
     decodes every key in a chain before it verifies anything. That took 200 ms for a certificate of
     500 bytes with a chosen elliptic curve.
"""

import asyncio
import socket
import ssl
import threading
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import cached_property, partial

from kvnode.base.connections.certificate_errors import REMEDIES, VERIFY_REMEDIES
from kvnode.base.connections.peer_certificate import Certificate
from kvnode.base.connections.source_address import host_of, source_of
from kvnode.base.limits import HANDSHAKE_BYTES_MAX, HANDSHAKE_THREADS
from kvnode.net.listening_sockets import peek
from kvnode.net.tls.certificate_fields import CertificateFields, decode_certificate, names_of
from kvnode.net.tls.contexts import ServerContext, reason_of
from kvnode.net.tls.tls_transport import RECORD_BYTES

HANDSHAKE_SECONDS = 10.0
QUEUE_SECONDS = 60.0
"""How much longer a handshake may take, if it spends that time waiting for its first thread."""


class TlsError(OSError):
    """A handshake has failed. The text says why."""

    def __init__(self, reason: str, remedy: str = "") -> None:
        super().__init__(reason)
        self.remedy = remedy


class CertificateError(TlsError):
    """This side refuses the other side's certificate."""


class HandshakeThreads:
    """Runs the handshakes of one loop. Each address gets one thread at a time.

    A thread starts an address's next step itself. Going through the loop took four turns per step.
    """

    def __init__(self) -> None:
        self.threads = ThreadPoolExecutor(HANDSHAKE_THREADS, "handshakes")  # started on demand
        self.lock = threading.Lock()
        self.waiting: dict[str, OrderedDict[Future[bool], Callable[[], bool]]] = {}
        """The steps of each address that has a thread or waits for one. The first is next."""
        self.turns: OrderedDict[str, None] = OrderedDict()
        """The addresses that wait for a thread. The first is next."""

    async def run(self, step: Callable[[], bool], source: str, has_begun: bool) -> bool:
        """Returns `step()`. `source` is the other side's `source_of`.

        A handshake that has begun goes before new ones, also those of other addresses. Otherwise
        all handshakes of a connection storm would be half done at once, hold their buffers, and
        time out.
        """
        result: Future[bool] = Future()
        with self.lock:
            if source not in self.waiting:
                self.turns[source] = None
                self.threads.submit(self._run_turns)
            if has_begun and source in self.turns:
                self.turns.move_to_end(source, last=False)
            steps = self.waiting.setdefault(source, OrderedDict())
            steps[result] = step
            steps.move_to_end(result, last=not has_begun)
        try:
            return await asyncio.wrap_future(result)
        finally:
            with self.lock:
                steps.pop(result, None)

    def _run_turns(self) -> None:
        """Runs steps until the next address has none left. There is one call for each address."""
        while True:
            with self.lock:
                source, _ = self.turns.popitem(last=False)
                steps = self.waiting[source]
                if not steps:
                    del self.waiting[source]
                    return
                result, step = steps.popitem(last=False)
            if result.set_running_or_notify_cancel():
                try:
                    result.set_result(step())
                except Exception as error:
                    result.set_exception(error)
            with self.lock:
                self.turns[source] = None


class TlsHandshake:
    """One side of a handshake: a client of `server`, or else a server."""

    def __init__(self, context: ssl.SSLContext, server: str = "") -> None:
        self.context = context
        self.server = server
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        self.budget_bytes = HANDSHAKE_BYTES_MAX
        self.hello: bytes | None = None
        """The bytes received so far, while the server may have to start again for TLS 1.2."""
        self.sent: list[CertificateFields] = []
        """The certificates that the other side has sent, its own first."""
        self.path: list[CertificateFields] = []
        """The certificates from the other side's own to a trusted CA, if one is required."""
        self.certificate: Certificate | None = None

    @cached_property
    def tls(self) -> ssl.SSLObject:
        """OpenSSL's connection. A server creates it only when the hello arrives."""
        if isinstance(self.context, ServerContext) and (
            tls := self.context.wrap_tls13(self.incoming, self.outgoing)
        ):
            self.hello = b""
            return tls
        return self.context.wrap_bio(
            self.incoming,
            self.outgoing,
            server_side=not self.server,
            server_hostname=self.server or None,
        )

    def output(self) -> bytes:
        """Takes the bytes to send. After an error, they are the alert."""
        return self.outgoing.read()

    def step(self, data: bytes) -> bool:
        """Handles received bytes. Returns whether the handshake is finished. Errors: TlsError."""
        finished = self._advance(data)
        if finished:
            self._read_certificates()
        return finished

    def _advance(self, data: bytes) -> bool:
        """The costly part of `step`. A thread must wait for the GIL after each call of OpenSSL."""
        allowed = data[: self.budget_bytes]
        rest = data[self.budget_bytes :]
        self.budget_bytes -= len(allowed)
        try:
            self._feed(allowed)
        except ssl.SSLWantReadError:
            if self.budget_bytes:
                return False
            raise CertificateError(
                f"its handshake is larger than {HANDSHAKE_BYTES_MAX} bytes",
                "use a shorter chain, or fewer names",
            ) from None
        except ssl.SSLCertVerificationError as error:
            remedy = VERIFY_REMEDIES.get(error.verify_code, "reissue it")
            raise CertificateError(error.verify_message, remedy) from None
        except ssl.SSLError as error:
            if error.reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
                raise CertificateError("it sent no certificate") from None
            reason = reason_of(error)
            raise TlsError(reason, REMEDIES.get(reason, "")) from None
        self.incoming.write(rest)
        return True

    def _feed(self, data: bytes) -> None:
        """Passes bytes to OpenSSL. Raises SSLWantReadError until the handshake is finished."""
        self.incoming.write(data)
        try:
            self.tls.do_handshake()
        except ssl.SSLWantReadError:
            if self.hello is not None:
                self.hello = None if self.outgoing.pending else self.hello + data
            raise
        except ssl.SSLError as error:
            if self.hello is None or reason_of(error) != "unsupported protocol":
                raise
            # The server has tried TLS 1.3 alone, which takes less memory (net/tls/contexts). This
            # client needs TLS 1.2, so its hello is replayed to a new OpenSSL connection.
            hello = self.hello + data
            self.hello = None
            self.incoming = ssl.MemoryBIO()
            self.outgoing = ssl.MemoryBIO()  # without the alert
            self.tls = self.context.wrap_bio(self.incoming, self.outgoing, server_side=True)
            self._feed(hello)

    def _read_certificates(self) -> None:
        if self.tls.getpeercert(binary_form=True) is None:
            return
        if self.tls.session_reused:  # net/tls/contexts should have made that impossible
            raise CertificateError("it resumed a session instead of sending its certificate")
        sent, verified = self.tls.get_unverified_chain(), self.tls.get_verified_chain()
        try:
            self.sent = [decode_certificate(der) for der in sent]
            self.path = [decode_certificate(der) for der in verified]
            self.certificate = names_of(sent[0])
        except ValueError as error:
            raise CertificateError(
                f"its certificate can't be read: {error}", "reissue it with a current tool"
            ) from None

    async def run(
        self,
        sock: socket.socket,
        threads: HandshakeThreads,
        before_step: Callable[[], None] = lambda: None,
    ) -> None:
        """Runs the handshake on a connected, non-blocking socket. `before_step` may raise.

        Errors: TlsError, TimeoutError, and another OSError if the other side just closes.
        """
        source = source_of(host_of(sock.getpeername()))
        loop = asyncio.get_running_loop()
        if sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        async def receive() -> bytes:
            data = await loop.sock_recv(sock, RECORD_BYTES)
            if not data:
                raise ConnectionResetError("the connection was closed in the TLS handshake")
            before_step()
            return data

        def first_step(hello: bytes) -> bool:
            # A gRPC client gives up after 20 s, and dials again. In a connection storm, the answers
            # to its abandoned hellos would make the new ones wait too long as well.
            is_incoming = not self.server
            if is_incoming and peek(sock) == b"":
                raise ConnectionResetError("the connection was closed before its TLS handshake")
            return self._advance(hello)

        async def answer(data: bytes, has_begun: bool) -> bool:
            step = partial(self._advance if has_begun else first_step, data)
            try:
                finished = await threads.run(step, source, has_begun)
            except TlsError:
                with suppress(OSError):
                    sock.send(self.output())
                raise
            if output := self.output():
                await loop.sock_sendall(sock, output)
            return finished

        deadline = loop.time() + HANDSHAKE_SECONDS
        async with asyncio.timeout_at(deadline):
            if self.server:
                self._advance(b"")
                await loop.sock_sendall(sock, self.output())
            hello = await receive()
        seconds_left = deadline - loop.time()
        async with asyncio.timeout(QUEUE_SECONDS):
            finished = await answer(hello, has_begun=False)
        async with asyncio.timeout(seconds_left):
            while not finished:
                finished = await answer(await receive(), has_begun=True)
        self._read_certificates()


async def linger(sock: socket.socket) -> None:
    """Waits until a refused client closes. Closing first would reset the connection, and the client
    might not get the alert."""
    with suppress(OSError):
        sock.shutdown(socket.SHUT_WR)
        async with asyncio.timeout(HANDSHAKE_SECONDS):
            while await asyncio.get_running_loop().sock_recv(sock, RECORD_BYTES):
                await asyncio.sleep(0)
