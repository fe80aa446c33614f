"""Many calls at once on one connection: they wait, and floods are charged as work."""

import random
import tracemalloc

import pytest

from kvnode._core.shared.work import count_python_task, work_done
from kvnode.base.limits import KIB, MIB
from kvnode.config.memory_plan import GatewayBudget
from kvnode.server.gateway.grpc.python_calls import PythonCall
from kvnode.server.gateway.memory.accounts import MemoryAccounts
from tests.ext.echo_calls import ECHO, EchoMethods
from tests.faults.memory.greedy_client import data, h2_frame, head, literal
from tests.support.clients.h2_client import SECOND, Pair, Server, message

SLOTS = 32
CLIENT_BYTES = SLOTS * 16 * KIB  # about 220 open calls fill it
RESOURCE_EXHAUSTED = 8


@pytest.fixture
def server() -> Server:
    return Server(accounts=MemoryAccounts(GatewayBudget(client=CLIENT_BYTES)))


def echo(pair: Pair, body: bytes) -> int:
    stream = pair.open("/t.T/Echo")
    pair.client.send_data(stream, message(body), end_stream=True)
    return stream


def take_all_slots(pair: Pair) -> list[int]:
    return [pair.open("/t.T/Echo") for _ in range(SLOTS)]


def test_a_burst_waits_while_open_calls_go_on(server: Server) -> None:
    """The responses need a flow-control window that opens only after the last request."""
    pair = Pair(server.http2, window=0)
    chat = pair.open("/t.T/Chat")
    streams = [echo(pair, b"%d" % n) for n in range(400)]
    pair.client.send_data(chat, message(b"alive"))
    pair.client.increment_flow_control_window(100, chat)
    pair.run()
    assert pair.answers[chat].messages == [b"alive"]
    assert server.http2.open_streams == SLOTS + 1
    for stream in streams:
        pair.client.increment_flow_control_window(100, stream)
    pair.run()
    assert [pair.answers[s].messages for s in streams] == [[b"%d" % n] for n in range(400)]
    assert server.http2.accounts.clients == 1


@pytest.mark.parametrize("seed", range(3))
def test_frames_in_any_order_and_in_any_pieces(server: Server, seed: int) -> None:
    """With CONTINUATION, trailers and resets. New headers change HPACK's table all the time."""
    rng = random.Random(seed)
    pair = Pair(server.http2)
    unfinished: list[int] = []
    finished = []
    for number in range(200):
        if number < 100:
            value = "~" * 12_000 if number == 50 else str(rng.randrange(50))
            unfinished.append(pair.open("/t.T/Echo", ("x", value)))
        if unfinished and (number >= 100 or rng.random() < 0.3):
            stream = unfinished.pop(rng.randrange(len(unfinished)))
            ending = rng.choice(("data", "trailers", "reset"))
            pair.client.send_data(stream, message(b"%d" % stream), end_stream=ending == "data")
            if ending == "trailers":
                pair.client.send_headers(stream, [("y", str(number))], end_stream=True)
            if ending == "reset":
                pair.client.reset_stream(stream)
            else:
                finished.append(stream)
    rest = pair.client.data_to_send()
    while rest:
        size = rng.randrange(1, 40)
        pair.give(rest[:size])
        rest = rest[size:]
        server.http2.flush()
    pair.run()
    assert [pair.answers[s].messages for s in finished] == [[b"%d" % s] for s in finished]
    assert server.http2.accounts.in_bytes == 0


def test_trailers_do_not_wait_for_the_slots_of_their_own_calls(server: Server) -> None:
    pair = Pair(server.http2)
    streams = take_all_slots(pair)
    queued = echo(pair, b"x")
    for stream in streams:
        pair.client.send_data(stream, message(b"x"))
        pair.client.send_headers(stream, [("y", "z")], end_stream=True)
    pair.run()
    assert {pair.answers[stream].status for stream in [*streams, queued]} == {0}


def test_queued_calls_do_not_keep_the_window_from_open_ones(server: Server) -> None:
    pair = Pair(server.http2)
    first = take_all_slots(pair)[0]
    while pair.client.outbound_flow_control_window >= 1005:
        echo(pair, bytes(1000))
    pair.run()
    assert pair.client.local_flow_control_window(first) > 1005
    assert server.http2.open_streams == SLOTS


def test_a_queued_call_keeps_the_window_that_it_was_sent_with(server: Server) -> None:
    pair = Pair(server.http2)
    streams = take_all_slots(pair)
    queued = echo(pair, bytes(10_000))
    for stream in streams[:3]:
        pair.client.send_data(stream, message(bytes(200_000))[:10])
    pair.run()
    assert pair.client.remote_settings.initial_window_size < 10_000
    pair.client.reset_stream(streams[-1])
    pair.run()
    pair.run()
    assert pair.answers[queued].messages == [bytes(10_000)]


@pytest.mark.slow(seconds=10)
def test_many_large_requests_that_are_sent_in_turns(server: Server) -> None:
    """Like grpc-go, the client sends one frame of each call before the second of any."""
    pair = Pair(server.http2)
    chat = pair.open("/t.T/Chat")
    unsent = {pair.open("/t.T/Echo"): message(bytes(20_000)) for _ in range(200)}
    for turn in range(200):
        for stream, rest in reversed(list(unsent.items())):
            size = min(len(rest), 16384, pair.client.local_flow_control_window(stream))
            if size > 0:
                pair.client.send_data(stream, rest[:size], end_stream=size == len(rest))
                unsent[stream] = rest[size:]
                if not unsent[stream]:
                    del unsent[stream]
                pair.run()
        pair.send(chat, message(b"alive"))
        pair.run()
        assert len(pair.answers[chat].messages) == turn + 1
    assert [answer.status for answer in pair.answers.values()].count(0) == 200


@pytest.mark.parametrize("path", ["/t.T/Chat", "/v3lockpb.Lock/Lock"])
def test_calls_that_may_last_block_no_others(server: Server, path: str) -> None:
    server.http2.routes.add(b"/v3lockpb.Lock/Lock", EchoMethods(server.http2), ECHO)
    pair = Pair(server.http2)
    for _ in range(2 * SLOTS):
        pair.open(path)
    assert pair.call("/t.T/Echo", message(b"x")).status == 0


def test_streams_that_do_not_fit_are_refused_without_a_goaway(server: Server) -> None:
    pair = Pair(server.http2)
    streams = [pair.open("/t.T/Chat") for _ in range(350)]
    pair.run()
    assert not any(answer.over for answer in pair.answers.values())  # the first may yet end
    for _ in range(4):
        server.later(SECOND)
        pair.run()
    assert not pair.answers[streams[200]].over
    assert pair.answers[streams[-1]].status == RESOURCE_EXHAUSTED
    assert pair.goaway is None


@pytest.mark.parametrize("resets", [False, True])
def test_a_client_that_never_reads_is_bounded(server: Server, resets: bool) -> None:
    pair = Pair(server.http2)
    pair.connection.pause_writing()
    for stream in range(1, 20_000, 2):
        if not pair.transport.reading or server.http2.goaways:
            break
        pair.give(head(stream, "/t.T/Echo") + data(stream, b"x"))
        server.http2.flush()
        if resets:
            pair.give(h2_frame(3, 0, stream, bytes(4)))
    else:
        pytest.fail("the client was never stopped")
    assert server.http2.accounts.in_bytes < 3 * CLIENT_BYTES
    pair.connection.connection_lost(None)
    assert server.http2.accounts.in_bytes == 0


def test_resets_end_no_connection(server: Server) -> None:
    pair = Pair(server.http2)
    for stream in range(1, 10_000, 2):
        pair.give(head(stream, "/t.T/Chat") + h2_frame(3, 0, stream, bytes(4)))
    assert not pair.transport.reading  # the rest waits for later turns
    while server.http2.flush():
        pass
    assert server.upcalls().count("gone") == 5000
    assert server.http2.goaways == 0 and not pair.transport.closed


def test_waiting_input_is_not_copied_in_each_turn(server: Server) -> None:
    pair = Pair(server.http2)
    pair.give(h2_frame(0xEE, 0, 0, bytes(16_000)) * 200)  # frames of an unknown type
    tracemalloc.start()
    try:
        assert server.http2.flush()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 256 * KIB
    while server.http2.flush():
        pass
    assert pair.call("/t.T/Echo", message(b"x")).status == 0


def test_only_the_reset_of_an_unanswered_call_is_charged(server: Server) -> None:
    pair = Pair(server.http2)
    answered, unanswered = pair.open("/t.T/Chat"), pair.open("/t.T/Chat")
    pair.send(answered, message(b"x"))
    pair.run()

    def work_of(frame: bytes) -> int:
        before = work_done()
        pair.give(frame)
        return work_done() - before

    any_frame = work_of(h2_frame(8, 0, 0, b"\0\0\0\1"))
    assert work_of(h2_frame(3, 0, answered, bytes(4))) == any_frame
    assert work_of(h2_frame(3, 0, unanswered, bytes(4))) > 10 * any_frame


@pytest.mark.parametrize("repeats", [15, 1000])
def test_floods_of_compressed_headers_delay_a_call_by_few_turns(repeats: int) -> None:
    """One byte repeats a header of 4 KB. With 1,000 of them, the block is too large."""
    server = Server()
    probe_client, *floods = [Pair(server.http2) for _ in range(21)]
    block = head(1, "/t.T/Chat")[9:]
    flood = h2_frame(1, 4, 1, block + b"\x40" + literal(b"x", b"y" * 4000)[1:])
    flood += b"".join(h2_frame(1, 4, id, block + b"\xbe" * repeats) for id in range(3, 400, 2))
    for pair in floods:
        pair.give(flood)
    stream = echo(probe_client, b"x")
    probe_client.run(rounds=1)
    for _ in range(3):
        server.http2.flush()
    probe_client.on_bytes(probe_client.take())
    assert probe_client.answers[stream].status == 0
    assert not any(pair.transport.reading for pair in floods)
    assert server.http2.accounts.in_bytes < 20 * MIB


def test_open_calls_overtake_calls_that_are_slow_to_start() -> None:
    server = Server()
    started: list[None] = []
    started_before: list[int] = []

    def on_chat(call: PythonCall) -> None:
        call.on_message = lambda _: started_before.append(len(started))

    server.http2.route_python("/t.S/Chat", on_chat, True, True)
    lock = "/v3lockpb.Lock/Lock"
    server.http2.route_python(lock, lambda _: started.append(count_python_task()), False, False)
    pair = Pair(server.http2)
    chat = pair.open("/t.S/Chat")
    for _ in range(200):
        pair.open(lock)
    pair.client.send_data(chat, message(b"alive"))
    for _ in range(20):
        pair.run()
    assert started_before[0] < 50 and len(started) == 200
