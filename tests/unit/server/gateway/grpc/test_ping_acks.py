"""When an HTTP/2 connection acknowledges grpc-go's bandwidth pings, and other pings."""

import pytest
from h2.events import DataReceived, PingAckReceived

from tests.support.clients.h2_client import SECOND, Pair, Server, message

BANDWIDTH = bytes([2, 4, 16, 16, 9, 14, 7, 7])
KEEP_ALIVE = bytes(8)
FREQUENT_PING_US = 20_000
SAMPLE_BYTES = 8192


class Pinger(Pair):
    """A client whose first bandwidth ping has just been acknowledged."""

    def __init__(self) -> None:
        self.clock = Server()
        super().__init__(self.clock.http2)
        self.clock.later(1)  # the timer's period starts now
        assert self.ping(BANDWIDTH) == [BANDWIDTH]

    def take_acks(self) -> list[bytes]:
        self.run()
        events, self.events = self.events, []
        return [event.ping_data for event in events if isinstance(event, PingAckReceived)]

    def ping(self, payload: bytes) -> list[bytes]:
        self.client.ping(payload)
        return self.take_acks()

    def fetch(self, size: int) -> None:
        """Has the server send this many bytes of DATA."""
        self.call("/t.T/Echo", message(bytes(size - len(message(b"")))))


@pytest.mark.parametrize(
    ("pause_us", "size", "acks"),
    [
        (FREQUENT_PING_US - 1, SAMPLE_BYTES - 1, []),
        (FREQUENT_PING_US, SAMPLE_BYTES - 1, [BANDWIDTH]),
        (FREQUENT_PING_US - 1, SAMPLE_BYTES, [BANDWIDTH]),
    ],
)
def test_only_a_frequent_ping_after_little_data_waits(
    pause_us: int, size: int, acks: list[bytes]
) -> None:
    client = Pinger()
    client.fetch(size)
    client.clock.later(pause_us)
    assert client.ping(BANDWIDTH) == acks
    client.clock.later(SECOND // 2)
    assert acks + client.take_acks() == [BANDWIDTH]


def test_the_ack_precedes_the_response_that_completes_a_sample() -> None:
    client = Pinger()
    assert client.ping(BANDWIDTH) == []
    client.fetch(SAMPLE_BYTES - 100)
    assert client.take_acks() == []
    client.fetch(100)
    kinds = [type(event) for event in client.events]
    assert kinds.index(PingAckReceived) < kinds.index(DataReceived)
    assert client.take_acks() == [BANDWIDTH]
    assert client.ping(BANDWIDTH) == []  # the next sample has begun


def test_other_pings_are_acknowledged_at_once_and_in_order() -> None:
    client = Pinger()
    assert client.ping(BANDWIDTH) == []
    assert client.ping(KEEP_ALIVE) == [BANDWIDTH, KEEP_ALIVE]


def test_delayed_pings_count_as_a_flood_too() -> None:
    client = Pinger()
    for _ in range(3):
        assert client.goaway is None
        client.ping(BANDWIDTH)
    assert client.goaway is not None and client.goaway[1] == b"too_many_pings"


@pytest.mark.parametrize("payload", [BANDWIDTH, KEEP_ALIVE])
@pytest.mark.parametrize(("pings", "is_closed"), [(1000, False), (1002, True)])
def test_unread_acks_are_limited(payload: bytes, pings: int, is_closed: bool) -> None:
    pair = Pair(Server(ping_min_us=0).http2)
    pair.connection.pause_writing()
    for _ in range(pings):
        pair.client.ping(payload)
    pair.run()
    assert pair.transport.closed == is_closed
