"""A ROUTER ignores the routing ids that its peers announce."""

from __future__ import annotations

import zmq

from kvnode.net.router import binding
from tests.faults.zmtp import Raw


def test_connections_are_numbered_whatever_id_they_announce() -> None:
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        router.rcvtimeo, router.linger = 60_000, 0
        with binding(router):
            port = router.bind_to_random_port("tcp://127.0.0.1")

        def number_of(peer: Raw) -> int:
            peer.message(b"request")
            route, body = router.recv_multipart()
            router.send_multipart([route, b"reply"])
            assert (body, peer.read_frame()) == (b"request", b"reply")
            return int.from_bytes(route, "big")

        with Raw(port) as first:
            start = number_of(first)
            in_use, upcoming = (n.to_bytes(5, "big") for n in (start, start + 3))
            for count, announced in enumerate((in_use, upcoming, b"", b"name"), 1):
                with Raw(port, routing_id=announced) as peer:
                    assert number_of(peer) == start + count
