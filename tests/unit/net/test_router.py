"""A ROUTER ignores the routing ids that its peers announce."""

import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import zmq

from kvnode.config.node_config import Config
from kvnode.net.zeromq.router import binding
from kvnode.server.supervisor import supervisor
from tests.support.clients.zmtp import Raw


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


def test_this_libzmq_passes_the_check_which_leaves_nothing_open() -> None:
    """The supervisor forks afterwards."""
    script = """
import os
from kvnode.net.zeromq.router import check_libzmq
before = [os.listdir(f"/proc/self/{name}") for name in ("fd", "task")]
check_libzmq()
assert before[0] == os.listdir("/proc/self/fd")
while before[1] != os.listdir("/proc/self/task"):
    os.sched_yield()    # a thread that was joined is listed a moment longer
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=120)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ("ignored", "let a peer choose its routing id"),
        ("reaches the listeners", "did not deliver a message as it was sent"),
        ("removed", "Invalid argument"),
    ],
)
def test_a_node_refuses_a_libzmq_that_treats_the_option_differently(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    change: str,
    problem: str,
) -> None:
    def bind(router: zmq.Socket[bytes], address: str) -> None:
        router.setsockopt(zmq.ROUTER_RAW, 1)
        real_bind(router, address)

    real_bind = zmq.Socket.bind
    if change == "reaches the listeners":
        monkeypatch.setattr(zmq.Socket, "bind", bind)
    else:
        monkeypatch.setattr(zmq, "ROUTER_RAW", zmq.ROUTER_MANDATORY if change == "ignored" else 999)
    monkeypatch.setattr(supervisor, "set_up_log", lambda config: None)
    monkeypatch.setattr(supervisor, "StackLog", Mock())
    monkeypatch.setattr(supervisor, "_set_own_title", lambda config: None)
    monkeypatch.setattr(supervisor, "Supervisor", lambda config: pytest.fail("the node started"))
    assert supervisor.run(Config(data_dir=str(tmp_path))) == 2
    assert problem in caplog.text and "Install a pyzmq" in caplog.text
