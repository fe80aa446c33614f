"""A node with a low limit on open files, and more clients than that."""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import urlopen

import pytest

from kvnode.client.client import Client
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

LIMIT = 256
RESERVED = LIMIT // 8
SECONDS_MAX = 60


def limited_node(folder: Path, ulimit_flag: str) -> Node:
    return Node(
        folder,
        "--gateways=1",
        prefix=["sh", "-c", f'ulimit {ulimit_flag} {LIMIT}; exec "$@"', "sh"],
    )


def burst(port: int) -> ExitStack:
    """Opens LIMIT connections."""
    stack = ExitStack()
    for _ in range(LIMIT):
        with suppress(ConnectionResetError):  # a full native port can refuse before connect returns
            stack.enter_context(socket.create_connection(("127.0.0.1", port), SECONDS_MAX))
    return stack


def wait_for_surplus_to_close(node: Node) -> None:
    """libzmq accepts a whole burst, so the reserve is in use until the gateway has reacted."""
    with (
        suppress(ConnectionResetError),
        socket.create_connection(("127.0.0.1", node.zmq_port), SECONDS_MAX) as last,
    ):
        last.recv(1)  # the earlier connections have been accepted too
    files = Path(f"/proc/{node.process_ids()['gateway-0']}/fd")
    wait_until(lambda: len(list(files.iterdir())) <= LIMIT - RESERVED // 2, "free descriptors")


def is_healthy(node: Node) -> bool:
    with urlopen(f"http://{node.address}/health", timeout=SECONDS_MAX) as response:
        return b'"true"' in response.read()


def warnings(node: Node) -> int:
    return sum("LimitNOFILE" in line for line in node.tail)


def test_the_soft_limit_does_not_count(tmp_path: Path) -> None:
    with limited_node(tmp_path, "-Sn") as node, burst(node.port):
        assert is_healthy(node)
    assert warnings(node) == 0


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("port", ["port", "zmq_port"])
def test_at_the_hard_limit_the_earlier_clients_are_served(tmp_path: Path, port: str) -> None:
    with (
        limited_node(tmp_path, "-n") as node,
        Client(node.endpoint, SECONDS_MAX) as native,
        Client(f"http://{node.address}", SECONDS_MAX) as grpc,
    ):
        gateway = node.process_ids()["gateway-0"]
        native.put("key", "before")
        grpc.get("key")
        with burst(getattr(node, port)):
            node.wait_line("LimitNOFILE")
            if port == "zmq_port":
                wait_for_surplus_to_close(node)
            grpc.defragment()  # the gateway has to open a new database
            node.kill_process("applier")  # and a new socket
            native.put("key", "after")
            assert grpc.get("key").value == b"after"
        assert is_healthy(node)
        assert node.process_ids()["gateway-0"] == gateway
    assert warnings(node) == 1
