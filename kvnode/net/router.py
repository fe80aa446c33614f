"""Makes a ROUTER socket safe to expose. Every ROUTER of kvnode is bound here.

By default a peer may choose its routing id. It can then take the id of a connection that has
closed, with that connection's login and responses. Or it can take the id that libzmq will hand out
next, and the next connection ends the process in an assertion.

With ZMQ_ROUTER_RAW, a ROUTER numbers all connections itself. A listener keeps the options that the
socket had when it was bound. So if the option is set after binding, the listeners still speak ZMTP,
and the ids that peers announce are ignored. tests/net/test_router.py checks this.

Invariants:
  1. A routing id is a zero byte and a big-endian u32 that counts the connections.
  2. A reply is one frame, which must not be empty. Requests may have several frames.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import zmq


@contextmanager
def binding(router: zmq.Socket[bytes]) -> Iterator[None]:
    """A context in which the caller binds all of the socket's endpoints, and does nothing else."""
    router.setsockopt(zmq.ROUTER_MANDATORY, 1)
    router.setsockopt(zmq.HANDSHAKE_IVL, 5000)
    # With a domain, libzmq refuses ZMTP 1 and 2, which take almost any bytes for a handshake.
    router.setsockopt(zmq.ZAP_DOMAIN, b"kvnode")
    yield
    router.setsockopt(zmq.ROUTER_RAW, 1)
