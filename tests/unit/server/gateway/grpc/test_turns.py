"""Which input makes an HTTP/2 connection request a turn of the gateway."""

import struct

import pytest

from tests.support.clients.h2_client import SETTINGS_FRAME, Pair, Server, message

DATA, RST_STREAM, PING, WINDOW_UPDATE = 0, 3, 6, 8


def frame(kind: int, stream: int, payload: bytes, flags: int = 0) -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


GO_PING = frame(WINDOW_UPDATE, 0, (100).to_bytes(4)) + frame(PING, 0, b"12345678")
PING_ACK = frame(PING, 0, b"12345678", flags=1)


def requests_turn(server: Server, pair: Pair, data: bytes) -> bool:
    turns: list[bool] = []
    server.http2.on_work = lambda: turns.append(True)
    pair.give(data)
    server.http2.check()
    return bool(turns)


def connect(calls: int = 1) -> tuple[Server, Pair]:
    """Returns a connection with open streaming calls. Only its own window limits the output."""
    server = Server()
    pair = Pair(server.http2, ack_data=False, window=1 << 20)
    for _ in range(calls):
        pair.send(pair.open("/t.T/Chat"), message(b"x"))
    pair.run()
    return server, pair


@pytest.mark.parametrize("calls", [0, 1])
@pytest.mark.parametrize("split", [0, 13, 29])
def test_a_ping_is_answered_without_a_turn(calls: int, split: int) -> None:
    server, pair = connect(calls)
    assert not requests_turn(server, pair, GO_PING[:split])
    assert not requests_turn(server, pair, GO_PING[split:])
    assert pair.take() == PING_ACK


CALL_INPUT = {
    "message": frame(DATA, 1, message(b"x")),
    "message in an incomplete frame": frame(DATA, 1, message(b"") * 2)[:-1],
    "half-close": frame(DATA, 1, b"", flags=1),
    "reset": frame(RST_STREAM, 1, bytes(4)),
    "window": frame(WINDOW_UPDATE, 1, (1).to_bytes(4)),
    "settings": SETTINGS_FRAME,
}


@pytest.mark.parametrize("name", CALL_INPUT)
def test_input_for_a_call_requests_a_turn(name: str) -> None:
    server, pair = connect(calls=0)
    server.http2.route_python("/t.T/Silent", lambda _: None, True, True)
    pair.open("/t.T/Silent")
    assert requests_turn(server, pair, pair.client.data_to_send())
    pair.run()
    assert requests_turn(server, pair, GO_PING + CALL_INPUT[name])


def test_a_call_that_nghttp2_resets_requests_a_turn() -> None:
    server, pair = connect()
    overflow = frame(WINDOW_UPDATE, 1, (2**31 - 1).to_bytes(4))
    # Newer versions of nghttp2 close the connection instead.
    assert requests_turn(server, pair, overflow) or pair.transport.closed


def test_output_that_waited_for_the_window_is_written_in_a_turn() -> None:
    server, pair = connect()
    pair.send(1, message(bytes(70_000)))
    pair.run()
    assert requests_turn(server, pair, GO_PING)
    assert not pair.take()
    server.http2.flush()
    assert pair.take() == PING_ACK + frame(DATA, 1, bytes(100))
