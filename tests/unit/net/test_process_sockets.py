"""Links deliver complete frames in order, report a dead peer, and never mix up incarnations."""

import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import zmq

from kvnode.base.limits import MIB
from kvnode.net.link import GONE, Endpoint, LinkMessage, Peer
from kvnode.net.process_sockets import OPEN, OPENING, RECEIVE_FRAMES_MAX, Dealer, Router
from kvnode.server.process import short_path
from tests.support.waiting import wait_until

SECONDS_MAX = 60
PRELUDE = """
import os, sys, time
from kvnode.net.process_sockets import Dealer, Router
os.chdir(sys.argv[1])
"""
LISTENER = "router = Router('s')"
SENDER = """
dealer, peer = Dealer.connect('s')
for _ in range(20):
    dealer.send(peer, 1, b'%d' % os.getpid())
while peer.queued_bytes:
    time.sleep(0.001)
"""

Spawn = Callable[[str], "subprocess.Popen[bytes]"]


def wait(endpoint: Endpoint, done: Callable[[list[LinkMessage]], object]) -> list[LinkMessage]:
    """Receives until `done` returns true. Like a loop, it relies on the descriptor's signal."""
    got: list[LinkMessage] = []
    while not done(got):
        ready = endpoint.pending() or select.select([endpoint], [], [], SECONDS_MAX)[0]
        assert ready, f"only {[(m.kind, len(m.payload)) for m in got]}"
        got += endpoint.receive()
    return got


def wait_gone(endpoint: Endpoint) -> list[LinkMessage]:
    return wait(endpoint, lambda got: any(m.kind == GONE for m in got))


def kill(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def path(tmp_path: Path, stack: ExitStack) -> str:
    folder = os.open(tmp_path, os.O_PATH)
    stack.callback(os.close, folder)
    return f"{short_path(folder)}/s"


@pytest.fixture
def spawn(tmp_path: Path, stack: ExitStack) -> Spawn:
    """Returns a function that runs code in a new process, which then sleeps."""

    def start(code: str) -> subprocess.Popen[bytes]:
        program = f"{PRELUDE}{code}\nprint(flush=True)\ntime.sleep(600)"
        process = stack.enter_context(
            subprocess.Popen([sys.executable, "-c", program, tmp_path], stdout=subprocess.PIPE)
        )
        stack.callback(process.kill)
        assert process.stdout is not None and process.stdout.readline() == b"\n"
        return process

    return start


@pytest.fixture
def router(path: str, stack: ExitStack) -> Router:
    return stack.enter_context(closing(Router(path)))


def connect(path: str, stack: ExitStack) -> tuple[Dealer, Peer]:
    connected = Dealer.connect(path)
    assert connected is not None
    stack.callback(connected[0].close)
    return connected


def test_frames_arrive_intact_and_in_order(router: Router, path: str, stack: ExitStack) -> None:
    dealer, to_router = connect(path, stack)
    sizes = [0, 1, 7, 8191, 8192, 262_145, 3_000_000, 5, *range(20 * RECEIVE_FRAMES_MAX)]
    sent = [(1 + n % 255, bytes([n % 256]) * size) for n, size in enumerate(sizes)]
    for kind, payload in sent:
        dealer.send(to_router, kind, payload)
    got = wait(router, lambda got: len(got) >= len(sent))
    assert [(m.kind, m.payload) for m in got] == sent
    for kind, payload in sent:
        router.send(got[0].peer, kind, payload[:3], b"", memoryview(payload)[3:])
    assert wait(dealer, lambda got: len(got) >= len(sent)) == [(to_router, *f) for f in sent]


def test_queued_bytes_counts_what_the_peer_has_not_taken(
    router: Router, path: str, stack: ExitStack
) -> None:
    dealer, to_router = connect(path, stack)
    dealer.send(to_router, 1)
    ((to_dealer, _, _),) = wait(router, len)
    count, payload = 3 * RECEIVE_FRAMES_MAX, bytes(MIB // 4)  # The kernel takes 32 at most.
    for _ in range(count):
        router.send(to_dealer, 2, payload)
    wait_until(lambda: to_dealer.queued_bytes <= 2 * RECEIVE_FRAMES_MAX * (1 + len(payload)))
    assert to_dealer.queued_bytes > RECEIVE_FRAMES_MAX * len(payload)
    assert len(wait(dealer, lambda got: len(got) >= count)) == count
    wait_until(lambda: to_dealer.queued_bytes == 0)


def test_a_dealers_death_is_reported_once(router: Router, spawn: Spawn) -> None:
    process = spawn(SENDER)
    peer = wait(router, lambda got: len(got) == 20)[0].peer
    kill(process)
    assert wait_gone(router) == [(peer, GONE, b"")]
    router.send(peer, 2, b"to nobody")
    assert router.receive() == []


def test_a_dead_process_is_gone_before_its_successor_speaks(router: Router, spawn: Spawn) -> None:
    """The ROUTER reads late, and ZeroMQ takes frames from its connections in turn."""
    first = spawn(SENDER)
    peer = wait(router, lambda got: len(got) == 20)[0].peer
    kill(first)
    kill(spawn(SENDER))  # The ROUTER never sees this one alive.
    last = spawn(SENDER)
    got = wait(router, lambda got: len(got) >= 21)
    assert got[0] == (peer, GONE, b"")
    assert [m.payload for m in got[1:]] == [b"%d" % last.pid] * 20


def test_frames_for_a_dead_listener_never_reach_its_successor(
    path: str, spawn: Spawn, stack: ExitStack
) -> None:
    assert Dealer.connect(path) is None
    process = spawn(LISTENER)
    process.send_signal(signal.SIGSTOP)  # It does not even finish the handshake.
    os.waitpid(process.pid, os.WUNTRACED)
    old, to_old = connect(path, stack)
    old.send(to_old, 1, b"old")
    process.kill()
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    assert Dealer.connect(path) is None  # a zombie
    process.wait()
    assert Dealer.connect(path) is None
    router = stack.enter_context(closing(Router(path)))
    assert sorted(os.listdir(os.path.dirname(path))) == ["s", f"s.{os.getpid()}"]
    old.send(to_old, 1, b"old")
    assert wait_gone(old) == [(to_old, GONE, b"")]
    new, to_new = connect(path, stack)
    new.send(to_new, 1, b"new")
    assert [m.payload for m in wait(router, len)] == [b"new"]
    assert old.receive() == []


def test_death_is_learnt_from_the_process(
    router: Router, path: str, spawn: Spawn, stack: ExitStack
) -> None:
    """The socket has another process's name, and stays open when that process dies."""
    process = spawn("")
    Path(f"{path}.{os.getpid()}").rename(f"{path}.{process.pid}")
    os.unlink(path)
    os.symlink(f"s.{process.pid}", path)
    dealer, peer = connect(path, stack)
    dealer.send(peer, 1)
    wait(router, len)
    kill(process)
    assert wait_gone(dealer) == [(peer, GONE, b"")]


def test_another_process_has_the_pid_of_a_dead_listener(path: str, stack: ExitStack) -> None:
    os.symlink(f"s.{os.getppid()}", path)
    dealer, peer = connect(path, stack)
    assert wait_gone(dealer) == [(peer, GONE, b"")]


def test_a_listener_that_closes_is_gone(path: str, stack: ExitStack) -> None:
    with closing(Router(path)) as router:
        dealer, peer = connect(path, stack)
        dealer.send(peer, 1)
        wait(router, len)
    assert wait_gone(dealer) == [(peer, GONE, b"")]
    assert Dealer.connect(path) is None
    with pytest.raises(OSError, match="non-socket"):
        router.receive()


def test_a_new_link_replaces_the_old_one(router: Router, path: str, stack: ExitStack) -> None:
    old, to_router = connect(path, stack)
    old.send(to_router, 1)
    ((to_old, _, _),) = wait(router, len)
    new, peer = connect(path, stack)
    new.send(peer, 2)
    got = wait(router, lambda got: len(got) == 2)
    assert [(m.peer is to_old, m.kind) for m in got] == [(True, GONE), (False, 2)]


def test_a_send_finds_a_closed_link(router: Router, path: str) -> None:
    with ExitStack() as stack:
        dealer, to_router = connect(path, stack)
        dealer.send(to_router, 1)
        ((peer, _, _),) = wait(router, len)
    wait_until(lambda: router.send(peer, 2) or router.receive() == [(peer, GONE, b"")])


def test_unknown_senders_and_other_versions_are_ignored(
    router: Router, path: str, stack: ExitStack, caplog: pytest.LogCaptureFixture
) -> None:
    """A peer URL may name this socket, and a member then sends its own frames here."""
    untrusted = stack.enter_context(zmq.Context.instance().socket(zmq.DEALER))
    untrusted.setsockopt(zmq.LINGER, 0)
    untrusted.connect(f"ipc://{path}")
    opening = bytes([OPEN]) + OPENING.pack(1, os.getpid())
    for parts in ([b""], [b"\x02put"], [opening, b"x"], [b"x", opening], [opening + b"x"]):
        untrusted.send_multipart(parts)
        untrusted.send(b"\x02put")
    untrusted.send(bytes([OPEN]) + OPENING.pack(9, os.getpid()))
    assert wait(router, lambda _: "version 9 of the link, and this one 1" in caplog.text) == []
