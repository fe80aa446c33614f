"""A gateway that can't reach its own ROUTER restarts."""

import shutil
import socket
from pathlib import Path

import pytest

from kvnode import Client
from tests.support.servers.node import Node
from tests.support.servers.node_log import Log


@pytest.mark.parametrize(
    ("is_replaced", "cause"), [(False, "No such file or directory"), (True, "Connection refused")]
)
def test_a_lost_socket_file_is_created_again(tmp_path: Path, is_replaced: bool, cause: str) -> None:
    node = Node(tmp_path / "data", "--gateways=1")
    log = Log(node)
    with node:
        path = node.data_dir / "run" / "native-0"
        path.unlink()
        if is_replaced:
            path.touch()
        with Client(node.endpoint, timeout=30) as client:
            assert client.put("k", "v").revision == 2
        assert log.lines(f"the gateway must restart, because it can't reach run/native-0: {cause}")


def test_a_node_without_its_sockets_exits_and_starts_again(tmp_path: Path) -> None:
    with Node(tmp_path / "data", "--gateways=1") as node:
        shutil.rmtree(node.data_dir / "run")
        socket.create_connection(("127.0.0.1", node.zmq_port)).close()
        assert node.wait_end() == 1
        node.start()
        with Client(node.endpoint, timeout=30) as client:
            assert client.put("k", "v").revision == 2
