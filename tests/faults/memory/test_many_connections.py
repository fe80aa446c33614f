"""A node serves thousands of connections, and answers its probes when it is full."""

from __future__ import annotations

import select
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvnode.base.limits import RESERVED_CONNECTIONS
from tests.faults.memory.crowd import plain
from tests.faults.memory.hoarder import PREFACE
from tests.support.clients.http_requests import ask
from tests.support.metrics import values
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until


def metric(port: int, name: str) -> float:
    return values(ask(port, "GET", "/metrics")[1].decode())[name, ""]


@pytest.mark.slow(seconds=10)
@pytest.mark.usefixtures("many_files")
@pytest.mark.parametrize("limit", ["memory", "descriptors"])
def test_a_full_node_answers_on_its_metrics_port(tmp_path: Path, limit: str) -> None:
    (port,) = free_ports(1)
    node = Node(
        tmp_path,
        f"--listen-metrics-urls=http://127.0.0.1:{port}",
        "--max-client-bytes=8MiB",
        "--max-all-clients-bytes=24MiB",
        prefix=("prlimit", "--nofile=500") if limit == "descriptors" else (),
    )
    with node, ExitStack() as stack:
        clients = [stack.enter_context(plain(node)) for _ in range(800)]
        for client in clients:
            client.sendall(PREFACE)
        wait_until(lambda: metric(port, "kvnode_accepts_delayed_total") > 0)
        for _ in range(2 * RESERVED_CONNECTIONS):
            assert ask(port, "GET", "/livez")[0] == 200

        # Idle connections can neither keep the reserve, nor exceed it.
        idle = select.poll()
        for _ in range(RESERVED_CONNECTIONS + 4):
            sock = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            sock.sendall(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
            idle.register(sock, select.POLLRDHUP)
        assert ask(port, "GET", "/readyz")[0] == 200
        assert idle.poll(0)

        for client in clients[:-1]:
            client.close()
        assert clients[-1].recv(1)  # it has waited
        assert metric(port, "kvnode_clients_ended_total") == 0
