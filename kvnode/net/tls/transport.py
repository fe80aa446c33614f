"""TLS on an asyncio loop, with pyOpenSSL: first a `TlsHandshake`, then a `TlsTransport`.

Callers: the gateway's listener and the relay between members. The standard `ssl` module is not
used, because it shows the other side's chain only since Python 3.13.

Invariants:
  1. OpenSSL alone verifies the other side's chain, and its verdict is final.
  2. A transport holds at most one read of its socket. It reads none while its protocol is paused.
  3. A handshake never blocks the loop, and the handshakes of one address occupy one thread. OpenSSL
     decodes every key in a chain before it verifies anything. That took 127 ms for a certificate of
     500 bytes with a chosen elliptic curve.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from ipaddress import ip_address
from typing import Any

from cryptography import x509
from OpenSSL import SSL, crypto

from kvnode.base.connections.certificate_errors import EXPLANATIONS, REMEDIES, Explanation
from kvnode.base.connections.peer_certificate import Certificate
from kvnode.base.connections.source_address import host_of, source_of
from kvnode.base.limits import HANDSHAKE_BYTES_MAX, HANDSHAKE_THREADS
from kvnode.net.tls.certificate_names import UNREADABLE, names_of

HANDSHAKE_SECONDS = 10.0
QUEUE_SECONDS = 60.0
"""How much longer a handshake may take, if it spends that time waiting for its first thread."""
SLOW_READ_SECONDS = 0.0005
"""A read that takes longer to decrypt is its connection's last in this turn. The loop would read up
to 32 times in a row, and 16 KiB of key updates take 12 ms."""
RECORD_BYTES = 16384
OUTPUT_BYTES = RECORD_BYTES + 1024  # an encrypted record fits
CIPHERS = "@SECLEVEL=2:ECDH+AESGCM:ECDH+CHACHA20:ECDH+AES:!aNULL:!eNULL:!aDSS:!SHA1:!AESCCM"
"""The default suites of TLS 1.2, as in Python's `ssl`. Level 2 refuses weak keys and digests."""


class TlsError(OSError):
    """A handshake or a connection has failed. The text says why."""

    def __init__(self, reason: str, remedy: str = "") -> None:
        super().__init__(reason)
        self.remedy = remedy


class CertificateError(TlsError):
    """This side refuses the other side's certificate."""


def new_context(cert: str = "", key: str = "") -> SSL.Context:
    """Returns a context for TLS 1.2 or newer that verifies nothing yet. It presents the chain in
    the PEM file `cert`, if given. Errors: OSError, ValueError, SSL.Error."""
    context = SSL.Context(SSL.TLS_METHOD)
    context.set_min_proto_version(SSL.TLS1_2_VERSION)
    context.set_cipher_list(CIPHERS.encode())
    context.set_options(
        SSL.OP_NO_COMPRESSION | SSL.OP_NO_RENEGOTIATION | SSL.OP_CIPHER_SERVER_PREFERENCE
    )
    context.set_mode(SSL.MODE_RELEASE_BUFFERS)
    if cert or key:
        with open(cert, "rb"), open(key, "rb") as secret:  # OpenSSL would not say why it can't
            if b"ENCRYPTED" in secret.read():  # OpenSSL would ask for the password
                raise ValueError("the key has a password: remove it with `openssl pkey`")
        context.use_certificate_chain_file(cert)
        context.use_privatekey_file(key)
        context.check_privatekey()
    return context


def require_certificate(context: SSL.Context, path: str) -> None:
    """Makes `context` require a certificate from the CAs in the PEM file `path`, or from the
    system's if that is "". Errors: OSError, SSL.Error."""
    if path:
        with open(path, "rb"):  # OpenSSL would not say why it can't
            context.load_verify_locations(path)
    else:
        system = ssl.get_default_verify_paths()
        if system.cafile or system.capath:
            context.load_verify_locations(system.cafile, system.capath)
    store = context.get_cert_store()
    assert store is not None
    store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)  # intermediate CAs are trusted too
    context.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT, _record_error)
    # A resumed session would outlive the CA and the revocation list that it was accepted under.
    context.set_options(SSL.OP_NO_TICKET)
    context.set_session_cache_mode(SSL.SESS_CACHE_OFF)


def _record_error(tls: SSL.Connection, _: crypto.X509, error: int, depth: int, ok: int) -> bool:
    """Keeps the reason for a refusal, which pyOpenSSL shows only here."""
    tls.set_app_data(error)
    return bool(ok)


def reason_of(error: Exception) -> str:
    """Returns the text of an error from pyOpenSSL or from reading a file."""
    if isinstance(error, SSL.Error) and error.args and isinstance(error.args[0], list):
        return next((reason for *_, reason in error.args[0] if reason), "unknown error")
    return str(getattr(error, "strerror", None) or error)


def explain(error: int) -> Explanation:
    """Returns the reason and the remedy for one of OpenSSL's verification errors."""
    names = (name for name, value in vars(SSL.X509VerificationCodes).items() if value == error)
    reason = next(names, f"error {error}").removeprefix("ERR_").replace("_", " ").lower()
    return EXPLANATIONS.get(error, Explanation(reason, "reissue it"))


def _output(tls: SSL.Connection) -> bytes:
    """Takes the bytes that OpenSSL wants to send."""
    data = b""
    try:
        while len(data) % OUTPUT_BYTES == 0:  # after a short read, nothing is left
            data += tls.bio_read(OUTPUT_BYTES)
    except SSL.WantReadError:
        pass
    return data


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
        all those of a crowd would be half done at once, hold their buffers, and time out.
        """
        result: Future[bool] = Future()
        with self.lock:
            if source not in self.waiting:
                self._queue_turn(source)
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

    def _queue_turn(self, source: str) -> None:
        """Queues an address after the others. The caller holds the lock."""
        self.turns[source] = None
        self.threads.submit(self._run_next)

    def _run_next(self) -> None:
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
            self._queue_turn(source)


class TlsHandshake:
    """One side of a handshake: a client of `server`, or else a server."""

    def __init__(self, context: SSL.Context, server: str = "") -> None:
        self.is_client = bool(server)
        self.allowance_bytes = HANDSHAKE_BYTES_MAX
        self.sent: list[x509.Certificate] = []
        """The certificates that the other side has sent, its own first."""
        self.path: list[x509.Certificate] = []
        """The certificates from the other side's own to a trusted CA, if one is required."""
        self.certificate: Certificate | None = None
        self.tls = SSL.Connection(context)
        if not server:
            self.tls.set_accept_state()
            return
        self.tls.set_connect_state()
        try:
            ip_address(server)  # TLS does not allow an address as the server name
        except ValueError:
            self.tls.set_tlsext_host_name(server.encode("idna"))

    def output(self) -> bytes:
        """Takes the bytes to send. After an error, they are the alert."""
        return _output(self.tls)

    def step(self, data: bytes) -> bool:
        """Handles received bytes. Returns whether the handshake is finished. Errors: TlsError."""
        finished = self._advance(data)
        if finished:
            self._read_certificates()
        return finished

    def _advance(self, data: bytes) -> bool:
        """The costly part of `step`. A thread must wait for the GIL after each call of OpenSSL."""
        allowed = data[: self.allowance_bytes]
        rest = data[self.allowance_bytes :]
        self.allowance_bytes -= len(allowed)
        try:
            if allowed:
                self.tls.bio_write(allowed)
            self.tls.do_handshake()
        except SSL.WantReadError:
            if self.allowance_bytes:
                return False
            raise CertificateError(
                f"its handshake is larger than {HANDSHAKE_BYTES_MAX} bytes",
                "use a shorter chain, or fewer names",
            ) from None
        except SSL.Error as error:
            if number := self.tls.get_app_data():
                raise CertificateError(*explain(number)) from None
            reason = reason_of(error)
            if reason == "peer did not return a certificate":
                raise CertificateError("it sent no certificate") from None
            raise TlsError(reason, REMEDIES.get(reason, "")) from None
        if rest:
            self.tls.bio_write(rest)
        return True

    def _read_certificates(self) -> None:
        try:
            if own := self.tls.get_peer_certificate(as_cryptography=True):
                more = self.tls.get_peer_cert_chain(as_cryptography=True) or ()
                self.sent = [own, *(one for one in more if one != own)]
                self.certificate = names_of(own)
                self.path = self.tls.get_verified_chain(as_cryptography=True) or []
        except UNREADABLE as error:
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

        async def answer(data: bytes, has_begun: bool) -> bool:
            try:
                finished = await threads.run(partial(self._advance, data), source, has_begun)
            except TlsError:
                with suppress(OSError):
                    sock.send(self.output())
                raise
            if output := self.output():
                await loop.sock_sendall(sock, output)
            return finished

        deadline = loop.time() + HANDSHAKE_SECONDS
        async with asyncio.timeout_at(deadline):
            if self.is_client:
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


class _EofState(Enum):
    """Whether the other side still sends."""

    OPEN = auto()
    ENDED = auto()  # the protocol learns of it after the remaining bytes
    END_REPORTED = auto()


class TlsTransport(asyncio.BufferedProtocol, asyncio.Transport):
    """The protocol of a socket whose handshake is finished, and the transport of `protocol`.

    `buffer` returns the memory for the next read of the socket. Connections may share it.
    `record_bytes` limits the records that it sends. OpenSSL keeps a buffer for the largest read,
    and one for the largest record.
    """

    def __init__(
        self,
        handshake: TlsHandshake,
        protocol: asyncio.BaseProtocol,
        buffer: Callable[[], memoryview],
        record_bytes: int = RECORD_BYTES,
    ) -> None:
        self.tls = handshake.tls
        self.extra = {"sslcontext": self.tls.get_context(), "peercert": handshake.certificate}
        self.protocol: Any = protocol
        self.buffer = buffer
        self.record_bytes = record_bytes
        self.unread = b""  # decrypted, and not yet taken by the protocol
        self.failure: TlsError | None = None
        self.paused = False
        self.input = _EofState.OPEN

    # --- the socket's events --------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        self.socket: asyncio.Transport = transport
        self.protocol.connection_made(self)
        self._decrypt()  # the handshake may have read ahead

    def get_buffer(self, sizehint: int) -> memoryview:
        self.received = self.buffer()
        return self.received

    def buffer_updated(self, nbytes: int) -> None:
        if nbytes and self.input is _EofState.OPEN:
            self.tls.bio_write(self.received[:nbytes])
            self._decrypt()

    def eof_received(self) -> bool:
        self._end_input()
        self._deliver()
        return True

    def pause_writing(self) -> None:
        self.protocol.pause_writing()

    def resume_writing(self) -> None:
        self.protocol.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        # Let go of the protocol, so that the connection's memory needs no garbage collection.
        protocol = self.protocol
        self.protocol = asyncio.Protocol()
        protocol.connection_lost(self.failure or error)

    def _decrypt(self) -> None:
        started = time.perf_counter()
        try:
            while True:
                self.unread += self.tls.recv(RECORD_BYTES)
        except SSL.WantReadError:
            if not self.unread:  # otherwise an alert, if there is one, goes with the next write
                self._send(_output(self.tls))
        except SSL.ZeroReturnError:
            self._end_input()
        except SSL.Error as error:
            self._fail(error)
        if time.perf_counter() - started > SLOW_READ_SECONDS and not self.is_closing():
            self.socket.pause_reading()
            asyncio.get_running_loop().call_soon(self._resume)
        self._deliver()

    def _deliver(self) -> None:
        while self.unread and not (self.paused or self.is_closing()):
            data = self.unread
            protocol = self.protocol
            if hasattr(protocol, "data_received"):
                self.unread = b""
                protocol.data_received(data)
            else:
                target = protocol.get_buffer(len(data))
                size = min(len(target), len(data))
                target[:size] = data[:size]
                self.unread = data[size:]
                protocol.buffer_updated(size)
        if self.is_closing():
            return
        if self.paused:
            self.socket.pause_reading()
        elif self.input is _EofState.ENDED:
            self.input = _EofState.END_REPORTED
            if not self.protocol.eof_received():
                self.close()

    def _end_input(self) -> None:
        if self.input is _EofState.OPEN:
            self.input = _EofState.ENDED

    def _fail(self, error: SSL.Error) -> None:
        self.failure = TlsError(reason_of(error))
        self.abort()

    # --- the protocol's calls -------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self.is_closing():
            return
        at = 0
        records = []
        try:
            while at < len(data):
                at += self.tls.send(data[at : at + self.record_bytes])
                records.append(_output(self.tls))
        except SSL.Error as error:
            self._fail(error)
        self._send(b"".join(records))

    def _send(self, data: bytes) -> None:
        if data and not self.is_closing():
            self.socket.write(data)

    def pause_reading(self) -> None:
        self.paused = True
        if not self.is_closing():
            self.socket.pause_reading()

    def resume_reading(self) -> None:
        if self.paused:
            self.paused = False
            asyncio.get_running_loop().call_soon(self._resume)

    def _resume(self) -> None:
        try:
            self._deliver()
        except Exception as error:  # report it as the loop does if a read raises
            self.abort()
            asyncio.get_running_loop().call_exception_handler(
                {
                    "message": "Fatal error: the protocol could not take decrypted bytes",
                    "exception": error,
                    "transport": self,
                    "protocol": self.protocol,
                }
            )
        if self.input is _EofState.OPEN and not (self.paused or self.is_closing()):
            self.socket.resume_reading()

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        """Sends TLS's close_notify."""
        with suppress(SSL.Error):
            self.tls.shutdown()
            self._send(_output(self.tls))

    def close(self) -> None:
        self.write_eof()
        self.socket.close()

    def abort(self) -> None:
        self.socket.abort()

    def is_closing(self) -> bool:
        return self.socket.is_closing()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self.protocol = protocol

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self.extra[name] if name in self.extra else self.socket.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        return self.socket.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self.socket.set_write_buffer_limits(high, low)
