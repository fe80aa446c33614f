"""Makes a ROUTER socket safe to expose. Every ROUTER of kvnode is bound here.

By default a peer may choose its routing id. It can then take the id of a connection that has
closed, with that connection's login and responses. Or it can take the id that libzmq will hand out
next, and the next connection ends the process in an assertion.

With ZMQ_ROUTER_RAW, a ROUTER numbers all connections itself. A listener keeps the options that the
socket had when it was bound. So if the option is set after binding, the listeners still speak ZMTP,
and the ids that peers announce are ignored. libzmq does not promise this, so a node calls
`check_libzmq` before it starts.

Invariants:
  1. A routing id is a zero byte and a big-endian u32 that counts the connections.
  2. A reply is one frame, which must not be empty. Requests may have several frames.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager

import zmq

from kvnode.base.errors import ConfigError

CHECK_MS = 60_000


@contextmanager
def binding(router: zmq.Socket[bytes]) -> Iterator[None]:
    """A context in which the caller binds all of the socket's endpoints, and does nothing else."""
    router.setsockopt(zmq.ROUTER_MANDATORY, 1)
    router.setsockopt(zmq.HANDSHAKE_IVL, 5000)
    # With a domain, libzmq refuses ZMTP 1 and 2, which take almost any bytes for a handshake.
    router.setsockopt(zmq.ZAP_DOMAIN, b"kvnode")
    yield
    router.setsockopt(zmq.ROUTER_RAW, 1)


def remove_receive_limit(sock: zmq.Socket[bytes]) -> None:
    """Lets libzmq queue any number of received messages. Every socket on a network needs this.

    If a connection is reset while its queue is full, libzmq 4.3.5 ends the process in an assertion
    at the next ZMTP heartbeat, whether its own or the peer's. So the caller must bound the memory
    in another way. Source: https://github.com/zeromq/libzmq/issues/4364
    """
    sock.setsockopt(zmq.RCVHWM, 0)


def check_libzmq() -> None:
    """Checks the invariants on two connections, which takes about 2 ms and leaves no thread.

    Errors: ConfigError.
    """
    with zmq.Context() as context:
        context.linger = 0
        context.rcvtimeo = context.sndtimeo = CHECK_MS
        try:
            problem = _find_problem(context)
        except zmq.ZMQError as error:
            problem = f'a ROUTER failed with "{error}"'
    if problem:
        raise ConfigError(
            f"libzmq {zmq.zmq_version()} can't keep clients' logins apart: {problem}. Install a "
            "pyzmq that has libzmq 4.3.5, such as pyzmq 27 from PyPI"
        )


def _find_problem(context: zmq.Context[zmq.Socket[bytes]]) -> str:
    address = f"ipc://@kvnode-check-{os.urandom(8).hex()}"
    with context.socket(zmq.ROUTER) as router:
        with binding(router):
            router.bind(address)
        previous = b""
        for _ in range(2):
            with context.socket(zmq.DEALER) as peer:
                peer.routing_id = previous or b"chosen"  # the second tries to take over
                peer.connect(address)
                peer.send(b"request")
                route, *frames = router.recv_multipart()
                if frames != [b"request"]:
                    return "a ROUTER did not deliver a message as it was sent"
                is_numbered = len(route) == 5 and route[0] == 0  # invariant 1
                if route == peer.routing_id or not is_numbered:
                    return "a ROUTER let a peer choose its routing id"
                router.send_multipart([route, b"reply"])
                if peer.recv_multipart() != [b"reply"]:
                    return "a ROUTER did not send a reply as it was given"
                previous = route
    return ""
