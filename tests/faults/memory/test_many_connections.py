"""A node serves thousands of connections, and answers its probes when it is full."""

import json
import resource
import select
import socket
import subprocess
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from kvnode.base.codes import Kind
from kvnode.base.limits import GIB, MIB, RESERVED_CONNECTIONS
from kvnode.client.client import Client
from tests.faults.memory.greedy_client import PREFACE, head
from tests.faults.memory.storm import metric, plain
from tests.support.clients.binding import Binding, watch
from tests.support.clients.http_requests import ask
from tests.support.clients.zmtp import Raw
from tests.support.faults.cgroups import memory_cgroup
from tests.support.servers import etcd
from tests.support.servers.authority import Authority
from tests.support.servers.node import Node
from tests.support.servers.process import free_ports
from tests.support.waiting import wait_until

OPEN_CALL = PREFACE + head(1, "/etcdserverpb.Watch/Watch")
PROBE = b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n"


def connect_from(host: str, port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), 30, (host, 0))


def small_node(folder: Path, metrics_port: int, limit: str) -> Node:
    """Returns a node with room for about 500 connections."""
    return Node(
        folder,
        f"--listen-metrics-urls=http://127.0.0.1:{metrics_port}",
        "--gateways=1",
        "--max-client-bytes=8MiB",
        "--max-all-clients-bytes=24MiB",
        prefix=("prlimit", "--nofile=500") if limit == "descriptors" else (),
    )


@pytest.mark.slow(seconds=10)
@pytest.mark.usefixtures("many_files")
@pytest.mark.parametrize("limit", ["memory", "descriptors"])
def test_a_full_node_answers_on_its_metrics_port(tmp_path: Path, limit: str) -> None:
    (port,) = free_ports(1)
    with small_node(tmp_path, port, limit) as node, ExitStack() as stack:
        clients = []
        for _ in range(800):
            clients.append(stack.enter_context(plain(node)))
            clients[-1].sendall(OPEN_CALL)  # at once, because a full node closes idle connections
        wait_until(lambda: metric(port, "kvnode_accepts_delayed_total") > 0)
        for _ in range(2 * RESERVED_CONNECTIONS):
            assert ask(port, "GET", "/livez")[0] == 200

        # Idle connections can neither keep the reserve, nor exceed it.
        idle = select.poll()
        for _ in range(RESERVED_CONNECTIONS + 4):
            sock = stack.enter_context(connect_from("127.0.0.2", port))
            sock.sendall(PROBE)
            idle.register(sock, select.POLLRDHUP)
        assert ask(port, "GET", "/readyz")[0] == 200
        assert idle.poll(0)

        for client in clients[:-1]:
            client.close()
        assert clients[-1].recv(1)  # it has waited
        assert metric(port, "kvnode_clients_ended_total") == 0


@pytest.mark.slow(seconds=10)
@pytest.mark.usefixtures("many_files")
@pytest.mark.parametrize("limit", ["memory", "descriptors"])
@pytest.mark.parametrize("leak", ["metrics", "grpc", "silent"])
def test_idle_connections_of_one_address_lock_nobody_out(
    tmp_path: Path, leak: str, limit: str
) -> None:
    (port,) = free_ports(1)
    with small_node(tmp_path, port, limit) as node, ExitStack() as stack:
        spared = select.poll()
        for host, data in (("127.0.0.3", PREFACE), ("127.0.0.2", OPEN_CALL)):
            sock = stack.enter_context(connect_from(host, node.port))
            sock.sendall(data)
            spared.register(sock, select.POLLRDHUP)
        for _ in range(800):
            sock = connect_from("127.0.0.2", port if leak == "metrics" else node.port)
            stack.enter_context(sock).sendall({"metrics": PROBE, "grpc": PREFACE}.get(leak, b""))
        assert ask(port, "GET", "/livez")[0] == 200
        for endpoint in (f"http://{node.address}", node.endpoint):
            stack.enter_context(Client(endpoint, timeout=30)).put("key", "value")
        node.wait_line("it was idle")
        assert all("127.0.0.2" in line for line in list(node.tail) if "most connections" in line)
        assert not spared.poll(0)


@pytest.mark.slow(seconds=10)
@pytest.mark.usefixtures("many_files")
@pytest.mark.parametrize("limit", ["memory", "descriptors"])
def test_idle_native_connections_lock_nobody_out(tmp_path: Path, limit: str) -> None:
    (port,) = free_ports(1)
    with small_node(tmp_path, port, limit) as node, ExitStack() as stack:
        watcher = stack.enter_context(closing(Binding(node.endpoint)))
        watcher.hello()
        watcher.stream(1, Kind.WATCH, watch(b"key"))
        watcher.message(1)
        oldest = stack.enter_context(Client(node.endpoint, timeout=20))
        oldest.put("other", "value")
        for _ in range(600):
            with suppress(OSError):  # none may be old enough to give way
                stack.enter_context(Raw(node.zmq_port)).hello()
        for endpoint in (node.endpoint, f"http://{node.address}"):
            stack.enter_context(Client(endpoint, timeout=20)).put("other", "value")
        node.wait_line("it was idle")
        oldest.put("key", "value")
        assert b"value" in watcher.message(1).body


@pytest.mark.slow(seconds=150)
@pytest.mark.parametrize(("count", "limit"), [(2000, 512 * MIB), (10_000, 8 * GIB)])
def test_tls_clients_list_and_watch_in_a_cgroup(tmp_path: Path, count: int, limit: int) -> None:
    """Each of etcd's Go clients lists 1 MB, and then watches."""
    storm = etcd.find("storm") or pytest.skip(etcd.why_missing())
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
            storm, "-habit=connections", f"-size={count}", f"-endpoints=https://{node.address}",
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
