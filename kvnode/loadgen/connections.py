"""The connections of the send loop: TCP or TLS for gRPC, and a DEALER for the native protocol.

Certificates, keys and the texts of errors are the client's (client/credentials).

No method waits for the server. A connection that fails ends its calls with an error, and moves to
the target's next endpoint. Only the loop's thread uses it.
"""

import errno
import os
import resource
import socket
import ssl
import time
from contextlib import suppress
from functools import cache

import zmq

from kvnode.base.connections.ports import decode_zone
from kvnode.base.errors import DecodeError, SettingError
from kvnode.base.wire.protocol import VERSION, Opcode
from kvnode.client.links.grpc_calls import GrpcCalls
from kvnode.client.links.grpc_channel import describe_failure
from kvnode.client.links.native_curve import PROOF_REQUEST, check_proof, use_curve
from kvnode.loadgen.sending.native_calls import NativeCalls
from kvnode.loadgen.sending.send_loop import PolledConnection
from kvnode.loadgen.target import CLIENT_NAME, Target
from kvnode.net import native

CONNECT_SECONDS = 3.0
PING_SECONDS = 5.0
READ_BYTES = 128 << 10
NATIVE_DESCRIPTORS = 4  # the TCP socket, the DEALER, and both ends of its monitor
OTHER_DESCRIPTORS = 64

_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
# pyzmq's enums would cost more than the check itself.
_EVENTS = int(zmq.EVENTS)
_POLLIN = int(zmq.POLLIN)
_NO_FD = -1
_CLOSED = "the server closed the connection"


def reserve_descriptors(target: Target, count: int) -> None:
    """Raises the limit on open files, if `count` connections need that. Errors: CallerError."""
    per_connection = NATIVE_DESCRIPTORS if target.endpoints[0].scheme == "tcp" else 1
    needed = count * per_connection + OTHER_DESCRIPTORS
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and needed > soft:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (needed, hard))
        except OSError, ValueError:
            raise SettingError(
                f"{count:,} connections need {needed:,} open files: use fewer "
                "`conns`, or raise `ulimit -n`"
            ) from None


@cache
def _zmq_context(process: int) -> zmq.Context[zmq.Socket[bytes]]:
    """By default a context has room for 1,023 sockets, and each connection takes three."""
    context = zmq.Context()
    context.set(zmq.MAX_SOCKETS, int(context.get(zmq.SOCKET_LIMIT)))
    return context


def connections(target: Target, count: int) -> list[LoadConnection]:
    """Returns connections that are spread over the endpoints. The loop opens them."""
    kind = NativeLoadConnection if target.endpoints[0].scheme == "tcp" else GrpcLoadConnection
    return [kind(target, number) for number in range(count)]


class LoadConnection(PolledConnection):
    """Reconnects and renews the token. Subclasses add `receive` and `flush`."""

    def __init__(self, target: Target, number: int) -> None:
        self.fd = _NO_FD
        self.events = []
        self.metadata = ()
        self.error = ""
        self.lost: set[str] = set()  # URLs of the members that it has lost
        self._target = target
        self._attempt = number % len(target.endpoints)

    def maintain(self) -> None:
        """Does the work that no input triggers. The loop calls it many times a second."""
        if self.fd == _NO_FD:
            # Each pass over the endpoints tries another address of their hosts.
            self._lap, index = divmod(self._attempt, len(self._target.endpoints))
            self.endpoint = self._target.endpoints[index]
            self._deadline = time.monotonic() + CONNECT_SECONDS
            self._greeted = False
            self._token = self._target.token
            try:
                self._open()
                self._present_token()
            except (OSError, zmq.ZMQError) as error:
                self.drop(error)
        elif not self._greeted:
            if time.monotonic() > self._deadline:
                self.drop("timed out")
        elif self.calls.draining and not len(self.calls):
            self.drop(_CLOSED)
        elif self._token != self._target.token:
            self._token = self._target.token
            self._present_token()

    def drop(self, reason: str | Exception) -> None:
        """Closes the connection, and ends its calls with `reason`."""
        text = reason if isinstance(reason, str) else describe_failure(reason)
        self.error = f"{self.endpoint.url}: {text}"
        if self._greeted:
            self.lost.add(self.endpoint.url)
            self.events += self.calls.end(text.encode())
        self._attempt += 1
        self.close()

    def close(self) -> None:
        """Closes the socket. Idempotent."""
        if self.fd != _NO_FD:
            self._close_socket()
        self.fd = _NO_FD
        self.ready = self.wants_write = self.has_input = False

    def _open(self) -> None:
        raise NotImplementedError

    def _present_token(self) -> None:
        raise NotImplementedError

    def _close_socket(self) -> None:
        raise NotImplementedError


class GrpcLoadConnection(LoadConnection):
    """One HTTP/2 connection."""

    def _open(self) -> None:
        scheme, host, port = self.endpoint
        addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        family, *_, address = addresses[self._lap % len(addresses)]
        self.calls = GrpcCalls(scheme.encode(), self.endpoint.authority.encode())
        self._established = False
        self._unsent = b""
        self._input = memoryview(bytearray(READ_BYTES))
        self._socket = socket.socket(family)
        self.fd = self._socket.fileno()
        self.wants_write = True
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        code = self._socket.connect_ex(address)
        if code not in (0, errno.EINPROGRESS):
            raise OSError(code, os.strerror(code))

    def _present_token(self) -> None:
        token = (b"token", self._token.encode()) if self._token else ()
        self.metadata = (b"user-agent", CLIENT_NAME.encode(), *token)

    def _close_socket(self) -> None:
        self._established = False
        self._socket.close()

    def _establish(self) -> None:
        if code := self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(code, os.strerror(code))
        self.wants_write = False
        if self.endpoint.scheme == "https":
            if not isinstance(self._socket, ssl.SSLSocket):
                self._socket = self._target.tls.current().wrap_socket(
                    self._socket,
                    server_hostname=self.endpoint.tls_host,
                    do_handshake_on_connect=False,
                )
            self._socket.do_handshake()
        self._established = True

    def receive(self) -> None:
        """Reads once, and adds the outcomes of calls to `events`."""
        try:
            if not self._established:
                self._establish()
            size = self._socket.recv_into(self._input)
            if not size:
                raise OSError(_CLOSED)
            calls = self.calls
            self.events += calls.receive(self._input[:size])
            self._greeted = calls.got_settings
            self.ready = self._greeted and not calls.draining
        except _WOULD_BLOCK as error:
            if isinstance(error, ssl.SSLWantWriteError):
                self.wants_write = True
        except (OSError, ValueError) as error:
            self.drop(error)

    def flush(self) -> None:
        """Writes as much as the socket accepts."""
        if self.fd == _NO_FD or not self._established:
            return
        try:
            while data := self._unsent or self.calls.next_output():
                self._unsent = data  # in case `send` raises
                sent_bytes = self._socket.send(data)
                self._unsent = data[sent_bytes:]
            self.wants_write = False
        except _WOULD_BLOCK:
            self.wants_write = True
        except OSError as error:
            self.drop(error)
        self.events += self.calls.take_events()


class NativeLoadConnection(LoadConnection):
    """One DEALER. Any use of it may consume its descriptor's signal, so `flush` looks for input.

    With CURVE, it sends HELLO only after the server's proof (client/links/native_curve).
    """

    def _open(self) -> None:
        self.calls = NativeCalls()
        self._joiner = native.PieceJoiner()
        self._ping_at = time.monotonic() + PING_SECONDS
        dealer: zmq.Socket[bytes] = _zmq_context(os.getpid()).socket(zmq.DEALER)
        self._socket = dealer
        dealer.linger = 0
        dealer.sndhwm = dealer.rcvhwm = 0  # the open requests bound both queues
        dealer.reconnect_ivl = -1
        dealer.ipv6 = ":" in self.endpoint.host or bool(self._lap % 2)
        curve_keys = self._target.curve_keys.current()
        self._awaits_proof = curve_keys is not None
        if curve_keys is not None:
            use_curve(dealer, curve_keys)
        self._monitor = dealer.get_monitor_socket(
            zmq.EVENT_DISCONNECTED | zmq.EVENT_CLOSED, f"inproc://{os.urandom(8).hex()}"
        )
        self.fd = dealer.fileno()
        dealer.connect(decode_zone(self.endpoint.url))

    def _present_token(self) -> None:
        if self._awaits_proof:
            self._send(PROOF_REQUEST)  # `receive` calls this method again after the proof
            return
        hello = native.Hello(
            version_min=VERSION, version_max=VERSION, client_name=CLIENT_NAME, token=self._token
        )
        self._send(native.encode_hello(hello))

    def _close_socket(self) -> None:
        if not self._awaits_proof:
            with suppress(zmq.Again):
                self._socket.send(native.encode_message(Opcode.GOODBYE), zmq.DONTWAIT)
        self._socket.disable_monitor()
        self._monitor.close(linger=0)
        self._socket.close(linger=0 if self._awaits_proof else 100)

    def _send(self, message: bytes) -> None:
        try:
            for piece in native.split(message):
                self._socket.send(piece, zmq.DONTWAIT)
            self.has_input = True
        except zmq.Again:
            self.drop(_CLOSED)

    def maintain(self) -> None:
        """Also notices a closed connection, and keeps an idle one open."""
        if self.fd != _NO_FD and _readable(self._monitor):
            self.drop(_CLOSED)
        elif self.ready and time.monotonic() > self._ping_at:
            self._ping_at += PING_SECONDS
            self._send(native.encode_message(Opcode.PING))
        super().maintain()

    def receive(self) -> None:
        """Reads one message, and adds the outcomes of calls to `events`."""
        try:
            if self._awaits_proof:
                self._receive_proof()
                return
            message = None
            while message is None:
                if not _readable(self._socket):
                    return
                message = self._joiner.add(self._socket.recv())
            match native.decode_header(message).opcode:
                case Opcode.RESPONSES:
                    self.calls.receive(message, self.events)
                case Opcode.HELLO_OK:
                    self.calls.on_credit(native.decode_hello_ok(message).credit_bytes)
                    self.ready = self._greeted = True
                case Opcode.CREDIT:
                    self.calls.on_credit(native.decode_credit(message))
                case Opcode.LEAVING:
                    self.calls.on_leaving()
                    self.ready = False
                case Opcode.ERROR:
                    _code, text = native.decode_error(message)
                    self.drop(text)
        except (DecodeError, ValueError) as error:
            self.drop(error)

    def _receive_proof(self) -> None:
        if _readable(self._socket):
            check_proof(self._socket, self._socket.recv())
            self._awaits_proof = False
            self._present_token()

    def flush(self) -> None:
        """Sends the requests that the credit allows."""
        while self.fd != _NO_FD and (message := self.calls.next_output()):
            self._send(message)
        self.has_input = self.fd != _NO_FD and _readable(self._socket)


def _readable(zmq_socket: zmq.Socket[bytes]) -> bool:
    return bool(int(zmq_socket.getsockopt(_EVENTS)) & _POLLIN)
