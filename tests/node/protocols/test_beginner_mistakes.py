"""The symptoms in the table "Common mistakes" of docs/reference/protocol.md."""

from collections.abc import Callable, Iterator

import pytest
import zmq
from zmq.utils.monitor import recv_monitor_message

from kvnode.base.codes import Code
from kvnode.base.wire.protocol import Opcode
from kvnode.net import native
from tests.support.servers.node import Node

HELLO = native.encode_hello(native.Hello(1, 1))
NewSocket = Callable[[int], zmq.Socket]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Node(tmp_path_factory.mktemp("mistakes") / "data") as node:
        yield node


@pytest.fixture
def new_socket() -> Iterator[NewSocket]:
    context = zmq.Context()
    context.rcvtimeo, context.reconnect_ivl, context.linger = 60_000, -1, 0
    yield context.socket
    context.destroy()


@pytest.mark.parametrize(
    ("frames", "explanation"),
    [
        ([b"", HELLO], "use a DEALER socket, not REQ"),
        ([HELLO[:32], HELLO[32:]], "must be exactly one frame"),
        ([HELLO[32:]], "must start with the 32-byte header"),
        ([native.encode_message(Opcode.PING)], "the first message must be HELLO"),
        ([HELLO[:32]], "this node speaks version 1"),
        ([HELLO[:32] + b'{"version_min": 1}'], "must be a kvnodepb.Hello"),
    ],
)
def test_explanation(
    node: Node, new_socket: NewSocket, frames: list[bytes], explanation: str
) -> None:
    with new_socket(zmq.DEALER) as socket:
        socket.connect(node.endpoint)
        socket.send_multipart(frames)
        code, text = native.decode_error(socket.recv_multipart()[-1])
    assert code == Code.MALFORMED
    assert explanation in text


def test_routing_id_in_use(node: Node, new_socket: NewSocket) -> None:
    with new_socket(zmq.DEALER) as first, new_socket(zmq.DEALER) as second:
        for socket in first, second:
            socket.routing_id = b"client"
            socket.connect(node.endpoint)
        for socket in first, second, first:
            socket.send(HELLO)
            assert native.decode_header(socket.recv()).opcode == Opcode.HELLO_OK


@pytest.mark.slow(seconds=70)
@pytest.mark.parametrize("mistake", ["socket type", "port", "keys"])
def test_failed_handshake(node: Node, new_socket: NewSocket, mistake: str) -> None:
    events = zmq.EVENT_DISCONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED
    with (
        new_socket(zmq.PUSH if mistake == "socket type" else zmq.DEALER) as socket,
        socket.get_monitor_socket(events) as monitor,
    ):
        if mistake == "keys":
            socket.curve_publickey, socket.curve_secretkey = zmq.curve_keypair()
            socket.curve_serverkey = zmq.curve_keypair()[0]
        socket.connect(f"tcp://127.0.0.1:{node.port}" if mistake == "port" else node.endpoint)
        assert recv_monitor_message(monitor)["event"] == zmq.EVENT_DISCONNECTED
        socket.disable_monitor()
