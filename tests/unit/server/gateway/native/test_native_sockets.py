"""What the gateway passes on to its ROUTER, and for how long it charges that."""

import socket
from collections.abc import Iterator
from contextlib import closing, suppress

import pytest

from kvnode.base.limits import MIB
from kvnode.base.system.clock import monotonic_us
from kvnode.net.native import Opcode, encode_message
from kvnode.server.gateway.gateway import Gateway
from kvnode.server.gateway.memory.accounts import AccountHolder
from kvnode.server.gateway.memory.pools import PoolNumber
from tests.support.clients.zmtp import COMMAND, GREETING, MORE, frame
from tests.support.in_memory.gateway import Applier, applier, gateway, store
from tests.support.in_memory.native_client import NativeClient
from tests.unit.server.gateway.memory.full_pool import fill_pool

__all__ = ["applier", "gateway", "store"]  # fixtures

HELLO = frame(encode_message(Opcode.HELLO, b"\x08\1\x10\1"))
PING = frame(b"\4PING\0\0", COMMAND)
PONG = frame(b"\4PONG", COMMAND)
LARGE = frame(bytes(MIB))


class Port:
    """The gateway's native port. Its ROUTER is emptied only when a test says so."""

    def __init__(self, gateway: Gateway) -> None:
        self.client = NativeClient(gateway)
        self.native = gateway.ports.native
        self.accounts = gateway.paths.accounts
        (url,) = gateway.ports.context.listeners
        self.address = "127.0.0.1", int(url.rpartition(":")[2])
        self.output: dict[socket.socket, bytes] = {}

    def connect(self, data: bytes, metadata: bytes = b"") -> socket.socket:
        """Returns a client that has sent its handshake and `data`. libzmq has greeted it."""
        sock = socket.create_connection(self.address)
        sock.sendall(GREETING + frame(b"\5READY" + metadata, COMMAND) + data)
        sock.setblocking(False)
        self.output[sock] = b""
        self.client.carry_until(lambda: self.read(sock))
        return sock

    def read(self, sock: socket.socket) -> bytes:
        """Returns all that the client has received so far."""
        with suppress(BlockingIOError):
            self.output[sock] += sock.recv(1 << 20)
        return self.output[sock]

    def serve_until(self, sock: socket.socket, wanted: bytes, count: int = 1) -> None:
        def has_arrived() -> bool:
            self.native.on_socket()
            return self.read(sock).count(wanted) >= count

        self.client.carry_until(has_arrived)

    def log_in(self) -> socket.socket:
        sock = self.connect(HELLO)
        self.serve_until(sock, b"KVN1\2")
        return sock

    def send(self, sock: socket.socket, data: bytes) -> None:
        """Returns once the gateway has read `data`, which must be the start of a frame."""
        before = self.accounts.in_bytes
        sock.sendall(data)
        self.client.carry_until(lambda: self.accounts.in_bytes >= before + len(data))

    def wait_closed(self, sock: socket.socket) -> None:
        """Waits until the gateway has closed the connection."""

        def is_closed() -> bool:
            try:
                return not sock.recv(4096)
            except OSError as error:
                return not isinstance(error, BlockingIOError)

        self.client.carry_until(is_closed)

    def close(self) -> None:
        for sock in self.output:
            sock.close()
        self.client.close()


@pytest.fixture
def port(gateway: Gateway, applier: Applier) -> Iterator[Port]:
    with closing(Port(gateway)) as made:
        yield made


@pytest.fixture
def hog(port: Port) -> Iterator[AccountHolder]:
    """Leaves no memory for large requests."""
    with closing(fill_pool(port.accounts, PoolNumber.REQUESTS)) as holder:
        yield holder


def test_a_message_is_never_taken_for_that_of_its_descriptors_next_owner(port: Port) -> None:
    first = port.connect(b"")
    port.serve_until(first, b"READY")
    first.sendall(frame(b"not a native message"))
    port.client.wait_for_router()
    first.close()
    port.client.carry_until(lambda: port.native.sockets.due)  # libzmq has closed its descriptor
    second = port.connect(HELLO)
    port.serve_until(second, b"KVN1")
    assert b"KVN1\2" in port.read(second) and b"KVN1\x08" not in port.read(second)


def test_what_a_closed_connection_has_left_stays_charged(port: Port) -> None:
    fixed_bytes, in_bytes = port.accounts.fixed_bytes, port.accounts.in_bytes
    sock = port.log_in()
    sock.sendall(frame(encode_message(Opcode.TAKEN, bytes(1000))) * 10)
    sock.close()
    port.client.carry_until(lambda: port.native.sockets.due)
    assert port.accounts.in_bytes > in_bytes + 10_000 and port.accounts.fixed_bytes > fixed_bytes
    port.native.on_socket()
    assert (port.accounts.fixed_bytes, port.accounts.in_bytes) == (fixed_bytes, in_bytes)
    assert port.native.conns.connections == 1


def test_a_client_waits_at_a_number_of_frames_and_then_goes_on(port: Port) -> None:
    sock = port.log_in()
    sock.sendall(frame(encode_message(Opcode.PING)) * 300)
    port.client.carry_until(lambda: port.native.sockets.waiting)
    assert port.native.conns.expire(monotonic_us() + 61_000_000) == 1  # only the other client
    assert port.native.messages.drain(monotonic_us()) <= 256
    port.serve_until(sock, b"KVN1\6", count=256)
    port.client.carry_until(lambda: port.native.on_socket() or not port.native.sockets.waiting)


def test_a_flood_of_heartbeats_waits_and_is_answered(port: Port) -> None:
    sock = port.log_in()
    sock.sendall(PING * 2000 + frame(encode_message(Opcode.PING)))
    port.client.carry_until(lambda: port.native.sockets.flooding)
    port.serve_until(sock, b"KVN1\6")
    assert PONG in port.read(sock)


def test_frames_without_an_end_are_closed_after_some_sweeps(port: Port) -> None:
    sock = port.log_in()
    sock.sendall(frame(b"", MORE) * 1000)
    port.client.carry_until(lambda: port.native.sockets.waiting)
    for _ in range(6):
        port.native.sockets.sweep()
    port.wait_closed(sock)


def test_only_a_client_without_a_hello_has_a_deadline(
    port: Port, caplog: pytest.LogCaptureFixture
) -> None:
    accepted, silent = port.log_in(), port.connect(PING)
    port.serve_until(silent, PONG)
    for _ in range(20):
        port.native.sockets.sweep()
    port.wait_closed(silent)
    assert "no accepted HELLO in time" in caplog.text
    accepted.sendall(PING)
    port.serve_until(accepted, PONG)


def test_proof_returns_the_announced_routing_id_at_any_time(port: Port) -> None:
    proof = frame(encode_message(Opcode.PROOF))
    anonymous = port.log_in()
    anonymous.sendall(proof)
    port.serve_until(anonymous, proof)
    named = port.connect(proof, metadata=b"\x08Identity\0\0\0\4name")
    port.serve_until(named, frame(encode_message(Opcode.PROOF, b"name")))


@pytest.mark.parametrize("place", ["libzmq", "unhandled", "TCP"])
def test_input_is_delayed_until_it_has_been_handled(port: Port, place: str) -> None:
    """The loop is idle while libzmq's thread works. That must not make old writes count as new."""
    sockets = port.native.sockets
    sock = port.log_in()
    assert not sockets.has_delayed_input()
    count = 300 if place == "TCP" else 1
    sock.sendall(frame(encode_message(Opcode.PING)) * count)
    port.client.wait_for_router()
    if place == "unhandled":
        port.native.messages.drain(monotonic_us(), False)
    assert sockets.has_delayed_input()
    port.client.carry_until(lambda: port.native.on_socket() or not sockets.has_delayed_input())


def test_a_large_frame_needs_no_pool_while_the_general_memory_is_free(
    port: Port, hog: AccountHolder
) -> None:
    hog.add(-port.accounts.in_bytes)
    port.send(port.log_in(), LARGE[:100])
    assert not port.native.sockets.waiting and port.accounts.in_bytes >= MIB


def test_a_large_frame_keeps_its_memory_until_it_has_been_handled(
    port: Port, hog: AccountHolder
) -> None:
    pools = port.accounts.pools
    sock = port.log_in()
    message = frame(encode_message(Opcode.TAKEN, bytes(70_000)))
    port.send(sock, message[:100])
    assert port.native.sockets.waiting
    hog.close()
    pools.grant_waiting()
    port.native.on_socket()
    assert not port.native.sockets.waiting
    sock.sendall(message[100:])
    port.client.wait_for_router()
    port.native.messages.drain(monotonic_us(), False)
    assert pools.used_bytes == len(message)
    port.native.on_socket()
    assert pools.used_bytes == 0


@pytest.mark.usefixtures("hog")
def test_a_large_frame_waits_for_memory_after_a_heartbeat_too(port: Port) -> None:
    sock = port.log_in()
    sock.sendall(PING)
    port.serve_until(sock, PONG)
    port.send(sock, LARGE[:100])
    assert port.native.sockets.waiting


@pytest.mark.parametrize("says_goodbye", [False, True])
def test_unread_output_is_charged(port: Port, says_goodbye: bool) -> None:
    """libzmq keeps up to 256 messages for a client, also if they are no responses."""
    sock = port.log_in()
    accounts, sockets = port.accounts, port.native.sockets

    def handle(frames: bytes) -> None:
        sock.sendall(frames)
        port.client.wait_for_router()
        port.client.carry_until(lambda: port.native.on_socket() or not sockets.has_delayed_input())

    for _ in range(100):  # this fills the kernel's buffers too
        handle(frame(encode_message(Opcode.PING, bytes(1024))) * 20)
    if says_goodbye:
        handle(frame(encode_message(Opcode.GOODBYE)))
        assert port.native.conns.connections == 1  # only the other client
    assert accounts.in_bytes + accounts.out_bytes > 128 * 1024
    port.client.carry_until(lambda: port.read(sock) and not sockets.has_output)
    port.native.pump()
    assert accounts.in_bytes + accounts.out_bytes < 4096
