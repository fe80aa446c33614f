"""Delays the traffic between the members of a cluster, with a proxy that needs no privileges."""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection
from urllib.parse import urlsplit

from tests.support.faults.tcp_proxy import TcpProxy
from tests.support.servers.process import Server, free_ports


@contextmanager
def delayed_peers(nodes: Sequence[Server], round_trip: float) -> Iterator[None]:
    """Puts a link on the peer port of each member, which must not run yet. It is in seconds.

    The links have a process of their own, so that they never wait for the load generator.
    """
    targets = {}
    for node, port in zip(nodes, free_ports(len(nodes)), strict=True):
        at = node.argv.index("--listen-peer-urls") + 1
        url = urlsplit(node.argv[at])
        node.argv[at] = f"{url.scheme}://{url.hostname}:{port}"
        targets[url.port] = port
    context = multiprocessing.get_context("spawn")
    near, far = context.Pipe()
    process = context.Process(target=_forward, args=(targets, round_trip, far), daemon=True)
    process.start()
    far.close()
    with near:
        near.recv()
        yield
    process.join()


def _forward(targets: dict[int, int], round_trip: float, parent: Connection) -> None:
    with ExitStack() as stack, suppress(EOFError):
        for port, target in targets.items():
            stack.enter_context(TcpProxy(target, round_trip=round_trip, port=port))
        parent.send("listening")
        parent.recv()
