"""A message must not depend on a later message to wake up the gateway.

libzmq's descriptor is edge-triggered, and a send consumes the edge of any message that has just
arrived. Unless the gateway polls again after sending, that request waits until the next one
arrives.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from kvnode.base.codes import Kind
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.server.gateway.gateway import Gateway
from tests.support.clients.binding import HELLO, HELLO_OK, PING, TIMEOUT_MS, Binding, put
from tests.support.in_memory.gateway import Applier, applier, gateway, store

__all__ = ["applier", "gateway", "store"]  # fixtures


@pytest.fixture
def binding(gateway: Gateway, applier: Applier) -> Iterator[Binding]:
    """A client whose put waits in the gateway's socket."""
    with closing(Binding(*gateway.ports.context.listeners)) as binding:
        binding.send(HELLO, kvnodepb.Hello(version_min=1, version_max=1).SerializeToString())
        assert gateway.ports.native.socket.poll(TIMEOUT_MS)
        gateway.ports.native.on_socket()
        assert binding.receive()[0] == HELLO_OK
        binding.request((1, Kind.PUT, 0, put(b"k", b"v")))
        assert gateway.ports.native.socket.poll(TIMEOUT_MS)
        yield binding


def ping_without_an_edge(gateway: Gateway, binding: Binding) -> None:
    binding.send(PING)
    assert gateway.ports.native.socket.poll(TIMEOUT_MS)  # consumes the edge, as a send would


def test_a_message_that_arrives_while_others_are_served_is_read(
    gateway: Gateway, binding: Binding
) -> None:
    native, pump = gateway.ports.native, gateway.ports.native.pump

    def pump_and_ping() -> None:
        native.pump = pump
        pump()
        ping_without_an_edge(gateway, binding)

    native.pump = pump_and_ping
    native.on_socket()
    assert native.pump is pump and not native.socket.poll(0)


def test_the_socket_is_read_after_the_result_of_a_write_is_sent(
    gateway: Gateway, applier: Applier, binding: Binding
) -> None:
    gateway.ports.native.on_socket()
    ping_without_an_edge(gateway, binding)
    applier.turn()
    gateway.turn()
    assert not gateway.ports.native.socket.poll(0)
