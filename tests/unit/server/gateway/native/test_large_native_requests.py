"""Large native responses wait for their memory, and other requests of their clients go on."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import pytest
import zmq

from kvnode.base.codes import Code, Kind
from kvnode.base.limits import MIB
from kvnode.base.system.clock import monotonic_us
from kvnode.config.node_config import Config
from kvnode.net import native
from kvnode.proto import rpc_pb2 as pb
from kvnode.server.gateway.context.cluster_view import ClusterView
from kvnode.server.gateway.gateway import Gateway
from kvnode.server.gateway.memory.accounts import AccountHolder
from kvnode.server.gateway.memory.monitor import MemoryMonitor
from tests.support.clients.binding import CANCEL, PING, PONG, RECEIVING, put
from tests.support.in_memory.gateway import Applier, Call, applier, gateway, store
from tests.support.in_memory.native_client import NativeClient

__all__ = ["applier", "gateway", "store"]  # fixtures
LIMITS = Config(max_all_clients_bytes=64 * MIB, max_client_bytes=8 * MIB, gateways=1)
pytestmark = pytest.mark.parametrize("gateway", [LIMITS], indirect=True, ids=["64 MiB"])

LIST = pb.TxnRequest(success=[{"request_range": {"key": b"k"}}] * 20).SerializeToString()
"""Its response has 20 MiB. One fits at a time."""


class Port:
    """The native port with two clients. The first never reads."""

    def __init__(self, gateway: Gateway, stack: ExitStack) -> None:
        self.gateway = gateway
        self.native = gateway.ports.native
        self.accounts = gateway.paths.accounts
        self.clients = []
        for _ in range(2):
            gateway.turns.run = gateway.turn  # a new client needs turns for its HELLO
            gateway.turns.loop.add_reader(self.native.socket.FD, self.native.on_socket)
            self.clients.append(stack.enter_context(closing(NativeClient(gateway))))
        self.clients[0].socket.setsockopt(zmq.RCVHWM, 1)

    def handle(self, client: NativeClient) -> None:
        """Handles the message that the client has sent, and runs the long reads that can go on."""
        client.wait_for_router()
        self.native.on_socket()
        for _ in range(100):
            self.gateway.pump()
        self.gateway.check()

    def request(self, client: NativeClient, number: int, kind: Kind, body: bytes) -> None:
        client.request((number, kind, 0, body))
        self.handle(client)

    def reply_to(self, client: NativeClient, opcode: int, body: bytes = b"") -> bytes:
        client.send(opcode, body)
        self.serve_until(lambda: client.socket.poll(0))
        return client.socket.recv()

    def serve_until(self, condition: Callable[[], object]) -> None:
        self.clients[0].carry_until(lambda: self.native.on_socket() or condition())


@pytest.fixture(autouse=True)
def has_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ClusterView, "leader", lambda _: 1)


@pytest.fixture
def port(gateway: Gateway, applier: Applier, monkeypatch: pytest.MonkeyPatch) -> Iterator[Port]:
    monkeypatch.setattr(MemoryMonitor, "tick", lambda _: None)
    Call(gateway, "/etcdserverpb.KV/Put", put(b"k", bytes(MIB)))
    applier.turn()
    with ExitStack() as stack:
        yield Port(gateway, stack)


def test_a_read_waits_without_memory_and_can_be_cancelled(port: Port) -> None:
    second = port.clients[1]
    for client in port.clients:
        port.request(client, 1, Kind.TXN, LIST)
    for _ in range(100):  # the ceiling rises
        port.accounts.tick()
        port.gateway.pump()
    assert 20 * MIB < port.accounts.out_bytes < 23 * MIB
    assert port.reply_to(second, PING)[4] == RECEIVING  # a PONG would make it send the read again
    cancelled = port.reply_to(second, CANCEL, (1).to_bytes(4, "little"))
    assert native.decode_responses(cancelled, 1)[0][1] == Code.CANCELLED
    assert port.reply_to(second, PING)[4] == PONG


@pytest.mark.parametrize(("others_wait", "seconds"), [(False, 60), (True, 10)])
def test_a_client_that_does_not_read_makes_way(port: Port, others_wait: bool, seconds: int) -> None:
    port.reply_to(port.clients[1], PING)  # so that it is not silent for too long
    started_us = monotonic_us()
    for client in port.clients[: 1 + others_wait]:
        port.request(client, 1, Kind.TXN, LIST)
    port.native.conns.expire(started_us + (seconds - 1) * 1_000_000)
    assert port.native.conns.connections == 2
    port.native.conns.expire(monotonic_us() + (seconds + 1) * 1_000_000)
    assert port.accounts.out_bytes == 0
    port.gateway.pump()
    assert (port.accounts.out_bytes > 20 * MIB) == others_wait


def test_a_response_above_the_clients_limit_refuses_no_small_call(port: Port) -> None:
    client = port.clients[0]
    port.request(client, 1, Kind.TXN, LIST)
    port.request(client, 2, Kind.STATUS, b"")
    assert port.native.conns.connections == 2


def test_the_pieces_of_a_large_request_wait_for_their_turn(port: Port, applier: Applier) -> None:
    client = port.clients[1]
    with closing(AccountHolder(port.accounts, None)) as hog:
        hog.add(port.accounts.budget.pools(0)["tight"])
        message = native.encode_requests(0, 0, [(1, Kind.PUT, 0, put(b"k", bytes(MIB)))])
        for piece in native.split(message):
            client.socket.send(piece)
        for _ in range(20):
            port.serve_until(lambda: port.native.sockets.waiting)
        assert port.accounts.in_bytes - hog.size < 100_000
        port.accounts.tick()
        port.serve_until(lambda: port.gateway.paths.proposals.open)
    applier.turn()
    assert client.answer(1).code == Code.OK
