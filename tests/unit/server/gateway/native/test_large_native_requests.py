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
from kvnode.server.gateway.memory.monitor import MemoryMonitor
from kvnode.server.gateway.memory.pools import PoolNumber
from kvnode.server.gateway.memory.stalls import STALL_SWEEPS, StalledClients
from tests.support.clients.binding import CANCEL, PING, PONG, RECEIVING, put
from tests.support.in_memory.gateway import Applier, Call, applier, gateway, store
from tests.support.in_memory.native_client import NativeClient
from tests.unit.server.gateway.memory.full_pool import fill_pool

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
    assert 20 * MIB < port.accounts.charged_bytes < 23 * MIB
    assert port.reply_to(second, PING)[4] == RECEIVING  # a PONG would make it send the read again
    cancelled = port.reply_to(second, CANCEL, (1).to_bytes(4, "little"))
    assert native.decode_responses(cancelled, 1)[0][1] == Code.CANCELLED
    assert port.reply_to(second, PING)[4] == PONG


def test_a_client_that_does_not_read_has_a_minute_if_nobody_waits(port: Port) -> None:
    port.reply_to(port.clients[1], PING)  # so that it is not silent for too long
    started_us = monotonic_us()
    port.request(port.clients[0], 1, Kind.TXN, LIST)
    stalls = StalledClients(port.accounts)
    for _ in range(59):
        stalls.sweep()
    port.native.conns.expire(started_us + 59_000_000)
    assert port.native.conns.connections == 2
    port.native.conns.expire(monotonic_us() + 61_000_000)
    assert port.accounts.pools.used_bytes == 0


def test_a_client_that_does_not_read_makes_way(port: Port) -> None:
    for client in port.clients:
        port.request(client, 1, Kind.TXN, LIST)
    stalls = StalledClients(port.accounts)
    for _ in range(STALL_SWEEPS):
        stalls.sweep()
    assert port.native.conns.connections == 2
    port.serve_until(lambda: stalls.sweep() or port.native.conns.connections == 1)
    port.gateway.pump()
    assert port.accounts.pools.used_bytes > 20 * MIB


def test_the_wait_for_memory_is_no_silence(port: Port) -> None:
    conns = port.native.conns
    second = port.clients[1]
    with closing(fill_pool(port.accounts, PoolNumber.RESPONSES)):
        port.request(second, 1, Kind.RANGE, pb.RangeRequest(key=b"k").SerializeToString())
        later_us = monotonic_us() + 61_000_000
        assert conns.expire(later_us) == 1, "only the idle client"
    port.serve_until(lambda: port.gateway.pump() or second.socket.poll(0))
    assert conns.expire(later_us + 1) == 0
    assert conns.expire(later_us + 61_000_000) == 1


def test_a_response_above_the_clients_limit_refuses_no_small_call(port: Port) -> None:
    client = port.clients[0]
    port.request(client, 1, Kind.TXN, LIST)
    port.request(client, 2, Kind.STATUS, b"")
    assert port.native.conns.connections == 2


def test_the_pieces_of_a_large_request_wait_for_their_memory(port: Port, applier: Applier) -> None:
    client = port.clients[1]
    with closing(fill_pool(port.accounts, PoolNumber.REQUESTS)):
        message = native.encode_requests(0, 0, [(1, Kind.PUT, 0, put(b"k", bytes(MIB)))])
        for piece in native.split(message):
            client.socket.send(piece)
        port.serve_until(lambda: port.accounts.pools.waiting(PoolNumber.REQUESTS))
        assert not port.gateway.paths.proposals.open
    port.serve_until(lambda: port.gateway.paths.proposals.open)
    applier.turn()
    assert client.answer(1).code == Code.OK
