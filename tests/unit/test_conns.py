"""The table of native connections."""

from __future__ import annotations

import os
import socket

import zmq

from kvnode._core.gateway.conns import Conns
from kvnode.net.zmqlib import functions


def test_a_closed_connection_is_not_dropped_for_hoarding() -> None:
    """Its descriptor may be reused before the table is notified of the close."""
    with (
        zmq.Context.instance().socket(zmq.ROUTER) as router,
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        conns = Conns(functions(), router.underlying)
        accepted, _ = listener.accept()
        ours, theirs = socket.socketpair()
        with accepted, ours, theirs:
            conns.watch(accepted.fileno())
            os.dup2(ours.fileno(), accepted.fileno())
            assert conns.end_hoarders(1 << 20) == 0
            theirs.sendall(b"x")
            assert ours.recv(1) == b"x"
