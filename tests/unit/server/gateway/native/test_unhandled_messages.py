"""A native message that takes more than a share of a turn, and the messages that follow it."""

from collections.abc import Iterator

import pytest

from kvnode._core.shared.counters import CONSENSUS_LIVENESS, LEADER_ID
from kvnode._core.shared.work import QUEUE_SHARE, work_done
from kvnode.base.codes import Code, Kind
from kvnode.base.limits import MIB
from kvnode.base.system.clock import monotonic_us
from kvnode.config.node_config import Config
from kvnode.net.frames import Leader
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as rpcpb
from kvnode.server.gateway.gateway import Gateway
from tests.support.clients.binding import HELLO, RECEIVING, put
from tests.support.in_memory.gateway import Applier, applier, gateway, store
from tests.support.in_memory.native_client import NativeClient

__all__ = ["applier", "gateway", "store"]  # fixtures
pytestmark = pytest.mark.parametrize(
    "gateway", [Config(max_client_bytes=8 * MIB)], indirect=True, ids=["8 MiB of credit"]
)

Item = tuple[int, int, int, bytes]


@pytest.fixture
def client(gateway: Gateway, applier: Applier) -> Iterator[NativeClient]:
    binding = NativeClient(gateway)
    yield binding
    binding.close()


def puts(ids: range) -> list[Item]:
    """Two of these puts are a share."""
    return [(number, Kind.PUT, 0, put(b"k", bytes(MIB))) for number in ids]


def send(gateway: Gateway, client: NativeClient, *items: Item) -> None:
    """Sends a message to a gateway without a backlog, which handles one share of it."""
    client.request(*items)
    client.wait_for_router()
    gateway.ports.native.messages.drain(monotonic_us())


def finish(gateway: Gateway, applier: Applier) -> None:
    while gateway.ports.native.messages.drain(monotonic_us()):
        applier.turn()


def serve_until(gateway: Gateway, applier: Applier, client: NativeClient, revision: int) -> None:
    def has_revision() -> bool:
        finish(gateway, applier)
        return applier.machine.revision == revision

    client.carry_until(has_revision)


def test_requests_keep_their_order(
    gateway: Gateway, applier: Applier, client: NativeClient
) -> None:
    send(gateway, client, *puts(range(7)))
    applier.turn()
    assert applier.machine.revision == 3
    client.request(*puts(range(7, 10)))
    client.request(*puts(range(10, 11)))
    serve_until(gateway, applier, client, revision=12)
    responses = [rpcpb.PutResponse.FromString(client.answer(n).body) for n in range(11)]
    assert [response.header.revision for response in responses] == list(range(2, 13))
    assert gateway.paths.accounts.in_bytes < MIB


def test_a_client_may_use_its_credit(
    gateway: Gateway, applier: Applier, client: NativeClient
) -> None:
    send(gateway, client, *puts(range(7)), (100, Kind.STATUS, 0, b""))
    applier.turn()
    assert client.answer(1).code == Code.OK
    client.request(*puts(range(7, 9)))
    client.request(*puts(range(9, 11)))
    serve_until(gateway, applier, client, revision=12)
    assert gateway.ports.native.conns.connections == 1
    assert client.answer(100).code == client.answer(10).code == Code.OK


def test_a_flood_of_hellos_gets_a_share_of_each_turn(
    gateway: Gateway, client: NativeClient
) -> None:
    """Python answers each HELLO. So a share must end after 1,000 at most."""
    port = gateway.ports.native
    before = work_done()
    client.send(HELLO, kvnodepb.Hello(version_min=1, version_max=1).SerializeToString())
    client.wait_for_router()
    assert port.messages.drain(monotonic_us()) == 1
    assert work_done() - before >= QUEUE_SHARE / 1000


def test_a_client_with_a_large_backlog_waits(
    gateway: Gateway, applier: Applier, client: NativeClient
) -> None:
    send(gateway, client, *puts(range(7)))
    for first in range(7, 27, 5):
        client.request(*puts(range(first, first + 5)))
    client.carry_until(lambda: gateway.ports.native.sockets.waiting)
    assert 5 * MIB < gateway.paths.accounts.charged_bytes < 10 * MIB
    serve_until(gateway, applier, client, revision=28)
    assert client.answer(26).code == Code.OK and gateway.paths.accounts.charged_bytes < MIB


def test_an_evicted_backlog_is_dropped(
    gateway: Gateway, applier: Applier, client: NativeClient
) -> None:
    send(gateway, client, *puts(range(7)))
    applier.turn()
    largest = max(gateway.paths.accounts.holders, key=lambda holder: holder.size)
    assert largest.evict is not None
    largest.evict()
    finish(gateway, applier)
    assert applier.machine.revision == 3 and gateway.paths.accounts.in_bytes < MIB


def test_a_client_is_told_not_to_resend_its_backlog(
    gateway: Gateway, applier: Applier, client: NativeClient
) -> None:
    send(gateway, client, *puts(range(3)))
    applier.turn()
    assert client.answer(1).code == Code.OK
    gateway.counters.set(LEADER_ID, 1)
    gateway.cluster.on_leader(Leader(1, term=1))
    gateway.counters.set(CONSENSUS_LIVENESS, 2 * monotonic_us())
    gateway.ports.native.messages.reassure_writers()
    finish(gateway, applier)
    assert client.receive()[0] == RECEIVING
