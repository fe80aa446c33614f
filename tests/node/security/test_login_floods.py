"""Wrong logins don't lock root out, over any protocol, from one connection or from many.

The attacker's user has a costly hash, so a flood waits however fast the machine is. Root's login
must be checked before the rest of it. Waiting logins are charged, and leave with their clients.
"""

import base64
import http.client
import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.request import urlopen

import grpc
import pytest
import zmq

from kvnode.base.codes import Kind
from kvnode.client.client import Client
from kvnode.net.native import encode_requests
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as pb
from tests.support.clients.binding import HELLO, MESSAGE
from tests.support.clients.users import FLAGS, Server
from tests.support.metrics import values
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

FLOOD = 300
COSTLY_HASH = base64.b64encode(b"$2a$10$" + b"." * 53).decode()
Send = Callable[[str], object]


def over_grpc(node: Node, opened: ExitStack) -> Send:
    channel = opened.enter_context(
        grpc.insecure_channel(node.address, [("grpc.use_local_subchannel_pool", 1)])
    )
    call = channel.unary_unary("/etcdserverpb.Auth/Authenticate").future
    return lambda password: opened.callback(
        call(pb.AuthenticateRequest(name="victim", password=password).SerializeToString()).cancel
    )


def over_json(node: Node, opened: ExitStack) -> Send:
    connection = opened.enter_context(closing(http.client.HTTPConnection(node.address)))
    return lambda password: connection.request(
        "POST", "/v3/auth/authenticate", json.dumps({"name": "victim", "password": password})
    )


def hello(user: str = "", password: str = "") -> bytes:
    body = kvnodepb.Hello(version_min=1, version_max=1, user=user, password=password)
    return MESSAGE.pack(b"KVN1", HELLO, 0, 0, 0, 0, 0, 0) + body.SerializeToString()


def authenticate(user: str, password: str) -> bytes:
    body = pb.AuthenticateRequest(name=user, password=password).SerializeToString()
    return encode_requests(0, 0, [(1, Kind.AUTHENTICATE, 0, body)])


def native_socket(node: Node, opened: ExitStack) -> zmq.Socket[bytes]:
    sock: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.DEALER)
    opened.callback(sock.close, 0)
    sock.connect(node.endpoint)
    sock.send(hello())  # a connection that has got no response yet may send only a few HELLOs
    sock.rcvtimeo = 60_000
    sock.recv()
    return sock


def over_hello(node: Node, opened: ExitStack) -> Send:
    sock = native_socket(node, opened)
    return lambda password: sock.send(hello("victim", password))


def over_native_request(node: Node, opened: ExitStack) -> Send:
    sock = native_socket(node, opened)
    return lambda password: sock.send(authenticate("victim", password))


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with Node(tmp_path / "data", *FLAGS, "--max-client-bytes=8MiB") as made:
        server = Server(made.port)
        server.make_user("victim")
        server.done(
            "Auth/UserChangePassword",
            pb.AuthUserChangePasswordRequest(name="victim", hashedPassword=COSTLY_HASH),
        )
        server.start_auth()
        yield made


def count(node: Node, name: str) -> float:
    with urlopen(f"http://{node.address}/metrics", timeout=20) as page:
        return float(values(page.read().decode())[f"kvnode_logins_{name}_total", ""])


def slow(*case: object) -> object:
    return pytest.param(*case, marks=pytest.mark.slow(seconds=20))


@pytest.mark.parametrize(
    ("connect", "connections"),
    [
        (over_grpc, 1),
        slow(over_grpc, 30),
        slow(over_json, FLOOD),
        slow(over_native_request, 1),
        slow(over_hello, 1),
        slow(over_hello, FLOOD),
    ],
)
def test_root_logs_in_during_a_flood(
    node: Node, connect: Callable[[Node, ExitStack], Send], connections: int
) -> None:
    with ExitStack() as opened:
        senders = [connect(node, opened) for _ in range(connections)]
        for number in range(FLOOD):
            senders[number % connections](f"guess {number}")
        wait_until(lambda: count(node, "refused"), "the first check")
        checked = count(node, "refused")
        for endpoint in (node.endpoint, f"http://{node.address}"):
            with Client(endpoint, 30, user="root", password="pw") as root:
                root.put("k", "v")
        body = json.dumps({"name": "root", "password": "pw"}).encode()
        with urlopen(f"http://{node.address}/v3/auth/authenticate", body, 30) as response:
            assert json.load(response)["token"]
        assert count(node, "refused") - checked < FLOOD / 2
    wait_until(lambda: count(node, "dropped") > FLOOD / 4, "the end of the abandoned logins")


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("encode", [hello, authenticate])
def test_native_logins_are_charged_while_they_wait(
    node: Node, encode: Callable[[str, str], bytes]
) -> None:
    """About 1,200 fit into the client's limit."""
    with ExitStack() as opened:
        sock = native_socket(node, opened)
        for _ in range(1500):
            sock.send(encode("root", "pw"))
            assert b"too many" not in sock.recv()
        with Client(node.endpoint, 30, user="root", password="pw") as root:
            costly = base64.b64encode(b"$2a$20$" + b"." * 53).decode()
            change = pb.AuthUserChangePasswordRequest(name="victim", hashedPassword=costly)
            root.call(Kind.USER_CHANGE_PASSWORD, change.SerializeToString())
        for _ in range(1500):
            sock.send(encode("victim", "guess"))
        wait_until(lambda: count(node, "dropped") > 500, "the end of the connection")
    node.kill()  # its thread is still checking the first guess


@pytest.mark.slow(seconds=20)
def test_many_clients_log_in_at_once(node: Node) -> None:
    request = pb.AuthenticateRequest(name="root", password="pw").SerializeToString()
    server = Server(node.port)
    node.kill()
    node.start()
    call = server.channel.unary_unary("/etcdserverpb.Auth/Authenticate").future
    logins = [call(request, timeout=60, wait_for_ready=True) for _ in range(1000)]
    for login in logins:
        server.tokens["root"] = pb.AuthenticateResponse.FromString(login.result()).token
    change = pb.AuthUserChangePasswordRequest(name="root", password="new")
    server.done("Auth/UserChangePassword", change)
    _, text = server.log_in("root", "pw")
    assert "authentication failed" in text
