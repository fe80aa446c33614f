"""Tests which frames the peer network delivers, rejects and drops."""

import logging
import multiprocessing
import random
import select
import socket
import time
import tracemalloc
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import pytest
import zmq

from kvnode._core.shared import metrics
from kvnode.base.errors import ConfigError, DecodeError
from kvnode.base.system.clock import monotonic_us, wall_us
from kvnode.base.versions import FORMAT
from kvnode.net.members import Member, encode_members
from kvnode.net.peers import link_health, peer_sockets
from kvnode.net.peers.peer_frames import (
    Chunk,
    ChunkAck,
    ChunkState,
    PeerFrame,
    Ping,
    incarnation_of,
)
from kvnode.net.peers.peer_header import PeerHeader, decode_header
from kvnode.net.peers.peer_sockets import PART_BYTES, QUEUE_FRAMES, PeerSockets
from kvnode.net.resolver import DnsAnswer
from tests.support.clients.peer_frames import CLUSTER, FIRST_START, SECONDS_MAX, send, wait
from tests.support.clients.zmtp import Raw
from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

Pair = tuple[PeerSockets, PeerSockets, dict[int, list[str]]]


@pytest.fixture
def pair() -> Iterator[Pair]:
    ports = free_ports(2)
    urls = {1: [f"http://127.0.0.1:{ports[0]}"], 2: [f"http://127.0.0.1:{ports[1]}"]}
    nets = [PeerSockets(CLUSTER, member, FIRST_START, urls[member]) for member in (1, 2)]
    for net in nets:
        net.set_members(urls)
    yield nets[0], nets[1], urls
    for net in nets:
        net.close()


def test_non_member_requests_do_not_fill_the_header_cache(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member's header is cached even after many CLUSTER_REQUEST requests from non-members."""
    monkeypatch.setattr(peer_sockets, "ACCEPTED_MAX", 4)
    first, second, urls = pair
    with zmq.Context() as context, context.socket(zmq.DEALER) as untrusted:
        untrusted.connect(urls[1][0].replace("http", "tcp"))
        for number in range(10):
            untrusted.send_multipart(
                (PeerHeader(PeerFrame.CLUSTER_REQUEST, 0, number, 0, 0).encode(), b"")
            )
        wait(first, 10)
    send(second, 1, b"hello")
    wait(first)
    assert {header.sender for header in first.accepted.values()} == {2}


def test_a_refusal_with_braces_is_logged_unchanged(
    pair: Pair, caplog: pytest.LogCaptureFixture
) -> None:
    first, second, _ = pair
    send(second, 1, b"before")
    assert second.send(1, PeerFrame.REFUSED, b"{1} %s {")
    send(second, 1, b"after")
    assert [frame.payload for frame in wait(first, 2)] == [b"before", b"after"]
    assert "{1} %s {" in caplog.text


def test_frames_arrive_with_their_sender(pair: Pair) -> None:
    first, second, _ = pair
    send(first, 2, b"bulk" * 100_000)
    send(first, 2, b"urgent", urgent=True)
    got = wait(second, 2)
    assert {(g.sender, g.kind, g.payload) for g in got} == {
        (1, PeerFrame.MESSAGE, b"bulk" * 100_000),
        (1, PeerFrame.MESSAGE, b"urgent"),
    }
    send(second, 1, b"back")
    assert wait(first)[0].payload == b"back"


@pytest.mark.parametrize("size", [PART_BYTES - 1, PART_BYTES, PART_BYTES + 1, 3 * PART_BYTES])
def test_a_payload_in_parts_arrives_whole(pair: Pair, size: int) -> None:
    payload = random.Random(size).randbytes(size)
    send(pair[0], 2, payload)
    assert wait(pair[1])[0].payload == payload


def test_a_payload_in_parts_is_copied_once_on_arrival(pair: Pair) -> None:
    size = 32 * PART_BYTES
    send(pair[0], 2, bytes(size))
    tracemalloc.start()
    try:
        wait(pair[1])
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert size < peak < 1.5 * size


def test_a_frame_may_take_longer_than_the_timer_for_dead_peers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(peer_sockets, "HEARTBEAT_MS", 100)
    monkeypatch.setattr(peer_sockets, "DEAD_MS", 1000)
    (port,) = free_ports(1)
    with (
        closing(PeerSockets(CLUSTER, 1, FIRST_START, ())) as first,
        closing(PeerSockets(CLUSTER, 2, FIRST_START, [f"http://127.0.0.1:{port}"])) as second,
        TcpProxy(port, 4_000_000) as link,
    ):
        first.set_members({2: [f"http://{link.address}"]})
        send(first, 2, bytes(6_000_000))
        assert len(wait(second)[0].payload) == 6_000_000


def test_a_name_is_looked_up_until_one_of_its_addresses_responds(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    answers = [
        DnsAnswer(["127.0.0.2", "127.0.0.1"]),
        DnsAnswer(["127.0.0.3"]),
        DnsAnswer(()),
        DnsAnswer((), "no response"),
    ]
    monkeypatch.setattr(
        peer_sockets, "addresses_of", lambda _: answers.pop() if answers[1:] else answers[0]
    )
    (port,) = free_ports(1)
    with (
        closing(PeerSockets(CLUSTER, 1, FIRST_START, ())) as first,
        closing(PeerSockets(CLUSTER, 2, FIRST_START, [f"http://127.0.0.1:{port}"])),
    ):
        first.set_members({2: [f"http://two.test:{port}"]})
        end = time.monotonic() + SECONDS_MAX
        while not first.receive() and not first.reached():
            assert time.monotonic() < end
            if not select.select([first], [], [], 0.02)[0]:
                first.ping()
    assert "DNS failed (no response)" in caplog.text


@pytest.mark.parametrize(
    "ahead_seconds, trip_seconds, least, most",
    [(3600, 0, 3500, 3600), (-3600, 0, 3500, 3600), (0, 0, 0, 0), (-100, 200, 0, 0)],
)
def test_clock_skew(
    pair: Pair,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    ahead_seconds: int,
    trip_seconds: int,
    least: int,
    most: int,
) -> None:
    """In the last case, the PONG was on its way for a long time."""
    first, second, _ = pair
    monkeypatch.setattr(peer_sockets, "monotonic_us", lambda: monotonic_us() + trip_seconds * 10**6)
    send(second, 1, b"connected", urgent=True)
    wait(first)
    send(first, 2, Ping(monotonic_us(), encode_members([])).encode())
    with monkeypatch.context() as there:
        there.setattr(peer_sockets, "wall_us", lambda: wall_us() + ahead_seconds * 10**6)
        second.on_ping(*wait(second))
    (pong,) = wait(first)
    monkeypatch.setattr(metrics, "PEER_CLOCK_SKEW", gauge := Mock())
    first.on_pong(pong)
    assert least * 10**6 <= gauge.set.call_args.args[0] <= most * 10**6
    first.on_pong(pong)
    assert caplog.text.count("the clock of member 2 differs") == (1 if least else 0)


def test_newcomers_that_stop_pinging_give_up_their_slots(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_sockets, "MEMBERS_MAX", 4)
    first, second, urls = pair
    first.set_members({1: urls[1]})  # it lags, and does not know member 2

    def ping_from(member: int, url: str) -> None:
        ping = Ping(0, encode_members([Member(member, "", (url,))])).encode()
        with closing(PeerSockets(CLUSTER, member, FIRST_START, ())) as sender:
            sender.set_members({1: urls[1]})
            send(sender, 1, ping, urgent=True)
            first.on_ping(*wait(first))

    for made_up in range(100, 105):
        ping_from(made_up, "http://127.0.0.1:1")
    for _ in range(peer_sockets.NEWCOMER_ROUNDS + 1):
        ping_from(2, urls[2][0])
        first.ping()
    ping_from(2, urls[2][0])
    send(first, 2, b"hello")
    while b"hello" not in [frame.payload for frame in wait(second)]:
        pass
    wait_until(lambda: not first.receive() and first.reached() == [2], "the connection")
    for _ in range(peer_sockets.NEWCOMER_ROUNDS + 1):  # a real one keeps its slot
        ping_from(2, urls[2][0])
        first.ping()
        assert first.reached() == [2]


def test_every_established_connection_is_reported() -> None:
    """This includes connections that the peer accepts immediately."""
    (port,) = free_ports(1)
    urls = {1: [f"http://127.0.0.1:{port}"]}
    first = PeerSockets(CLUSTER, 1, FIRST_START, urls[1])
    for _ in range(20):
        second = PeerSockets(CLUSTER, 2, FIRST_START, ())
        second.set_members(urls)
        end = time.monotonic() + SECONDS_MAX
        while second.reached() != [1]:
            assert time.monotonic() < end
            select.select([second], [], [], 0.01)
            second.receive()
        second.close()
    first.close()


def test_frames_to_a_disconnected_peer_are_dropped(pair: Pair) -> None:
    first, second, _ = pair
    send(first, 2, b"x")
    wait(second)
    second.close()
    before = first.dropped
    end = time.monotonic() + SECONDS_MAX
    while first.send(2, PeerFrame.MESSAGE, b"y" * 1000):
        assert time.monotonic() < end
        select.select([first], [], [], 0.005)
    assert first.dropped == before + 1
    assert not first.send(3, PeerFrame.MESSAGE, b"")


def test_queues_are_bounded() -> None:
    """Frames are dropped if a connected peer stops reading."""
    listener: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.ROUTER)
    listener.setsockopt(zmq.RCVHWM, 1)
    port = listener.bind_to_random_port("tcp://127.0.0.1")
    [own] = free_ports(1)
    net = PeerSockets(CLUSTER, 1, FIRST_START, [f"http://127.0.0.1:{own}"])
    net.set_members({2: [f"http://127.0.0.1:{port}"]})
    send(net, 2, b"first")
    before = net.dropped
    sent = 0
    while net.send(2, PeerFrame.MESSAGE, bytes(1 << 20)):
        sent += 1
        assert sent < 2000
    assert net.dropped == before + 1
    net.close()
    listener.close(0)


def reset_a_connection_with_unread_frames(port: int) -> None:
    def wait_for_heartbeats(peer: Raw) -> None:
        for _ in range(3):
            assert peer.read_frame().startswith(b"\x04PING")

    peer_sockets.HEARTBEAT_MS, peer_sockets.DEAD_MS = 50, 60_000
    with closing(PeerSockets(CLUSTER, 1, FIRST_START, [f"http://127.0.0.1:{port}"])):
        with Raw(port, timeout=60) as peer:
            for _ in range(2 * QUEUE_FRAMES):
                peer.message(b"unread")
            wait_for_heartbeats(peer)
            peer.reset()
        with Raw(port, timeout=60) as later_peer:
            wait_for_heartbeats(later_peer)  # by now, one was due on the reset connection too


def test_a_stalled_member_survives_the_reset_of_a_connection() -> None:
    """It has a process of its own, because a failure is an assertion in libzmq."""
    process = multiprocessing.get_context("spawn").Process(
        target=reset_a_connection_with_unread_frames, args=free_ports(1), daemon=True
    )
    process.start()
    process.join()
    assert process.exitcode == 0


@pytest.mark.parametrize(
    ("cluster", "meant", "words"),
    [
        (CLUSTER + 1, 2, "cluster ID mismatch: cluster 8 is not this member's cluster 7"),
        (CLUSTER, 3, "a frame for member 3 came to member 2"),
    ],
)
def test_wrong_peer_is_rejected_and_logged(
    pair: Pair,
    cluster: int,
    meant: int,
    words: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    _, second, urls = pair
    [port] = free_ports(1)
    wrong = PeerSockets(cluster, 9, FIRST_START, [f"http://127.0.0.1:{port}"])
    wrong.set_members({meant: urls[2]})
    with caplog.at_level(logging.WARNING):
        for _ in range(3):
            send(wrong, meant, b"x")
        end = time.monotonic() + SECONDS_MAX
        while not any("refuses this member" in m for m in caplog.messages):
            assert time.monotonic() < end
            select.select([second, wrong], [], [], 0.05)
            assert second.receive() == [] and wrong.receive() == []
    assert sum(words in m and "member 9 is refused" in m for m in caplog.messages) == 1
    assert sum(words in m and "refuses this member" in m for m in caplog.messages) == 1
    wrong.close()


def test_malformed_frames_are_dropped(pair: Pair) -> None:
    first, second, urls = pair
    sock: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.DEALER)
    sock.connect(urls[2][0].replace("http", "tcp"))
    header = PeerHeader(PeerFrame.MESSAGE, CLUSTER, 1, 2, 0).encode()
    for parts in (
        [b""],
        [b"x" * 40, b""],
        [header],
        [header, b"", b""],
        [header[:4] + bytes([FORMAT + 1]) + header[5:], b""],
        [header[:-1], b""],
    ):
        sock.send_multipart(parts)
    sock.send_multipart([header, b"good"])
    assert [g.payload for g in wait(second)] == [b"good"]
    sock.close(0)
    del first


def test_a_busy_port_is_an_error(pair: Pair) -> None:
    with pytest.raises(ConfigError, match="can't listen on"):
        PeerSockets(CLUSTER, 3, FIRST_START, pair[2][1])


def test_non_member_can_request_cluster_information(
    pair: Pair,
) -> None:
    _, second, urls = pair
    [port] = free_ports(1)
    joiner = PeerSockets(0, 0, FIRST_START, [f"http://127.0.0.1:{port}"])
    joiner.set_members({2: urls[2]})
    end = time.monotonic() + SECONDS_MAX
    while not joiner.send(2, PeerFrame.CLUSTER_REQUEST, b""):
        assert time.monotonic() < end
        select.select([joiner], [], [], 0.01)
    asked = wait(second)[0]
    assert (asked.sender, asked.kind) == (0, PeerFrame.CLUSTER_REQUEST)
    second.reply(asked, PeerFrame.CLUSTER, b"members")
    reply = wait(joiner)[0]
    assert (reply.sender, reply.kind, reply.payload) == (2, PeerFrame.CLUSTER, b"members")
    joiner.close()


def test_layouts() -> None:
    header = PeerHeader(PeerFrame.CHUNK, 1, 2, 3, 4)
    assert header.encode().hex() == f"4b5650310205{FORMAT:02x}00" + "".join(
        f"{n:02x}" + "00" * 7 for n in (1, 2, 3, 4)
    )
    assert decode_header(header.encode()) == header
    chunk = Chunk(1, 2, 7, 9, 3, 1, 5, b"sixbyt")
    assert Chunk.decode(chunk.encode()) == chunk
    ack = ChunkAck(1, 2, 7, 3, 4, 1, ChunkState.UNWANTED)
    assert ChunkAck.decode(ack.encode()) == ack
    for broken, reason in (
        (replace(chunk, offset=4).encode(), "beyond its file"),
        (b"", "can't be 0 bytes"),
        (bytes(35), "can't be 35 bytes"),
    ):
        with pytest.raises(DecodeError, match=reason):
            Chunk.decode(broken)
    for broken, reason in (
        (b"", "can't be 0 bytes"),
        (ack.encode()[:-1] + b"\x09", "unknown state 9"),
        (ack.encode() + b"\0", "can't be 50 bytes"),
    ):
        with pytest.raises(DecodeError, match=reason):
            ChunkAck.decode(broken)


def test_exited_peer_is_reported_as_gone_once(
    pair: Pair,
) -> None:
    """A peer counts as gone when its port refuses connections."""
    first, second, urls = pair
    send(first, 2, b"x", urgent=True)
    wait(second)
    assert first.receive() == [] and not first.gone
    second.close()
    end = time.monotonic() + SECONDS_MAX
    while not first.gone:
        assert time.monotonic() < end
        select.select([first], [], [], 0.05)
        assert first.receive() == []
    assert first.gone == {2}
    first.gone.clear()
    first.reconnected.clear()
    # Further refused connections are not reported, and the restarted peer is reachable.
    back = PeerSockets(CLUSTER, 2, incarnation_of(2, 1), urls[2])
    back.set_members(urls)
    send(first, 2, b"y", urgent=True)
    assert wait(back)[0].payload == b"y"
    assert first.receive() == [] and not first.gone
    wait_until(lambda: not first.receive() and first.reconnected == {2}, "the report of its return")
    back.close()


def test_broken_connection_to_a_listening_peer_is_not_reported_as_gone() -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    [own] = free_ports(1)
    net = PeerSockets(CLUSTER, 1, FIRST_START, [f"http://127.0.0.1:{own}"])
    net.set_members({2: [f"http://127.0.0.1:{listener.getsockname()[1]}"]})
    listener.settimeout(SECONDS_MAX)
    for _ in range(6):
        listener.accept()[0].close()
        assert net.receive() == []
    assert not net.gone
    net.close()
    listener.close()


def test_a_member_that_lags_finds_one_that_has_moved(
    pair: Pair,
) -> None:
    first, second, urls = pair
    first.set_members({1: urls[1], 2: ["http://127.0.0.1:1"]})

    def has_found() -> bool:
        second.receive()
        second.ping()
        for frame in first.receive():
            first.on_ping(frame)
        return first.reached() == [2]

    wait_until(has_found, "the connection")


def test_a_member_stays_reached_while_one_of_its_urls_works(
    pair: Pair,
) -> None:
    """Raft talks only to members that are reached (consensus/safeguards/stale_copy_detector)."""
    first, _, urls = pair
    with socket.create_server(("127.0.0.1", 0)) as broken:
        broken.settimeout(SECONDS_MAX)
        first.set_members({2: [*urls[2], f"http://127.0.0.1:{broken.getsockname()[1]}"]})
        wait_until(lambda: not first.receive() and first.reached() == [2], "the connection")
        for _ in range(6):
            broken.accept()[0].close()
            assert not first.receive() and first.reached() == [2] and not first.gone


def test_raft_messages_to_a_hung_member_stop_until_it_responds(pair: Pair) -> None:
    """Its libzmq keeps the connections open, and queues whatever arrives."""
    first, second, _ = pair
    send(first, 2, b"connected")
    send(second, 1, b"connected")

    def sends_heartbeat() -> bool:
        first.receive()
        return first.send(2, PeerFrame.MESSAGE, b"heartbeat", urgent=True)

    wait_until(lambda: sends_heartbeat() and first._peers[2].health.works)
    for _ in range(link_health.HUNG_ROUNDS):
        assert sends_heartbeat()
        first.ping()
    assert not sends_heartbeat()

    def has_responded() -> bool:
        for frame in second.receive():
            if frame.kind == PeerFrame.PING:
                second.on_ping(frame)
        for frame in first.receive():
            if frame.kind == PeerFrame.PONG:
                first.on_pong(frame)
                return True
        return False

    wait_until(has_responded)
    assert sends_heartbeat()
