"""Single requests to a cluster's peer ports, from a node that has not started consensus yet.

A node with an empty data directory has to find out whether its cluster exists, and may ask to join
it. It is not a member yet, so nobody would dial it. Each request therefore opens a socket of its
own, and the response comes back on the same connection.
"""

import contextlib
from collections.abc import Sequence

import zmq

from kvnode.base.errors import DecodeError
from kvnode.base.system.clock import monotonic_us
from kvnode.net.peers.peer_endpoints import PeerEndpoints
from kvnode.net.peers.peer_frames import PeerFrame
from kvnode.net.peers.peer_header import PeerHeader, decode_header, split_reply
from kvnode.net.peers.peer_sockets import connect_all, set_common_options


def fetch_cluster(
    urls: Sequence[str], seconds: float, endpoints: PeerEndpoints | None = None
) -> tuple[int, bytes] | None:
    """Returns the cluster id and member table from the first member that responds, or None."""
    header = PeerHeader(PeerFrame.CLUSTER_REQUEST, cluster=0, sender=0, target=0, incarnation=0)
    return request(urls, header, b"", PeerFrame.CLUSTER, seconds, endpoints)


def request(
    urls: Sequence[str],
    header: PeerHeader,
    payload: bytes,
    response_kind: PeerFrame,
    seconds: float,
    endpoints: PeerEndpoints | None,
) -> tuple[int, bytes] | None:
    """Sends a frame to each URL. Returns the cluster id and payload of the first response, or None.

    The caller is not a member yet. It forks later, so no libzmq thread may outlive this call.
    Blocking: up to `seconds`.
    """
    with (
        contextlib.closing(endpoints or PeerEndpoints()) as endpoints,
        zmq.Context() as context,
        context.socket(zmq.DEALER) as sock,
    ):
        set_common_options(sock)
        # A DEALER sends round-robin, so each URL gets one request.
        for _ in range(connect_all([sock], urls, endpoints)):
            sock.send_multipart((header.encode(), payload))
        until = monotonic_us() + int(seconds * 1e6)
        while (left := until - monotonic_us()) > 0 and sock.poll(left // 1000 + 1):
            parts = split_reply(sock.recv())
            try:
                response = decode_header(parts[0])
            except DecodeError:
                continue
            if response.kind == response_kind:
                return response.cluster, parts[1]
        return None
