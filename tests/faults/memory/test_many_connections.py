"""A node serves thousands of connections, and answers its probes when it is full."""

from __future__ import annotations

import json
import resource
import select
import socket
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from kvnode.base.limits import GIB, MIB, RESERVED_CONNECTIONS
from tests.faults.memory.crowd import plain
from tests.faults.memory.hoarder import PREFACE
from tests.support.clients.http_requests import ask
from tests.support.faults.cgroups import memory_cgroup
from tests.support.metrics import values
from tests.support.servers import etcd
from tests.support.servers.authority import Authority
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


@pytest.mark.slow(seconds=150)
@pytest.mark.parametrize(("count", "limit"), [(2000, 512 * MIB), (10_000, 8 * GIB)])
def test_tls_clients_list_and_watch_in_a_cgroup(tmp_path: Path, count: int, limit: int) -> None:
    """Each of etcd's Go clients lists 1 MB, and then watches."""
    crowd = etcd.find("crowd") or pytest.skip(etcd.why_missing())
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < count + 1000:
        pytest.skip("the limit on open files is too low")
    authority = Authority(tmp_path)
    for name in ("root", "app", "guest"):
        authority.issue(name)
    own = authority.server()
    (port,) = free_ports(1)
    with ExitStack() as stack:
        try:
            group = stack.enter_context(memory_cgroup(limit))
        except OSError as error:
            pytest.skip(f"no memory cgroup can be created: {error}")
        node = Node(
            tmp_path / "data", f"--cert-file={own.cert}", f"--key-file={own.key}",
            f"--trusted-ca-file={authority.root.cert}", "--client-cert-auth", "--zmq-insecure",
            f"--listen-metrics-urls=http://127.0.0.1:{port}", prefix=group.prefix,
        )  # fmt: skip
        node.argv[node.argv.index(f"http://{node.address}")] = f"https://{node.address}"
        stack.enter_context(node)
        command = [
            crowd, "-habit=connections", f"-size={count}", f"-endpoints=https://{node.address}",
            f"-metrics=http://127.0.0.1:{port}", f"-certificates={tmp_path}", "-patience=280s",
        ]  # fmt: skip
        with node.watch_memory(seconds=1) as peak:
            # The two lines let it go on without a restart.
            output = subprocess.check_output(command, input=b"\n\n", timeout=300)
        print(f"\nthe node took {peak.unevictable // MIB} MiB, and {node.cpu_seconds()} s of CPU")
        report = json.loads(output.splitlines()[-1])
        assert not report["errors"] and report["attempts"]["resume"] == count
        assert metric(port, "kvnode_clients_ended_total") == 0
        assert metric(port, "kvnode_accepts_delayed_total") == 0
        assert group.oom_kills() == 0
