"""Tests that a stalled bulk path neither blocks the urgent path nor uses unbounded memory."""

import logging
import os
import select
import time
from collections.abc import Iterator
from contextlib import closing

import pytest
import zmq

from kvnode.base.errors import ConfigError
from kvnode.base.versions import FORMAT
from kvnode.net.peers import peer_sockets
from kvnode.net.peers.peer_frames import PeerFrame, incarnation_of
from kvnode.net.peers.peer_header import PeerHeader, decode_header, split_reply
from kvnode.net.peers.peer_sockets import BULK_BYTES, PeerSockets
from kvnode.raft import types
from kvnode.server.consensus.entry_path import BULK
from tests.support.clients.peer_frames import CLUSTER, FIRST_START, SECONDS_MAX, send, wait
from tests.support.faults.tcp_proxy import Flow, TcpProxy
from tests.support.servers.process import free_ports, memory
from tests.support.waiting import async_wait_until, wait_until

MIB = 1 << 20
BUDGET = 256 * 1024


class StallingProxy(TcpProxy):
    """Stalls each connection after BUDGET bytes, until `stalls` is false."""

    stalls = True
    stuck = 0

    async def forward(self, flow: Flow) -> None:
        passed = 0
        while passed < BUDGET:
            if not (data := await flow.read()):
                return
            await flow.write(data)
            passed += len(data)
        self.stuck += 1
        await async_wait_until(lambda: not self.stalls)
        await super().forward(flow)


@pytest.fixture
def proxied() -> Iterator[tuple[PeerSockets, PeerSockets, StallingProxy]]:
    ports = free_ports(2)
    urls = {m: [f"http://127.0.0.1:{p}"] for m, p in zip((1, 2), ports, strict=True)}
    first, second = (PeerSockets(CLUSTER, m, FIRST_START, urls[m]) for m in (1, 2))
    with StallingProxy(ports[1]) as proxy:
        first.set_members({2: [f"http://{proxy.address}"]})
        second.set_members(urls)
        yield first, second, proxy
        first.close()
        second.close()


def test_heartbeats_bypass_a_stalled_bulk_path(
    proxied: tuple[PeerSockets, PeerSockets, StallingProxy],
) -> None:
    """Heartbeats arrive while a 5 MB entry and the snapshot chunks after it are stalled."""
    first, second, proxy = proxied
    entry, chunk = b"e" * 5_000_000, b"p" * BUDGET
    send(first, 2, entry)
    for _ in range(8):
        assert first.send(2, PeerFrame.CHUNK, chunk)
    beats = [b"beat %d" % n for n in range(200)]
    for beat in beats:
        send(first, 2, beat, urgent=True)
        assert [got.payload for got in wait(second)] == [beat]
    wait_until(lambda: proxy.stuck)
    assert proxy.stuck == 1, "only the bulk path should be stalled"
    proxy.stalls = False
    assert [len(got.payload) for got in wait(second, 9)] == [len(entry)] + [len(chunk)] * 8


class CuttingProxy(TcpProxy):
    """Closes each connection that carries a large frame, until `cuts` is false."""

    cuts = True

    async def forward(self, flow: Flow) -> None:
        while data := await flow.read():
            if self.cuts and b"x" * 2000 in data:
                raise ConnectionResetError
            await flow.write(data)


def test_raft_messages_stop_with_the_bulk_path_until_a_probe_passes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """No round of pings runs here, because a mere reset must not cost a second."""
    # Any number of probes may fail before the proxy stops cutting. test_link_health has the bound.
    monkeypatch.setattr("kvnode.net.peers.link_health.ROUND_PROBES_MAX", 1_000_000)
    ports = free_ports(2)
    urls = {m: [f"http://127.0.0.1:{p}"] for m, p in zip((1, 2), ports, strict=True)}
    near, far = (PeerSockets(CLUSTER, m, FIRST_START, urls[m]) for m in (1, 2))

    def sends_heartbeats() -> bool:
        for frame in far.receive():
            if frame.kind == PeerFrame.PING:
                far.on_ping(frame)
        for frame in near.receive():
            near.on_pong(frame)
        return near.send(2, PeerFrame.MESSAGE, b"beat", urgent=True)

    with CuttingProxy(ports[1]) as proxy, closing(near), closing(far):
        near.set_members({2: [f"http://{proxy.address}"]})
        far.set_members(urls)
        wait_until(lambda: sends_heartbeats() and near.reached())
        send(near, 2, b"x" * 5000)
        wait_until(lambda: not sends_heartbeats() and proxy.connections > 4, "failed probes")
        send(far, 1, b"vote", urgent=True)
        far.send(1, PeerFrame.REPORT, b"", urgent=True)
        assert [frame.kind for frame in wait(near)] == [PeerFrame.REPORT]
        proxy.cuts = False
        wait_until(sends_heartbeats)


def test_time_critical_raft_messages_use_the_urgent_path() -> None:
    assert {
        types.HEARTBEAT,
        types.HEARTBEAT_RESPONSE,
        types.VOTE,
        types.VOTE_RESPONSE,
        types.PRE_VOTE,
        types.PRE_VOTE_RESPONSE,
        types.APPEND_RESPONSE,
        types.READ_INDEX,
        types.READ_INDEX_RESPONSE,
        types.TIMEOUT_NOW,
        types.TRANSFER_LEADER,
    } == types.MESSAGE_TYPES - BULK


def listening(member: int, incarnation: int, url: list[str]) -> PeerSockets:
    """Creates a PeerSockets, retrying until libzmq's thread has released the port."""
    return wait_until(lambda: PeerSockets(CLUSTER, member, incarnation, url), retry_on=ConfigError)


def test_restarted_peer_is_reachable(
    proxied: tuple[PeerSockets, PeerSockets, StallingProxy],
) -> None:
    first, second, proxy = proxied
    del first, proxy
    [port] = free_ports(1)
    url = [f"http://127.0.0.1:{port}"]
    second.set_members({3: url})
    for incarnation in range(3):
        three = listening(3, incarnation_of(1 + incarnation, 1), url)
        for urgent in (False, True):
            # The first frames may be sent on the connection to the previous incarnation.
            end = time.monotonic() + SECONDS_MAX
            got: list[bytes] = []
            while b"%d" % incarnation not in got:
                assert time.monotonic() < end
                second.send(3, PeerFrame.MESSAGE, b"%d" % incarnation, urgent)
                select.select([three], [], [], 0.02)
                got += [frame.payload for frame in three.receive()]
            assert set(got) == {b"%d" % incarnation}, "received a frame of an earlier connection"
        three.close()


@pytest.mark.parametrize(("format", "known"), [(9, f"up to {FORMAT}"), (1, "from 2 on")])
def test_peer_with_another_format_is_rejected_and_logged(
    proxied: tuple[PeerSockets, PeerSockets, StallingProxy],
    caplog: pytest.LogCaptureFixture,
    format: int,
    known: str,
) -> None:
    _, second, proxy = proxied
    sock: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.DEALER)
    sock.connect(f"tcp://127.0.0.1:{proxy.target}")
    header = PeerHeader(PeerFrame.MESSAGE, CLUSTER, 0xABC, 2, 0).encode()
    header = header[:4] + bytes([format]) + header[5:]
    expected = f"a frame of format {format}, this member reads formats {known}"
    with caplog.at_level(logging.WARNING):
        for _ in range(3):
            sock.send_multipart([header, b"from another time"])
        end = time.monotonic() + SECONDS_MAX
        while not sock.poll(50):
            assert time.monotonic() < end and second.receive() == []
    reply, why = split_reply(sock.recv())
    assert decode_header(reply).kind == PeerFrame.REFUSED and why.decode() == expected
    assert sum(expected in m and "member abc is refused" in m for m in caplog.messages) == 1
    sock.close(0)


def stuck_peer() -> tuple[zmq.Socket[bytes], PeerSockets]:
    """Returns a socket that never reads and a PeerSockets connected to it."""
    listener: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.ROUTER)
    listener.setsockopt(zmq.RCVHWM, 1)
    port = listener.bind_to_random_port("tcp://127.0.0.1")
    [own] = free_ports(1)
    net = PeerSockets(CLUSTER, 1, FIRST_START, [f"http://127.0.0.1:{own}"])
    net.set_members({2: [f"http://127.0.0.1:{port}"]})
    send(net, 2, b"first")
    return listener, net


def hang_up(listener: zmq.Socket[bytes], net: PeerSockets) -> None:
    """Closes the stuck peer, and waits until `net` drops the frames for it.

    libzmq aborts if a connection breaks in the middle of a frame, just while its socket is closing.
    """
    listener.close(0)
    while net.send(2, PeerFrame.MESSAGE, b"x"):  # at most until the queue is full
        time.sleep(0.01)


@pytest.mark.parametrize("size", [40_000, 5_000_000])
def test_memory_for_an_unresponsive_peer_is_bounded(size: int) -> None:
    """Sends up to 2 GiB to a peer that never reads, then keeps sending after it has closed."""
    listener, net = stuck_peer()
    before = memory([os.getpid()]).pss
    offered = taken = 0
    payload = b"%07d" % taken * (size // 7)
    while offered < 2 << 30:
        if net.send(2, PeerFrame.MESSAGE, payload):
            taken += 1
            payload = b"%07d" % taken * (size // 7)  # allocate a new buffer for each frame
        offered += size
        if size < MIB and offered > 64 * MIB:
            break
    grown = memory([os.getpid()]).pss - before
    # The receiver's buffers are also in this process, so allow for them.
    most = BULK_BYTES + 2 * size + 24 * MIB
    print(
        f"\nframes of {size:,} bytes, {offered / MIB:,.0f} MiB offered to a stuck peer: "
        f"{taken} accepted, Pss grew by {grown / MIB:.1f} MiB (bound {most / MIB:.0f})"
    )
    assert taken > 0 and grown <= most
    hang_up(listener, net)
    dropped = net.dropped
    for _ in range(1000):
        assert not net.send(2, PeerFrame.MESSAGE, b"y" * size)
    assert net.dropped == dropped + 1000
    net.close()


def test_single_frame_larger_than_the_limit_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_sockets, "BULK_BYTES", MIB)
    monkeypatch.setattr(peer_sockets, "DEAD_MS", 600_000)  # the peer answers no heartbeat
    listener, net = stuck_peer()
    assert net.send(2, PeerFrame.MESSAGE, bytes(3 * MIB))
    while net.send(2, PeerFrame.MESSAGE, bytes(3 * MIB)):
        pass  # data that moves to the kernel's buffers frees queue space
    assert net.send(2, PeerFrame.MESSAGE, b"small"), "small frames have a separate limit"
    hang_up(listener, net)
    net.close()
