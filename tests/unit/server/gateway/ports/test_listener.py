"""The client port with real sockets: protocol detection, TLS, gRPC, and silent or slow clients."""

import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import grpc
import pytest

from kvnode.base.errors import ConfigError
from kvnode.net.tls import handshake
from kvnode.net.tls.certificates import Certificates
from kvnode.server.gateway.memory import accounts as memory_accounts
from kvnode.server.gateway.ports import listener
from kvnode.server.gateway.ports.listener import PREFACE
from tests.support.clients.h2_client import message
from tests.support.config import load
from tests.support.servers.authority import Authority, client_context
from tests.support.waiting import SECONDS_MAX, wait_until
from tests.unit.server.gateway.ports.listener import Running


@pytest.fixture
def running() -> Iterator[Running]:
    made = Running()
    yield made
    made.stop()


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    made = Authority(tmp_path_factory.mktemp("tls")).server(own=True)
    return made.cert, made.key


def certificates(cert: Path, key: Path, *more: str) -> Certificates:
    config = load(
        "--listen-client-urls=https://localhost:1", f"--cert-file={cert}", f"--key-file={key}",
        *more,
    ).config  # fmt: skip
    return Certificates(config.client_tls)


@pytest.fixture
def secure(certificate: tuple[Path, Path]) -> Iterator[Running]:
    made = Running(certificates(*certificate))
    yield made
    made.stop()


def closed(sock: socket.socket) -> bool:
    """Waits until the other side closes the connection, then returns True."""
    sock.settimeout(20)
    try:
        while sock.recv(65536):
            pass
    except ConnectionResetError:
        return True
    return True


# --- protocol detection ---------------------------------------------------------------------------


def test_http1_is_handed_to_its_server(running: Running) -> None:
    request = b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\n\r\n{}"
    with socket.create_connection(("127.0.0.1", running.port)) as sock:
        sock.sendall(request)
        assert sock.recv(100).startswith(b"HTTP/1.1 204")
        assert closed(sock)
    assert running.http1 == [request]
    assert running.in_loop(lambda: running.http2.connections) == 0


def test_preface_byte_by_byte(running: Running) -> None:
    with socket.create_connection(("127.0.0.1", running.port)) as sock:
        for at in range(len(PREFACE)):
            sock.sendall(PREFACE[at : at + 1])
        sock.sendall(bytes.fromhex("000000040000000000"))
        head = sock.recv(9)
        assert head[3] == 4
        assert running.in_loop(lambda: running.http2.connections) == 1
    running.wait(lambda: running.http2.connections == 0)
    assert running.http1 == []


def test_almost_a_preface(running: Running) -> None:
    with socket.create_connection(("127.0.0.1", running.port)) as sock:
        sock.sendall(b"PRI * HTTP/2.0\r\n\r\nXX")
        assert sock.recv(100).startswith(b"HTTP/1.1 204")
    assert running.http1 == [b"PRI * HTTP/2.0\r\n\r\nXX"]


def test_silent_clients_are_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "FIRST_BYTES_SECONDS", 0.05)
    running = Running()
    with (
        socket.create_connection(("127.0.0.1", running.port)) as silent,
        socket.create_connection(("127.0.0.1", running.port)) as half,
        grpc.insecure_channel(f"127.0.0.1:{running.port}") as channel,
    ):
        half.sendall(PREFACE[:5])
        echo = channel.unary_unary("/t.T/Echo")
        # On a busy machine, this client may miss the short limit too, and has to connect again.
        wait_until(lambda: echo(b"x") == b"x", retry_on=grpc.RpcError)
        assert closed(silent) and closed(half)
        assert echo(b"x") == b"x"
    running.stop()


@pytest.mark.full
@pytest.mark.usefixtures("many_files")
def test_thousand_idle_connections(running: Running) -> None:
    with ExitStack() as held:
        for _ in range(1000):
            sock = held.enter_context(socket.create_connection(("127.0.0.1", running.port)))
            sock.sendall(PREFACE + bytes.fromhex("000000040000000000"))
        with grpc.insecure_channel(f"127.0.0.1:{running.port}") as channel:
            assert channel.unary_unary("/t.T/Echo")(b"x") == b"x"
        assert running.in_loop(lambda: running.http2.connections) >= 1000
    running.wait(lambda: running.http2.connections == 0)


# --- a real client --------------------------------------------------------------------------------


def test_grpc_client(running: Running) -> None:
    with grpc.insecure_channel(f"127.0.0.1:{running.port}") as channel:
        echo = channel.unary_unary("/t.T/Echo")
        assert echo(b"hello", timeout=10) == b"hello"
        assert echo(b"z" * 1_900_000, timeout=10) == b"z" * 1_900_000
        packed = echo(b"a" * 100_000, compression=grpc.Compression.Gzip, timeout=10)
        assert packed == b"a" * 100_000
        with pytest.raises(grpc.RpcError) as caught:
            channel.unary_unary("/t.T/Nope")(b"")
        assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED
        assert caught.value.details() == "unknown method Nope for service t.T"
        with pytest.raises(grpc.RpcError) as caught:
            echo(b"z" * 3_000_000)
        assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert caught.value.details().startswith("grpc: received message larger than max (")
        parts = [b"1", b"22" * 1000, b"", b"333"]
        assert list(channel.stream_stream("/t.T/Chat")(iter(parts), timeout=10)) == parts


def test_tls(secure: Running, certificate: tuple[Path, Path]) -> None:
    credentials = grpc.ssl_channel_credentials(certificate[0].read_bytes())
    with grpc.secure_channel(f"localhost:{secure.port}", credentials) as channel:
        assert channel.unary_unary("/t.T/Echo")(b"x" * 100_000, timeout=10) == b"x" * 100_000


@pytest.mark.parametrize(
    ("offer", "chosen"),
    [(["http/1.1", "h2"], "h2"), (["http/1.1"], "http/1.1"), (["h2"], "h2")],
)
def test_alpn(
    secure: Running, certificate: tuple[Path, Path], offer: list[str], chosen: str
) -> None:
    client = client_context(certificate[0])
    client.set_alpn_protocols(offer)
    with (
        socket.create_connection(("127.0.0.1", secure.port)) as raw,
        client.wrap_socket(raw, server_hostname="localhost") as sock,
    ):
        assert sock.selected_alpn_protocol() == chosen
        sock.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert sock.recv(100).startswith(b"HTTP/1.1 204")


def hello() -> bytes:
    """Returns a TLS ClientHello."""
    out, context = ssl.MemoryBIO(), ssl.create_default_context()
    context.set_ecdh_curve("prime256v1")  # a response costs 4 ms if P-384 is preferred
    client = context.wrap_bio(ssl.MemoryBIO(), out, server_hostname="x")
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    return out.read()


@contextmanager
def stalled_handshakes(port: int) -> Iterator[list[socket.socket]]:
    """Opens 1,000 connections that stall before, during or after their ClientHello."""
    first = hello()
    with ExitStack() as stack:
        held = []
        for number in range(1000):
            held.append(stack.enter_context(socket.create_connection(("127.0.0.1", port))))
            held[-1].sendall(first[: (0, 100, len(first))[number % 3]])
        yield held


@pytest.mark.full
@pytest.mark.usefixtures("many_files")
def test_stalled_handshakes_are_closed(
    monkeypatch: pytest.MonkeyPatch, certificate: tuple[Path, Path], secure: Running
) -> None:
    """A client connects while others stall. Only then is the time limit made short."""
    credentials = grpc.ssl_channel_credentials(certificate[0].read_bytes())
    with grpc.secure_channel(f"localhost:{secure.port}", credentials) as channel:
        echo = channel.unary_unary("/t.T/Echo")
        monkeypatch.setattr(handshake, "HANDSHAKE_SECONDS", 2 * SECONDS_MAX)
        with stalled_handshakes(secure.port):
            assert echo(b"x", timeout=SECONDS_MAX) == b"x"
        monkeypatch.setattr(handshake, "HANDSHAKE_SECONDS", 0.5)
        with stalled_handshakes(secure.port) as held:
            assert all(map(closed, held))
        assert echo(b"x", timeout=SECONDS_MAX) == b"x"


def test_bad_certificate(tmp_path: Path, certificate: tuple[Path, Path]) -> None:
    wrong = tmp_path / "wrong.pem"
    wrong.write_text("nothing")
    with pytest.raises(ConfigError, match=r"wrong\.pem"):
        certificates(wrong, certificate[1])
    with pytest.raises(ConfigError, match="No such file"):
        certificates(tmp_path / "absent", certificate[1])


def test_drain(running: Running) -> None:
    with grpc.insecure_channel(f"127.0.0.1:{running.port}") as channel:
        release = threading.Event()

        def requests() -> Iterator[bytes]:
            yield b"1"
            release.wait(20)
            yield b"2"

        answers = channel.stream_stream("/t.T/Chat")(requests(), timeout=30)
        assert next(answers) == b"1"
        running.in_loop(running.listener.drain)
        running.in_loop(running.http2.drain)
        release.set()
        assert list(answers) == [b"2"]
        running.wait(lambda: running.http2.idle)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", running.port))


# --- slow and greedy clients ----------------------------------------------------------------------


class Frames:
    """Reads HTTP/2 frames from a raw socket."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.buffer = b""

    def until(self, kind: int, stream: int) -> int:
        """Reads up to the next matching frame and returns the number of DATA bytes before it."""
        data = 0
        while True:
            while len(self.buffer) < 9 or len(self.buffer) < 9 + self.length():
                received = self.sock.recv(65536)
                assert received
                self.buffer += received
            n = self.length()
            found = (self.buffer[3], int.from_bytes(self.buffer[5:9], "big"))
            self.buffer = self.buffer[9 + n :]
            if found == (kind, stream):
                return data
            if found[0] == 0:
                data += n

    def length(self) -> int:
        return int.from_bytes(self.buffer[:3], "big")


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return (
        len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload
    )


def head(path: bytes) -> bytes:
    """Encodes request headers as HPACK literals."""
    fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", path), (b":authority", b"t"),
              (b"content-type", b"application/grpc"), (b"te", b"trailers")]  # fmt: skip
    return b"".join(b"\0" + bytes([len(n)]) + n + bytes([len(v)]) + v for n, v in fields)


WINDOW = frame(8, 0, 0, (1 << 30).to_bytes(4, "big"))
OPENING = PREFACE + frame(4, 0, 0, bytes.fromhex("0004") + (1 << 30).to_bytes(4, "big")) + WINDOW


def test_a_slowly_read_long_stream_does_not_starve_a_small_one(running: Running) -> None:
    """The delay of a small response is bounded by the kernel's and the server's buffers.

    It does not depend on the size of the long response.
    """
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        sock.connect(("127.0.0.1", running.port))
        sock.sendall(OPENING + frame(1, 4, 1, head(b"/t.T/Chat")))
        sock.sendall(frame(1, 4, 3, head(b"/t.T/Long")) + frame(0, 1, 3, message(b"400000000")))
        sock.settimeout(20)
        frames = Frames(sock)
        waits = []
        for n in range(5):
            frames.until(0, 3)
            sock.sendall(frame(0, 0, 1, message(b"ping%d" % n)))
            waits.append(frames.until(0, 1))
        assert max(waits) < 2_500_000
        assert running.in_loop(lambda: running.http2.accounts.out_bytes) < 1 << 20


def test_client_that_stops_reading(running: Running) -> None:
    with socket.create_connection(("127.0.0.1", running.port)) as sock:
        sock.sendall(OPENING)
        for n in range(100):
            stream = 2 * n + 1
            sock.sendall(
                frame(1, 4, stream, head(b"/t.T/Long")) + frame(0, 1, stream, message(b"400000000"))
            )
        running.wait(lambda: running.http2.open_streams == 100)
        with grpc.insecure_channel(f"127.0.0.1:{running.port}") as channel:
            echo = channel.unary_unary("/t.T/Echo")
            for _ in range(200):
                assert echo(b"x", timeout=10) == b"x"
        assert running.in_loop(lambda: running.http2.accounts.out_bytes) < 40 << 20
    running.wait(lambda: running.http2.open_streams == 0)
    assert running.in_loop(lambda: running.http2.accounts.out_bytes) == 0


def fill_with_a_silent_client(running: Running, monkeypatch: pytest.MonkeyPatch) -> socket.socket:
    """Adds a second connection. When that one counts as idle, the first is old enough too."""
    silent = socket.create_connection(("127.0.0.1", running.port))
    running.wait(lambda: len(running.listener.sniffers) == 2)
    monkeypatch.setattr(memory_accounts, "has_room_for_client", lambda *_: False)
    return silent


def test_a_request_that_arrives_in_a_long_turn_is_not_idle(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    def long_turn() -> None:
        probe.sendall(b"GET /livez HTTP/1.1\r\n\r\n")
        wait_until(running.http2.accounts.make_room)

    with (
        socket.create_connection(("127.0.0.1", running.port), 20) as probe,
        fill_with_a_silent_client(running, monkeypatch) as silent,
    ):
        running.in_loop(long_turn)
        assert probe.recv(100).startswith(b"HTTP/1.1 204")
        assert closed(silent)


def test_a_client_is_not_idle_just_after_a_long_handshake(
    secure: Running, certificate: tuple[Path, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    connection_made = listener.ProtocolSniffer.connection_made
    gave_way = []

    def then_make_room(sniffer: listener.ProtocolSniffer, transport: object) -> None:
        connection_made(sniffer, transport)
        gave_way.append(secure.http2.accounts.make_room())

    monkeypatch.setattr(listener.ProtocolSniffer, "connection_made", then_make_room)
    client = handshake.TlsHandshake(client_context(certificate[0]), "localhost")
    with socket.create_connection(("127.0.0.1", secure.port), 20) as sock:
        data = b""
        while not client.step(data):
            sock.sendall(client.output())
            data = sock.recv(65536)
        with fill_with_a_silent_client(secure, monkeypatch):
            secure.wait(secure.http2.accounts.make_room)
        sock.sendall(client.output())  # the handshake's last message
        secure.wait(lambda: bool(gave_way))
    assert gave_way == [False]
