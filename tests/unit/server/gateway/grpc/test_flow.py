"""Tests Http2 without sockets: flow control, fairness, keep-alive, Python handlers and fuzzing."""

import base64
import os
import random
import struct

import h2.events
import h2.exceptions
import pytest

from kvnode.server.gateway.grpc.connection import Connection
from tests.fuzz.fuzz_h2 import fuzz, mutate, session
from tests.support.clients.h2_client import SECOND, SETTINGS_FRAME, Answer, Pair, Server, message


@pytest.fixture
def server() -> Server:
    return Server()


@pytest.fixture
def pair(server: Server) -> Pair:
    return Pair(server.http2)


# --- flow control and fairness --------------------------------------------------------------------


def test_long_message_waits_for_the_window(server: Server) -> None:
    pair = Pair(server.http2, ack_data=False)
    stream = pair.open("/t.T/Long")
    pair.client.send_data(stream, message(b"5000000"), end_stream=True)
    pair.run()
    assert len(pair.answers[stream].data) == 65535
    assert server.http2.accounts.out_bytes <= 600_000
    for _ in range(200):
        if pair.answers[stream].ended:
            break
        for unit in (None, stream):
            pair.client.increment_flow_control_window(60_000, unit)
        pair.run()
        assert server.http2.accounts.out_bytes <= 600_000
    answer = pair.answers[stream]
    assert [len(m) for m in answer.messages] == [5_000_000]
    assert answer.status == 0
    assert "space" in server.upcalls()


def test_a_paused_transport_gets_no_writes(server: Server) -> None:
    pair = Pair(server.http2, window=1 << 30)
    pair.client.increment_flow_control_window(1 << 30)
    pair.run()
    stream = pair.open("/t.T/Long")
    pair.client.send_data(stream, message(b"20000000"), end_stream=True)
    pair.connection.pause_writing()
    pair.give(pair.client.data_to_send())
    before = pair.transport.total
    for _ in range(20):
        server.http2.flush()
    assert pair.transport.total == before
    assert server.http2.accounts.charged_bytes <= 800_000
    pair.connection.resume_writing()
    pair.run()
    assert [len(m) for m in pair.answers[stream].messages] == [20_000_000]


def test_a_flush_writes_a_bounded_amount(server: Server) -> None:
    pair = Pair(server.http2, window=1 << 30)
    pair.client.increment_flow_control_window(1 << 30)
    pair.run()
    stream = pair.open("/t.T/Long")
    pair.client.send_data(stream, message(b"50000000"), end_stream=True)
    pair.give(pair.client.data_to_send())
    while True:
        before = pair.transport.total
        server.http2.flush()
        wrote = pair.transport.total - before
        assert wrote <= 300_000
        if wrote == 0:
            break


def test_a_long_stream_does_not_starve_small_ones(server: Server) -> None:
    """A small response waits for only one write of a stream that always has data."""
    pair = Pair(server.http2, window=1 << 30)
    pair.client.increment_flow_control_window(1 << 30)
    chat = pair.open("/t.T/Chat")
    pair.run()
    long = pair.open("/t.T/Long")
    pair.client.send_data(long, message(b"200000000"), end_stream=True)
    pair.give(pair.client.data_to_send())
    for _ in range(10):
        server.http2.flush()
    waits = []
    for turn in range(20):
        pair.on_bytes(pair.take())
        pair.client.send_data(chat, message(b"%d" % turn))
        pair.give(pair.client.data_to_send())
        before = len(pair.answers[long].data)
        while len(pair.answers[chat].messages) == turn:
            server.http2.flush()
            pair.on_bytes(pair.take())
        waits.append(len(pair.answers[long].data) - before)
    assert max(waits) <= 600_000
    assert len(pair.answers[long].data) > 1_000_000


@pytest.mark.full
def test_unread_responses_are_bounded(server: Server) -> None:
    """A connection over its limit has new calls refused, and is closed if it persists.

    Other connections are still served.
    """
    pair = Pair(server.http2, ack_data=False)
    body = message(b"z" * 1_000_000)
    refused = None
    for _ in range(100):
        answer = pair.call("/t.T/Echo", body)
        if answer.status == 8:
            refused = answer
            break
    assert refused is not None and refused.text == "etcdserver: too many requests"
    assert 60 << 20 < server.http2.accounts.out_bytes < 70 << 20
    assert Pair(server.http2).call("/t.T/Echo", message(b"x")).messages == [b"x"]
    for _ in range(90):
        assert pair.call("/t.T/Echo", body).status == 8
    assert server.http2.goaways == 0
    with pytest.raises(h2.exceptions.ProtocolError):
        for _ in range(20):
            pair.call("/t.T/Echo", body)
    assert server.http2.goaways == 1
    pair.connection.connection_lost(None)
    assert server.http2.accounts.out_bytes == 0


def test_incomplete_messages_are_bounded(server: Server, pair: Pair) -> None:
    """Large messages wait for their windows, while small ones pass. None is refused."""
    body = message(b"z" * 1_500_000)
    sent = {pair.open("/t.T/Echo"): 0 for _ in range(60)}

    def send_up_to(stream: int, end: int) -> None:
        window = pair.client.local_flow_control_window
        while (n := min(16384, end - sent[stream], window(stream))) > 0:
            pair.client.send_data(stream, body[sent[stream] : sent[stream] + n])
            sent[stream] += n
            pair.run()

    for stream in sent:
        send_up_to(stream, len(body) - 1)
    assert server.http2.accounts.in_bytes <= 20 << 20
    assert pair.call("/t.T/Echo", message(b"x")).messages == [b"x"]
    *others, last = sent
    for stream in others:
        assert not pair.answers[stream].over
        pair.client.reset_stream(stream)
    pair.run()
    send_up_to(last, len(body))
    pair.client.end_stream(last)
    pair.run()
    assert pair.answers[last].messages == [body[5:]]
    assert Pair(server.http2).call("/t.T/Echo", message(b"x")).messages == [b"x"]
    pair.connection.connection_lost(None)
    assert server.http2.accounts.in_bytes == 0


def test_send_windows_shrink_while_a_connection_has_a_backlog(server: Server) -> None:
    pair = Pair(server.http2, ack_data=False, window=0)
    streams = []
    for _ in range(200):
        stream = pair.open("/t.T/Flood")
        pair.client.send_data(stream, message(b"100000"), end_stream=True)
        streams.append(stream)
    pair.run()
    assert server.http2.accounts.out_bytes < 20 << 20


@pytest.mark.full
def test_starved_streams_resume() -> None:
    server = Server()
    pair = Pair(server.http2, window=100_000)
    pair.client.increment_flow_control_window(1 << 28)
    streams = []
    for _ in range(120):
        stream = pair.open("/t.T/Flood")
        pair.client.send_data(stream, message(b"1000"), end_stream=True)
        streams.append(stream)
    pair.run(100_000)
    for stream in streams:
        assert len(pair.answers[stream].messages) == 1000
        assert pair.answers[stream].status == 0


def test_a_stream_that_never_had_a_send_window_resumes(server: Server) -> None:
    """The stream has sent nothing, so only progress on other streams can wake it."""
    pair = Pair(server.http2, ack_data=False)
    streams = []
    for _ in range(35):
        stream = pair.open("/t.T/Echo")
        pair.send(stream, message(b"z" * 1_000_000), end=True)
        pair.run()
        streams.append(stream)
    assert server.http2.accounts.out_bytes > 32 << 20
    late = pair.open("/t.T/Flood")
    pair.client.send_data(late, message(b"1000"), end_stream=True)
    pair.run()
    assert pair.answers[late].messages == []
    pair.client.increment_flow_control_window(1 << 30)
    for stream in [*streams, late]:
        pair.client.increment_flow_control_window(2 << 20, stream)
    pair.run()
    assert all(len(pair.answers[stream].data) == 1_000_005 for stream in streams)
    assert len(pair.answers[late].messages) == 1000 and pair.answers[late].status == 0


def test_a_flush_that_unblocks_a_stream_requests_another_turn(server: Server) -> None:
    """A watch, for example, produces more output only in a turn."""
    pair = Pair(server.http2, ack_data=False)
    stream = pair.open("/t.T/Flood")
    pair.client.send_data(stream, message(b"1000"), end_stream=True)
    pair.run()
    needs_flush: list[bool] = []
    server.http2.on_work = lambda: needs_flush.append(server.http2.needs_flush)
    while all(needs_flush):  # until a turn is requested for nothing but the unblocked stream
        before = len(pair.answers[stream].data)
        pair.client.increment_flow_control_window(100_000)
        pair.client.increment_flow_control_window(100_000, stream)
        pair.run()
        assert len(pair.answers[stream].data) > before


def test_hold(server: Server, pair: Pair) -> None:
    server.http2.hold(True)
    assert not pair.transport.reading
    assert not Pair(server.http2).transport.reading
    server.http2.hold(False)
    assert pair.transport.reading


# --- keep-alive -----------------------------------------------------------------------------------


def test_server_pings_silent_connections() -> None:
    server = Server(ping_interval_us=60 * SECOND, ping_timeout_us=20 * SECOND)
    pair, dead = Pair(server.http2), Pair(server.http2)
    server.later(61 * SECOND)
    assert any(len(d) >= 17 for d in dead.transport.written)
    pair.run()
    assert any(isinstance(e, h2.events.PingReceived) for e in pair.events)
    server.later(25 * SECOND)
    assert dead.transport.closed and not pair.transport.closed


def test_a_client_that_is_not_read_need_not_answer_pings() -> None:
    server = Server(ping_interval_us=60 * SECOND, ping_timeout_us=20 * SECOND)
    pair = Pair(server.http2)
    server.later(61 * SECOND)
    server.http2.hold(True)
    server.later(25 * SECOND)
    assert not pair.transport.closed


@pytest.mark.skipif("KVNODE_SANITIZE" in os.environ, reason="a sanitizer uses extra memory")
def test_idle_connections_are_cheap(server: Server) -> None:
    def resident() -> int:
        with open("/proc/self/statm") as file:
            return int(file.read().split()[1]) * 4096

    class Nothing:
        def write(self, data: bytes) -> None: ...
        def abort(self) -> None: ...
        def pause_reading(self) -> None: ...
        def resume_reading(self) -> None: ...

    preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + SETTINGS_FRAME
    before = resident()
    for _ in range(2000):
        Connection(server.http2, Nothing()).received(preface)  # type: ignore[arg-type]
    server.http2.flush()
    assert (resident() - before) / 2000 < 24_000


# --- Python handlers ------------------------------------------------------------------------------


def test_python_handler(server: Server, pair: Pair) -> None:
    seen = {}

    def handler(call) -> None:  # type: ignore[no-untyped-def]
        seen.update(call.metadata)
        call.on_message = lambda data: (call.send(data * 2), call.finish(0))

    server.http2.route_python("/t.T/Py", handler)
    raw = base64.b64encode(b"\0\xff").decode().rstrip("=")
    answer = pair.call("/t.T/Py", message(b"ab"), ("token", "t"), ("blob-bin", raw))
    assert answer.messages == [b"abab"]
    assert seen["token"] == "t" and seen["blob-bin"] == b"\0\xff"
    assert "te" not in seen and ":path" not in seen


def test_python_handler_that_fails(server: Server, pair: Pair) -> None:
    def handler(call) -> None:  # type: ignore[no-untyped-def]
        call.on_message = lambda data: 1 / 0

    server.http2.route_python("/t.T/Py", handler)
    answer = pair.call("/t.T/Py", message(b"ab"))
    assert answer.status == 13 and "internal error" in answer.text


def test_python_stream(server: Server, pair: Pair) -> None:
    gone = []

    def handler(call) -> None:  # type: ignore[no-untyped-def]
        call.on_message = call.send
        call.on_half_close = lambda: call.finish(0)
        call.on_gone = lambda: gone.append(call.path)

    server.http2.route_python("/t.T/Py", handler, client_streams=True, server_streams=True)
    stream = pair.open("/t.T/Py")
    pair.send(stream, message(b"1") + message(b"2"))
    pair.run()
    assert pair.answers[stream].messages == [b"1", b"2"] and not gone
    pair.client.reset_stream(stream)
    pair.run()
    assert gone == ["/t.T/Py"]


class Local:
    """A local call with its messages and final status."""

    def __init__(self, server: Server, path: str, **more: object) -> None:
        self.messages: list[bytes] = []
        self.ends: list[tuple[int, str]] = []
        self.call = server.http2.open_local(
            path, self.messages.append, lambda *end: self.ends.append(end), **more
        )


def test_local_unary(server: Server) -> None:
    local = Local(server, "/t.T/Echo")
    local.call.send(b"hello")
    assert local.messages == []
    local.call.half_close()
    server.http2.flush()
    assert (local.messages, local.ends) == ([b"hello"], [(0, "")])
    server.http2.flush()
    assert local.ends == [(0, "")] and server.http2.open_streams == 0


def test_local_unknown(server: Server) -> None:
    local = Local(server, "/t.T/Nope")
    server.http2.flush()
    assert local.ends == [(12, "unknown method Nope for service t.T")]


def test_local_pause(server: Server) -> None:
    local = Local(server, "/t.T/Flood")
    local.call.pause()
    local.call.send(b"5000")
    local.call.half_close()
    for _ in range(10):
        server.http2.flush()
    assert local.messages == [] and server.http2.accounts.out_bytes <= 530_000
    local.call.resume()
    for _ in range(100):
        server.http2.flush()
    assert len(local.messages) == 5000 and local.ends == [(0, "")]


def test_local_cancel(server: Server) -> None:
    local = Local(server, "/t.T/Chat")
    local.call.send(b"1")
    server.http2.flush()
    local.call.cancel()
    server.http2.flush()
    assert (local.messages, local.ends) == ([b"1"], [])
    assert server.upcalls() == ["open", "message", "gone"]
    assert server.http2.open_streams == 0


def test_local_cancel_within_a_message(server: Server) -> None:
    calls = []
    call = server.http2.open_local(
        "/t.T/Flood", lambda data: (calls.append(data), call.cancel()), calls.append
    )
    call.send(b"5000")
    call.half_close()
    server.http2.flush()
    assert len(calls) == 1
    assert server.http2.open_streams == server.http2.accounts.out_bytes == 0


def test_local_long_message(server: Server) -> None:
    local = Local(server, "/t.T/Long")
    local.call.send(b"3000000")
    local.call.half_close()
    for _ in range(100):
        server.http2.flush()
    assert [len(m) for m in local.messages] == [3_000_000] and local.ends == [(0, "")]


def test_the_response_reader_skips_incomplete_messages() -> None:
    """Checks the helper that the other tests rely on."""
    assert Answer(data=bytearray(message(b"ab") + message(b"cd")[:-1])).messages == [b"ab"]


# --- arbitrary input ------------------------------------------------------------------------------


def test_fuzz_mutated_sessions() -> None:
    valid = session()
    fuzz(valid)
    fuzz(valid, 1)
    for seed in range(300):
        source = random.Random(seed)
        fuzz(mutate(valid, source), source.choice((0, 0, 7, 1000)))


def test_fuzz_random_bytes() -> None:
    head = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + SETTINGS_FRAME
    for seed in range(200):
        source = random.Random(seed)
        noise = source.randbytes(source.randrange(1, 2000))
        fuzz(noise)
        fuzz(head + noise)
        frames = b""
        for _ in range(40):
            n = source.randrange(64)
            kind, flags = source.randrange(11), source.choice((0, 1, 4, 5, 8, 0x20, 0x25))
            frames += struct.pack(
                ">BHBBI", 0, n, kind, flags, source.choice((0, 0, 1, 1, 3, 5))
            ) + source.randbytes(n)
        fuzz(head + frames)
