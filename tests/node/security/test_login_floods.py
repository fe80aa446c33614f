"""Wrong logins don't lock root out, over any protocol, from one connection or from many.

Each flood fills the queue of passwords. The stranger's user has a costly hash, so the queue stays
full however fast the machine is. Root's login must then be checked before the rest of the flood.
"""

from __future__ import annotations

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

from kvnode.base.limits import PASSWORDS_WAITING_MAX
from kvnode.client.client import Client
from kvnode.proto import kvnodepb_pb2 as kvnodepb
from kvnode.proto import rpc_pb2 as pb
from tests.support.clients.binding import HELLO, MESSAGE
from tests.support.clients.users import FLAGS, Server
from tests.support.metrics import values
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

FLOOD = PASSWORDS_WAITING_MAX + 40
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


def over_zmq(node: Node, opened: ExitStack) -> Send:
    sock = zmq.Context.instance().socket(zmq.DEALER)
    opened.callback(sock.close, 0)
    sock.connect(node.endpoint)
    sock.send(b"")  # a connection that has got no response yet may send only a few HELLOs
    assert sock.poll(20_000)
    return lambda password: sock.send(
        MESSAGE.pack(b"KVN1", HELLO, 0, 0, 0, 0, 0, 0)
        + kvnodepb.Hello(
            version_min=1, version_max=1, user="victim", password=password
        ).SerializeToString()
    )


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with Node(tmp_path / "data", *FLAGS) as made:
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
        slow(over_zmq, 1),
        slow(over_zmq, FLOOD),
    ],
)
def test_root_logs_in_during_a_flood(
    node: Node, connect: Callable[[Node, ExitStack], Send], connections: int
) -> None:
    dropped = count(node, "dropped")
    with ExitStack() as opened:
        senders = [connect(node, opened) for _ in range(connections)]
        for number in range(FLOOD):
            senders[number % connections](f"guess {number}")
        wait_until(lambda: count(node, "dropped") > dropped, "a full queue")
        checked = count(node, "refused")
        for endpoint in (node.endpoint, f"http://{node.address}"):
            with Client(endpoint, 30, user="root", password="pw") as root:
                root.put("k", "v")
        body = json.dumps({"name": "root", "password": "pw"}).encode()
        with urlopen(f"http://{node.address}/v3/auth/authenticate", body, 30) as response:
            assert json.load(response)["token"]
        assert count(node, "refused") - checked < PASSWORDS_WAITING_MAX / 2
