"""A node with a low limit on open files, and more clients than that."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.request import urlopen

import pytest

from kvnode.client.client import Client
from tests.support.clients.zmtp import Raw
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


@contextmanager
def burst(port: int) -> Iterator[list[Raw]]:
    """Opens LIMIT connections, and sends nothing."""
    with ExitStack() as stack:
        clients = []
        for _ in range(LIMIT):
            with suppress(ConnectionResetError):  # a full native port can refuse during connect
                clients.append(stack.enter_context(Raw(port, handshake=False, timeout=SECONDS_MAX)))
        yield clients


def wait_for_surplus_to_close(node: Node, clients: list[Raw]) -> None:
    """libzmq accepts a whole burst, so the reserve is in use until the gateway has reacted.

    The clients send HELLO first. Otherwise its timeout would free the reserve in any case.
    """
    for client in clients:
        with suppress(ConnectionError):
            client.handshake()
            client.hello()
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
        with burst(getattr(node, port)) as clients:
            node.wait_line("LimitNOFILE")
            if port == "zmq_port":
                wait_for_surplus_to_close(node, clients)
            grpc.defragment()  # the gateway has to open a new database
            node.kill_process("applier")  # and a new socket
            native.put("key", "after")
            assert grpc.get("key").value == b"after"
        assert is_healthy(node)
        assert node.process_ids()["gateway-0"] == gateway
    assert warnings(node) == 1
