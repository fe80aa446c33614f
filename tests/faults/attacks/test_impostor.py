"""CURVE clients against a server that has no key."""

import json
import os
import re
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import zmq

from kvnode import Client, Credentials
from kvnode.base.codes import Code
from kvnode.base.text.phrases import NO_PROOF
from kvnode.base.wire.protocol import Opcode
from kvnode.cli.main import run
from kvnode.net import native
from tests.ecosystem import programs
from tests.ecosystem.suite import need
from tests.faults.attacks import keyless_server
from tests.faults.attacks.keyless_server import ZEROED_HEAP, KeylessConnection
from tests.oracle.native import encode_error, encode_hello_ok
from tests.support.clients import zmtp
from tests.support.clients.commands import KVNODE
from tests.support.servers.node import Node

# The client and the genuine server share this pair.
PUBLIC, SECRET = (key.decode() for key in zmq.curve_keypair())
PASSWORD = "the-password"
PROOF_REQUEST = native.encode_message(Opcode.PROOF)
FALSE_ANSWERS = [
    encode_error(Code.AUTH_FAILED, "text of the impostor"),
    encode_hello_ok(native.HelloOk(version=1, credit_bytes=1 << 20, heartbeat_ms=1)),
    native.encode_message(Opcode.PROOF),
    native.encode_message(Opcode.PROOF, b"0" * 32),
    native.encode_message(Opcode.LEAVING),
    native.encode_message(Opcode.PIECE, b"x", count=1 << 30),
    b"",
]

# `kvnode bench` would stop before it opens these connections, because it first uses a `Client`.
LOAD_CONNECTION = """
import sys, time
from kvnode import Credentials
from kvnode.loadgen.connections import connections
from kvnode.loadgen.target import Target

url, key_file, server_key, token = sys.argv[1:]
keys = Credentials(curve_key=key_file, curve_server_key=server_key)
(connection,) = connections(Target("test", [url], credentials=keys, token=token), 1)
while not connection.ready:
    connection.maintain()
    connection.receive()
    connection.flush()
    time.sleep(0.01)
"""
JAVASCRIPT_CLIENT = """
const [module, url, options] = process.argv.slice(1);
const { Client } = await import(module);
await new Client([url], JSON.parse(options)).get('a');
"""


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text(SECRET)
    return tmp_path / "key"


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener


def url_of(listener: socket.socket) -> str:
    return f"tcp://127.0.0.1:{listener.getsockname()[1]}"


def curve_flags(url: str, key_file: Path) -> list[str]:
    return [f"--endpoints={url}", f"--curve-key={key_file}", f"--curve-server-key={PUBLIC}"]


@pytest.fixture(params=["command", "load generator", "JavaScript"])
def client(
    request: pytest.FixtureRequest, listener: socket.socket, key_file: Path, tmp_path: Path
) -> Iterator[None]:
    """A process with a secret, which keeps connecting to `listener` until it believes an answer."""
    url = url_of(listener)
    if request.param == "command":
        login = f"--user=root:{PASSWORD}", "--command-timeout=1h", "--dial-timeout=1h"
        argv = [*KVNODE, *curve_flags(url, key_file), *login, "get", "a"]
    elif request.param == "load generator":
        argv = [sys.executable, "-c", LOAD_CONNECTION, url, str(key_file), PUBLIC, PASSWORD]
    else:
        module = f"{need(programs.javascript_binding, tmp_path)}/src/client.js"
        curve = {"curveServerKey": PUBLIC, "curvePublicKey": PUBLIC, "curveSecretKey": SECRET}
        options = {"user": "root", "password": PASSWORD, "timeout": 3_600_000, "curve": curve}
        argv = ["node", "--input-type=module", "-e", JAVASCRIPT_CLIENT]
        argv += [module, url, json.dumps(options)]
    with subprocess.Popen(argv, env=os.environ | ZEROED_HEAP) as process:
        yield
        process.kill()


@contextmanager
def asked_for_proof(listener: socket.socket) -> Iterator[KeylessConnection]:
    """Yields a connection after the client's first message, which the impostor can read."""
    for _ in range(10):  # on a busy machine, the client may give up on a connection
        with KeylessConnection(listener) as connection, suppress(ConnectionError):
            connection.handshake()
            if message := connection.receive():
                assert message == PROOF_REQUEST
                with suppress(ConnectionError):
                    yield connection
                return
    pytest.fail("the handshake never succeeds: has libzmq been repaired?")


@pytest.mark.usefixtures("client")
def test_an_impostor_gets_no_secret_and_is_not_believed(listener: socket.socket) -> None:
    for answer in FALSE_ANSWERS:
        with asked_for_proof(listener) as connection:
            connection.send(answer)
            assert connection.receive() == b""
    with asked_for_proof(listener) as connection:  # silence
        assert connection.receive() == b""


@pytest.mark.usefixtures("client")
def test_an_impostor_cannot_read_the_clients_memory(listener: socket.socket) -> None:
    """libzmq reads past the end of a short PING, but under CURVE not past its encrypted frame."""
    short_ping, command = b"\x04PING", 2
    with asked_for_proof(listener) as connection:
        own_frame = connection.encrypt(short_ping, command)
        # This lies behind the PING in the client's buffer. It is incomplete, so it is never parsed.
        next_frame = zmtp.frame(bytes(range(128, 192)))[:-1]
        connection.socket.sendall(own_frame + next_frame)
        echoed = connection.receive().removeprefix(b"\x04PONG")
        assert set(echoed) <= {*own_frame, *short_ping, command}


@pytest.mark.usefixtures("client")
def test_an_impostor_cannot_get_the_routing_id_in_plain_text(listener: socket.socket) -> None:
    """Older versions of ZMTP, and the other mechanisms, would send it without encryption."""
    signature = zmtp.GREETING[:10]
    for greeting in (
        b"\x01\x00",  # ZMTP 1.0
        signature + b"\x00\x06\x01\x00",
        signature + b"\x01\x06\x00\x00",  # ZMTP 2.0
        zmtp.GREETING,
        keyless_server.GREETING.replace(b"CURVE", b"PLAIN"),
    ):
        with KeylessConnection(listener) as connection, suppress(ConnectionError):
            connection.socket.sendall(greeting)
            assert not re.search(rb"[0-9a-f]{16}", connection.read_until_closed())


@pytest.mark.usefixtures("client")
def test_an_impostors_huge_frame_ends_the_connection(listener: socket.socket) -> None:
    head = bytes([zmtp.COMMAND | zmtp.LONG]) + (1 << 30).to_bytes(8)
    more_than_tcp_buffers = bytes(64 << 20)
    with KeylessConnection(listener) as connection, pytest.raises(ConnectionError):
        connection.greet()
        connection.socket.sendall(head + more_than_tcp_buffers)


@pytest.fixture
def refusing_server() -> Iterator[str]:
    """The URL of a CURVE server that answers PROOF with an ERROR."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    router = context.socket(zmq.ROUTER)
    router.linger, router.curve_server, router.curve_secretkey = 0, True, SECRET.encode()
    port = router.bind_to_random_port("tcp://127.0.0.1")
    refusal = encode_error(Code.MALFORMED, "the first message must be HELLO")

    def serve() -> None:
        with router, suppress(zmq.ContextTerminated):
            while True:
                router.send_multipart([router.recv_multipart()[0], refusal])

    thread = threading.Thread(target=serve)
    thread.start()
    yield f"tcp://127.0.0.1:{port}"
    context.term()
    thread.join()


def test_a_command_takes_an_error_for_no_proof(
    refusing_server: str, key_file: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    for timeout in "500ms", "5s", "50s":  # a busy machine may not connect in time
        assert run(
            [*curve_flags(refusing_server, key_file), f"--command-timeout={timeout}", "get", "a"]
        )
        error = capfd.readouterr().err
        if NO_PROOF in error:
            break
    assert "may be an impostor" in error
    assert "must be HELLO" not in error


def test_a_client_fails_over_to_a_node_that_gives_the_proof(
    refusing_server: str, listener: socket.socket, key_file: Path, tmp_path: Path
) -> None:
    (tmp_path / "allowed").write_text(PUBLIC)
    flags = f"--zmq-key-file={key_file}", f"--zmq-allowed-keys-file={tmp_path}/allowed"
    keys = Credentials(curve_key=str(key_file), curve_server_key=PUBLIC)
    with Node(tmp_path / "data", *flags) as node:
        urls = [refusing_server, url_of(listener), node.endpoint]
        with Client(urls, timeout=60, credentials=keys) as client:
            client.put("a", bytes(1 << 20))  # it is longer than the client's limit on frames
            assert client.get("a").value == bytes(1 << 20)
            assert client.endpoint == node.endpoint
