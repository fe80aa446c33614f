"""A gRPC call that has ended is reported at once, even if the server sends nothing more."""

import asyncio
import select
from collections.abc import Callable, Coroutine
from contextlib import closing
from unittest.mock import Mock

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection

from kvnode.client.endpoints import Endpoint
from kvnode.client.links.grpc_calls import LOST, UNPROCESSED, GrpcCalls
from kvnode.client.links.grpc_channel import GrpcChannel
from kvnode.loadgen.connections import GrpcLoadConnection
from kvnode.loadgen.target import Target
from tests.unit.client.grpc_stub import GrpcStub

FIRST_STREAM = 1
REFUSAL = [(":status", "200"), ("grpc-status", "7"), ("grpc-message", "denied")]


class Wire:
    """Connects a channel with a server that the test controls. It needs a running loop."""

    def __init__(self) -> None:
        self.server = H2Connection(H2Configuration(client_side=False))
        self.server.initiate_connection()
        self.channel = GrpcChannel(Endpoint("http", "localhost", 1), lambda: 3, "test")
        self.channel.connection_made(Mock(write=self.server.receive_data, is_closing=lambda: False))

    def call(self, body: bytes = b"") -> asyncio.Future[tuple[int, bytes]]:
        outcome = asyncio.get_running_loop().create_future()
        self.channel.call(b"/method", body, (), outcome)
        return outcome

    def deliver(self) -> None:
        """Passes the server's output to the channel."""
        data = self.server.data_to_send()
        self.channel.get_buffer(0)[: len(data)] = data
        self.channel.buffer_updated(len(data))

    def respond(self, headers: list[tuple[str, str]]) -> None:
        self.server.send_headers(FIRST_STREAM, headers, end_stream=True)
        self.deliver()


async def malformed_response() -> None:
    wire = Wire()
    outcome = wire.call()
    wire.respond([(":status", "no number")])
    assert outcome.result()[0] == LOST


async def goaway_before_a_call_is_sent() -> None:
    wire = Wire()
    wire.call()
    wire.deliver()
    unsent = wire.call()
    wire.server.close_connection(last_stream_id=FIRST_STREAM)
    wire.deliver()
    assert unsent.result()[0] == UNPROCESSED


async def refusal_in_the_middle_of_a_request() -> None:
    wire = Wire()
    outcome = wire.call(bytes(1 << 20))
    wire.respond(REFUSAL)
    assert outcome.result() == (7, b"denied")


async def end_of_a_stream_without_a_reset() -> None:
    wire = Wire()
    wire.channel.stream(b"/method", (), one_request=False, on_failure=Mock())
    wire.channel.retire()
    wire.respond(REFUSAL)
    assert wire.channel.close_reason == "the connection was no longer needed"


@pytest.mark.parametrize(
    "case",
    [
        malformed_response,
        goaway_before_a_call_is_sent,
        refusal_in_the_middle_of_a_request,
        end_of_a_stream_without_a_reset,
    ],
)
def test_the_client(case: Callable[[], Coroutine[None, None, None]]) -> None:
    asyncio.run(case())


@pytest.mark.parametrize("page", [b"<html>Bad Gateway</html>", bytes(5)])
@pytest.mark.parametrize(
    ("headers", "reason"),
    [
        ({":status": "502"}, b"HTTP status 502"),
        ({":status": "403", "content-type": "application/grpc"}, b"HTTP status 403"),
        ({":status": "200", "content-type": "text/html"}, b"a web page"),
    ],
)
def test_a_proxys_page_is_no_message(headers: dict[str, str], reason: bytes, page: bytes) -> None:
    calls = GrpcCalls(b"http", b"localhost")
    calls.start(b"/method", "waiter", None, ()).send(b"", True)
    server = H2Connection(H2Configuration(client_side=False))
    server.initiate_connection()
    server.receive_data(calls.next_output())
    server.send_headers(FIRST_STREAM, list(headers.items()))
    server.send_data(FIRST_STREAM, page, end_stream=True)
    [(_, status, text)] = calls.receive(server.data_to_send())
    assert status == LOST and reason in text


def test_a_proxy_without_http2() -> None:
    with pytest.raises(ValueError, match="HTTP status 502"):
        GrpcCalls(b"http", b"localhost").receive(b"HTTP/1.1 502 Bad Gateway\r\n\r\n")


def test_the_load_generator() -> None:
    with (
        closing(GrpcStub(lambda *_: "http malformed")) as server,
        closing(GrpcLoadConnection(Target("test", [server.endpoint], 60), 0)) as link,
    ):
        link.maintain()
        link.calls.start(b"/method", "waiter", b"", ())
        while len(link.calls):
            select.select([link.fd], [], [], 30)
            link.receive()
            link.flush()
        assert [event[:2] for event in link.events] == [("waiter", LOST)]
