"""What a client can send to libzmq without a login: short commands, floods and connections."""

import os
import signal
import statistics
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from kvnode.base.codes import Code, Kind
from kvnode.base.limits import MIB
from kvnode.net import native
from tests.support.clients import users
from tests.support.clients.binding import Binding, get, put
from tests.support.clients.zmtp import COMMAND, MORE, PING, PONG, GatewayFullError, Raw, frame
from tests.support.faults.zmtp_floods import EMPTY_FRAMES, SINGLE_PARTS, FrameFlood, ping_flood
from tests.support.servers.curve_keys import CurveKeys
from tests.support.servers.node import Node
from tests.support.servers.process import open_files, peak_bytes
from tests.support.waiting import wait_until

SECONDS_MAX = 60
LISTENING = "00010000"  # the flags of a row in /proc/net/unix
PARTS_LIKE_PINGS = SINGLE_PARTS._replace(body=PING)
LONGER_PARTS = SINGLE_PARTS._replace(body=bytes(32))  # too long to be taken for heartbeats
NOBODY = 65534
CONNECT = """
import contextlib, os, socket, sys
address, user = sys.argv[1], int(sys.argv[2])
os.setgroups([])
os.setgid(user)
os.setuid(user)
with socket.socket(socket.AF_UNIX) as sock, contextlib.suppress(OSError):
    sock.connect("\\0" + address[1:] if address.startswith("@") else address)
    print(sock.recv(1).hex())
"""


def test_a_short_ping_is_not_answered_with_memory(
    tmp_path: Path, keys: CurveKeys | None, flags: list[str]
) -> None:
    """libzmq 4.3.5 answers a PING without its time to live with the 16 bytes that follow it.

    Under CURVE, the flag COMMAND counts both inside and outside the encrypted part.
    """
    hello = native.encode_hello(native.Hello(1, 1, "raw", "", 0, False))
    with Node(tmp_path / "data", *flags, *users.FLAGS) as node:
        users.Server(node.port).start_auth()
        answers = []
        for ping in (PING[:-2], PING[:-1]):
            for is_first in (True, False):
                for is_hidden in (True, False):
                    with Raw(node.zmq_port, timeout=SECONDS_MAX, keys=keys) as client:
                        if not is_first:
                            client.hello()
                        if client.curve and not is_hidden:
                            client.send(frame(client.curve.encrypt(ping), COMMAND))
                        else:
                            client.message(ping, COMMAND)
                        with suppress(ConnectionError):
                            client.message(hello)  # so that an open connection answers too
                            answers.append(client.read_frame())
        assert not [answer for answer in answers if answer.startswith(PONG)]


@pytest.mark.slow(seconds=15)
@pytest.mark.usefixtures("many_files")
@pytest.mark.parametrize(
    ("keys", "flood"),
    [
        pytest.param("plain", EMPTY_FRAMES, id="messages"),
        pytest.param("plain", EMPTY_FRAMES._replace(flags=MORE), id="parts"),
        pytest.param("plain", EMPTY_FRAMES._replace(frames=8000), id="short-bursts"),
        pytest.param("curve", SINGLE_PARTS, id="curve-parts"),
        pytest.param("curve", PARTS_LIKE_PINGS, id="curve-parts-like-pings"),
        pytest.param("curve", PARTS_LIKE_PINGS._replace(connections=1200), id="curve-many-clients"),
        pytest.param("curve", LONGER_PARTS, id="curve-longer-parts"),
        pytest.param("curve", LONGER_PARTS._replace(says_hello=True), id="curve-parts-after-hello"),
        pytest.param("curve", SINGLE_PARTS._replace(flags=0), id="curve-messages"),
    ],
    indirect=["keys"],
)
def test_small_frames_and_reconnections_stay_within_the_memory_limit(
    tmp_path: Path, keys: CurveKeys | None, flags: list[str], flood: FrameFlood
) -> None:
    limit = 64 * MIB
    with Node(tmp_path / "data", *flags, f"--max-all-clients-bytes={limit}") as node:
        (gateway,) = node.gateway_pids()
        before = peak_bytes(gateway)
        for sent_bytes in flood.run(node.zmq_port, keys, seconds=4):
            assert sent_bytes, "no client of the flood has connected"
            assert (peak_bytes(gateway) - before) // MIB <= 1.2 * limit // MIB
        assert_serves(node, keys)
        assert node.gateway_pids() == [gateway]


def assert_serves(node: Node, keys: CurveKeys | None) -> None:
    """A new client gets through, if necessary after the node has refused it for a while."""

    def try_put() -> bool:
        with Raw(node.zmq_port, timeout=SECONDS_MAX, keys=keys) as client:
            client.hello()
            client.request(Kind.PUT, put(b"k", b"v"))
            return client.response()[0] == Code.OK

    wait_until(try_put, "a put", retry_on=(ConnectionError, GatewayFullError))


@pytest.mark.slow(seconds=15)
@pytest.mark.usefixtures("many_files")
def test_a_flood_of_pings_gets_only_a_share_of_each_turn(tmp_path: Path) -> None:
    """It counts the PINGs that are answered during one put, which needs libzmq's thread too.

    Without a share, that thread answers 900 PINGs of each connection before each of its steps.
    A put then waits for about 700,000.
    """
    connections = 200
    with (
        Node(tmp_path / "data", "--gateways=1") as node,
        closing(HTTPConnection("127.0.0.1", node.port, SECONDS_MAX)) as http,
        ping_flood(node.zmq_port, connections) as count_pongs,
    ):
        overtaking = []
        for _ in range(5):
            before = count_pongs()
            http.request("POST", "/v3/kv/put", '{"key": "aw=="}')
            assert b"revision" in http.getresponse().read()
            overtaking.append(count_pongs() - before)
    assert statistics.median(overtaking) < 500 * connections


@pytest.mark.slow(seconds=15)
@pytest.mark.parametrize("sends", ["pings", "reads"])
def test_a_client_that_does_not_read_stays_within_the_memory_limit(
    tmp_path: Path, keys: CurveKeys | None, flags: list[str], sends: str
) -> None:
    limit = 64 * MIB
    read = native.encode_requests(0, 0, [(1, Kind.RANGE, 0, get(b"large"))])
    body, frame_flags = (read, 0) if sends == "reads" else (PING + bytes(16), COMMAND)
    with (
        Node(tmp_path / "data", *flags, f"--max-all-clients-bytes={limit}") as node,
        Raw(node.zmq_port, timeout=SECONDS_MAX, keys=keys) as client,
    ):
        client.hello()
        client.request(Kind.PUT, put(b"large", bytes(MIB)))
        assert client.response()[0] == Code.OK
        (gateway,) = node.gateway_pids()
        before = peak_bytes(gateway)
        client.sock.settimeout(1)
        with suppress(OSError):  # the node may make it wait, or disconnect it
            for _ in range(300):
                client.send(b"".join(client.encode(body, frame_flags) for _ in range(1000)))
        assert_serves(node, keys)
        assert peak_bytes(gateway) - before <= 1.2 * limit


@pytest.mark.slow(seconds=15)
@pytest.mark.usefixtures("many_files")
def test_bursts_at_the_limit_on_open_files_crash_nothing(
    tmp_path: Path, keys: CurveKeys | None, flags: list[str], options: dict[int, bytes]
) -> None:
    """libzmq aborts if it finds no descriptor for a connection to a Unix socket.

    Each burst waits for the stopped gateway, along with the resets of the burst before it.
    """
    files = 256
    with (
        Node(tmp_path / "data", *flags, prefix=("prlimit", f"--nofile={files}")) as node,
        closing(Binding(node.endpoint, options=options)) as earlier,
    ):
        earlier.hello()
        processes = node.process_ids()
        clients: list[Raw] = []
        with ExitStack() as stack:
            for _ in range(6):
                node.signal_processes(signal.SIGSTOP, "gateway")
                try:
                    while clients:
                        clients.pop().reset()
                    for _ in range(files):
                        # The address with the most connections loses idle ones: not `earlier`.
                        client = Raw(node.zmq_port, False, 60, keys=keys, source="127.0.0.2")
                        clients.append(stack.enter_context(client))
                        client.send(client.opening())
                finally:
                    node.signal_processes(signal.SIGCONT, "gateway")
                for _ in range(20):  # each takes a turn, in which the gateway accepts connections
                    assert earlier.ask(Kind.PUT, put(b"k", b"v")).code == Code.OK
        node.wait_line("LimitNOFILE")
        assert_serves(node, keys)
        assert node.process_ids() == processes


def listening_unix_sockets(pid: int) -> list[str]:
    """Returns their addresses. One that starts with @ is abstract, and has no permissions."""
    own = open_files(pid)
    rows = (line.split(maxsplit=7) for line in Path("/proc/net/unix").read_text().splitlines())
    names = [row[7] for row in rows if row[3] == LISTENING and f"socket:[{row[6]}]" in own]
    # A name may lead through one of the process's descriptors, to keep it short.
    names = [name.replace("/proc/self/", f"/proc/{pid}/") for name in names]
    return [name if name.startswith("@") else os.path.realpath(name) for name in names]


def is_greeted(address: str, user: int) -> bool:
    """Connects as this user. libzmq greets a connection at once, unless it closes it."""
    command = [sys.executable, "-c", CONNECT, address, str(user)]
    return subprocess.check_output(command, timeout=SECONDS_MAX).strip() == b"ff"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_no_other_user_reaches_the_routers_socket() -> None:
    with TemporaryDirectory() as folder:  # pytest's own folders would keep other users out
        os.chmod(folder, 0o755)
        with Node(Path(folder, "data"), "--gateways=1") as node:
            (gateway,) = node.gateway_pids()
            addresses = listening_unix_sockets(gateway)
            assert any(is_greeted(address, os.geteuid()) for address in addresses)
            assert not any(is_greeted(address, NOBODY) for address in addresses)
