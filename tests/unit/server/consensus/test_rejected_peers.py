"""Removed and outdated members learn why they are rejected.

Joining members get the member table.
"""

import os
import threading
import time

import zmq

from kvnode.net.peers.peer_frames import PeerFrame, incarnation_of, later_start, starts_of
from kvnode.net.peers.peer_sockets import PeerSockets
from kvnode.net.peers.single_requests import fetch_cluster
from tests.support.clients.peer_frames import CLUSTER, FIRST_START, SECONDS_MAX, send, wait
from tests.support.servers.process import free_ports


def nets(start: int) -> tuple[PeerSockets, PeerSockets]:
    """Returns the networks of members 1 and 2. `start` is the incarnation of member 2."""
    ports = free_ports(2)
    urls = {m: [f"http://127.0.0.1:{port}"] for m, port in zip((1, 2), ports, strict=True)}
    made = PeerSockets(CLUSTER, 1, FIRST_START, urls[1]), PeerSockets(CLUSTER, 2, start, urls[2])
    for net in made:
        net.set_members(urls)
    return made


def test_removed_members_and_stale_copies_learn_why_they_are_rejected() -> None:
    for removed, starts, kind, reason in (
        (frozenset({2}), {}, PeerFrame.REMOVED, b"permanently removed from the cluster"),
        (
            frozenset[int](),
            {2: incarnation_of(4, 5)},
            PeerFrame.OLD_COPY,
            b"was started 3 times, the cluster knows of 4",
        ),
        (
            frozenset[int](),
            {2: incarnation_of(3, 5)},
            PeerFrame.OLD_COPY,
            b"was started 3 times, and so was another copy",
        ),
    ):
        first, second = nets(incarnation_of(3, 6))
        try:
            first.set_known(removed, starts, 1)
            send(second, 1, b"anything")
            end = time.monotonic() + SECONDS_MAX
            got = []
            while not got:
                assert time.monotonic() < end
                assert first.receive() == []
                got = second.receive()
            assert got[0].kind == kind and reason in got[0].payload
        finally:
            first.close()
            second.close()


def test_the_known_incarnation_and_later_ones_are_accepted() -> None:
    for start in ((4, 9), (5, 1), (5, 1 << 40)):
        first, second = nets(incarnation_of(*start))
        try:
            first.set_known(frozenset(), {2: incarnation_of(4, 9)}, 1)
            send(second, 1, b"hello")
            assert wait(first)[0].payload == b"hello"
        finally:
            first.close()
            second.close()


def test_a_joining_member_gets_the_table_from_the_first_peer_that_responds() -> None:
    first, second = nets(1)
    ended = threading.Event()

    def serve() -> None:
        while not ended.is_set():
            for frame in first.receive():
                assert (frame.kind, frame.sender) == (PeerFrame.CLUSTER_REQUEST, 0)
                first.reply(frame, PeerFrame.CLUSTER, b"table")
            ended.wait(0.01)

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        (unused_port,) = free_ports(1)
        (endpoint,) = first._router.getsockopt_string(zmq.LAST_ENDPOINT).split("\n")
        urls = [f"http://127.0.0.1:{unused_port}", endpoint.replace("tcp", "http")]
        threads = os.listdir("/proc/self/task")
        assert fetch_cluster(urls, SECONDS_MAX) == (CLUSTER, b"table")
        assert fetch_cluster(urls[:1], 0.05) is None
        assert os.listdir("/proc/self/task") == threads, "no thread may be left: the caller forks"
    finally:
        ended.set()
        thread.join()
        first.close()
        second.close()


def test_the_known_incarnation_never_goes_back() -> None:
    first, second, copy = incarnation_of(1, 7), incarnation_of(2, 3), incarnation_of(2, 8)
    assert [starts_of(start) for start in (first, second, copy)] == [1, 2, 2]
    assert later_start(first, 0) == first and later_start(second, first) == second
    assert later_start(first, second) == second, "an older message may arrive late"
    assert later_start(copy, second) == second and later_start(second, copy) == copy
