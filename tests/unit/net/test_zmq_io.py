"""Tests direct libzmq I/O: messages are sent atomically and no wakeup is lost."""

import select
from collections.abc import Iterator

import pytest
import zmq

from kvnode.net.zeromq.zmq_io import SocketIO
from kvnode.net.zeromq.zmq_library import functions

TIMEOUT_MS = 10_000
Pair = tuple["zmq.Socket[bytes]", "zmq.Socket[bytes]"]


@pytest.fixture
def pair() -> Iterator[Pair]:
    """A connected DEALER and ROUTER; the ROUTER's queue is bounded."""
    context = zmq.Context.instance()
    dealer, router = context.socket(zmq.DEALER), context.socket(zmq.ROUTER)
    dealer.setsockopt(zmq.IMMEDIATE, 1)
    dealer.setsockopt(zmq.SNDHWM, 64)
    router.setsockopt(zmq.RCVHWM, 64)
    dealer.connect(f"tcp://127.0.0.1:{router.bind_to_random_port('tcp://127.0.0.1')}")
    assert dealer.poll(TIMEOUT_MS, zmq.POLLOUT)
    yield dealer, router
    dealer.close(0)
    router.close(0)


def io(sock: zmq.Socket[bytes]) -> SocketIO:
    return SocketIO(functions(), sock)


def receive(sock: zmq.Socket[bytes], reader: SocketIO, count: int) -> list[list[bytes]]:
    """Receives `count` messages using only epoll and `pending`, as the event loop does."""
    out: list[list[bytes]] = []
    poll = select.epoll()
    poll.register(sock.FD, select.EPOLLIN)
    with poll:
        while len(out) < count:
            if not reader.pending():
                assert poll.poll(TIMEOUT_MS / 1000), f"no wakeup after {len(out)} messages"
            if parts := reader.receive():
                out.append(parts)
    return out


@pytest.mark.parametrize("size", [0, 1, 29, 30, 33, 34, 1000, 1 << 20])
def test_parts_arrive_unchanged(pair: Pair, size: int) -> None:
    dealer, router = pair
    payload = bytes(range(256)) * (size // 256) + bytes(size % 256)
    assert io(dealer).send(b"header", payload)
    [[route, header, got]] = receive(router, io(router), 1)
    assert (header, got) == (b"header", payload) and len(route) == 5


def test_multipart_message_boundaries_are_preserved(pair: Pair) -> None:
    dealer, router = pair
    sent = [[b"a"], [b"b", b"", b"c"], [b""], [b"d", b"e"]]
    for parts in sent:
        dealer.send_multipart(parts)
    assert [list(map(bytes, parts[1:])) for parts in receive(router, io(router), 4)] == sent


def test_receive_returns_one_message_at_a_time(pair: Pair) -> None:
    dealer, router = pair
    sender, reader = io(dealer), io(router)
    for number in range(3):
        assert sender.send(b"%d" % number, b"")
    out = receive(router, reader, 3)
    assert [parts[1] for parts in out] == [b"0", b"1", b"2"]
    assert reader.receive() is None and not reader.pending()


def test_full_queue_rejects_the_whole_message(pair: Pair) -> None:
    dealer, router = pair
    sender = io(dealer)
    taken = 0
    while sender.send(b"%d" % taken, bytes(100_000)):
        taken += 1
        assert taken < 1000
    out: list[list[bytes]] = []
    reader = io(router)
    while len(out) < taken:
        out += receive(router, reader, 1)
    assert [parts[1] for parts in out] == [b"%d" % number for number in range(taken)]
    assert all(len(parts) == 3 for parts in out)


def test_pending_recovers_a_wakeup_consumed_by_send(pair: Pair) -> None:
    """Both sides send and receive on one socket for enough rounds to expose a lost wakeup."""
    dealer, router = pair
    first, second = io(dealer), io(router)
    assert first.send(b"", b"hello")
    [[route, _, _]] = receive(router, second, 1)
    for number in range(300):
        # The response may arrive before the next sends, which consume libzmq's notifications.
        second.on_activity()
        router.send_multipart([route, b"%d" % number])
        for _ in range(2):
            assert first.send(b"x", b"y")
        assert receive(dealer, first, 1) == [[b"%d" % number]]
        receive(router, second, 2)


def test_closed_socket_raises(pair: Pair) -> None:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    sock = context.socket(zmq.DEALER)
    gone = io(sock)
    assert not gone.send(b"a", b"b"), "send must fail without a peer"
    sock.close(0)
    context.term()
    with pytest.raises(OSError):
        gone.receive()
    with pytest.raises(OSError):
        gone.send(b"a", b"b")
