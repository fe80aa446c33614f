"""A message must not depend on a later message to wake up the gateway.

libzmq's descriptor is edge-triggered, and a send consumes the edge of any message that has just
arrived. Unless the gateway polls again after sending, that request waits until the next one
arrives.
"""

import asyncio
from collections.abc import Iterator
from contextlib import closing

import pytest

from kvnode.base.codes import Kind
from kvnode.server.gateway.gateway import Gateway
from kvnode.server.gateway.leases.lease_service import GATHER_SECONDS
from kvnode.server.gateway.native.admin import TURN_REQUESTS
from tests.support.clients.binding import PING, put
from tests.support.in_memory.gateway import Applier, applier, gateway, store
from tests.support.in_memory.native_client import NativeClient

__all__ = ["applier", "gateway", "store"]  # fixtures


@pytest.fixture
def binding(gateway: Gateway, applier: Applier) -> Iterator[NativeClient]:
    """A client whose put waits in the gateway's socket."""
    with closing(NativeClient(gateway)) as binding:
        binding.request((1, Kind.PUT, 0, put(b"k", b"v")))
        binding.wait_for_router()
        yield binding


def ping_without_an_edge(binding: NativeClient) -> None:
    binding.send(PING)
    binding.wait_for_router()  # consumes the edge, as a send would


def test_a_message_that_arrives_while_a_turn_sends_is_read(
    gateway: Gateway, binding: NativeClient
) -> None:
    native, pump = gateway.ports.native, gateway.ports.native.pump

    def pump_and_ping() -> None:
        native.pump = pump
        pump()
        ping_without_an_edge(binding)
        native.conns.leave()  # any send

    native.pump = pump_and_ping
    native.on_socket()
    assert native.pump is pump and not native.socket.poll(0)


def test_the_socket_is_read_after_the_result_of_a_write_is_sent(
    gateway: Gateway, applier: Applier, binding: NativeClient
) -> None:
    gateway.ports.native.on_socket()
    ping_without_an_edge(binding)
    applier.turn()
    gateway.turn()
    assert not gateway.ports.native.socket.poll(0)


@pytest.mark.usefixtures("applier")
@pytest.mark.parametrize("count", [TURN_REQUESTS, TURN_REQUESTS + 1])
def test_requests_for_python_get_a_second_turn_only_if_some_are_left(
    gateway: Gateway, count: int
) -> None:
    native, turns = gateway.ports.native, gateway.turns
    with closing(NativeClient(gateway)) as binding:
        binding.request(*[(id, Kind.LEASE_KEEP_ALIVE, 0, b"\x08\x07") for id in range(count)])
        binding.wait_for_router()
        binding.carry_until(lambda: turns.due is None)
        native.on_socket()
        assert gateway.paths.leases.calls.open_count == TURN_REQUESTS
        assert not gateway.paths.leases.calls.awake, "they were not passed on in the same turn"
        assert (turns.due is not None) == (count > TURN_REQUESTS)


@pytest.mark.usefixtures("applier")
def test_a_keep_alive_is_sent_although_no_others_join_it(gateway: Gateway) -> None:
    calls, loop = gateway.paths.leases.calls, gateway.turns.loop
    for _ in range(2):
        calls.submit(Kind.LEASE_KEEP_ALIVE, b"\x08\x07", lambda *_: None)
        gateway.turn()
    assert len(calls.requests_to_resend()) == 1
    loop.run_until_complete(asyncio.sleep(2 * GATHER_SECONDS))  # timers fire in order
    assert len(calls.requests_to_resend()) == 2
