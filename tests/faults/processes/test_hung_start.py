"""A start that makes no progress ends. One that is slow, or waits for other members, goes on.

A named pipe in place of a file is the disk: it hangs for as long as the test writes nothing.
"""

import os
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.base.limits import HUNG_SECONDS
from kvnode.client.client import Client
from kvnode.server.heartbeats import INTERVAL_SECONDS, Heartbeats
from kvnode.server.supervisor.start_monitor import StartMonitor
from kvnode.storage.quarantine import QUARANTINE_FILE, write_quarantine
from tests.support.servers.cluster import Cluster
from tests.support.servers.node import Node
from tests.support.waiting import SECONDS_MAX

FAST = {"KVNODE_TEST_START_SPEED": "15"}
CHECKS = int(HUNG_SECONDS / INTERVAL_SECONDS)
FILES = {"supervisor": "member/identity.json", "applier": f"member/state/{QUARANTINE_FILE}"}


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(tmp_path / "notify"))
        sock.settimeout(SECONDS_MAX)
        yield sock


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    """A node that has run before. It has an obsolete quarantine file, which the applier reads."""
    with Node(tmp_path / "data") as made:
        made.env |= FAST
    write_quarantine(tmp_path, 0, "this belongs to another generation")
    (tmp_path / QUARANTINE_FILE).rename(made.data_dir / FILES["applier"])
    yield made
    made.kill()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path, 2, env=FAST)
    yield made
    made.kill()


def replace_with_pipe(path: Path) -> bytes:
    content = path.read_bytes()
    path.unlink()
    os.mkfifo(path)
    return content


def wait_for(manager: socket.socket, message: bytes) -> None:
    while not manager.recv(64).startswith(message):
        pass


def check_given_up(node: Node, title: str) -> None:
    assert node.wait_end() == 1
    assert any(
        "its start has made no progress" in line and f'"process":"{title}' in line
        for line in node.tail
    )


def test_only_checks_in_a_row_count() -> None:
    heartbeats = Heartbeats()
    monitor = StartMonitor(heartbeats)

    def check(has_progressed: bool) -> bool:
        heartbeats.beat("applier", blocked_seconds=0 if has_progressed else HUNG_SECONDS)
        return monitor.count_check("applier")

    almost = [False] * (CHECKS - 1)
    assert not any(map(check, [*almost, True, *almost]))
    assert check(False)


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize("title", FILES)
def test_a_start_on_a_hung_disk_ends(node: Node, title: str) -> None:
    replace_with_pipe(node.data_dir / FILES[title])
    node.begin()
    check_given_up(node, title)


@pytest.mark.slow(seconds=15)
@pytest.mark.parametrize("title", FILES)
def test_a_start_on_a_slow_disk_goes_on(node: Node, manager: socket.socket, title: str) -> None:
    path = node.data_dir / FILES[title]
    content = replace_with_pipe(path)
    assert len(content) > CHECKS + 2
    node.env["NOTIFY_SOCKET"] = manager.getsockname()
    node.begin()
    with open(path, "wb", buffering=0) as disk:
        path.unlink()
        path.write_bytes(content)  # for the next reader
        for byte in content[: CHECKS + 2]:
            assert manager.recv(64).startswith(b"EXTEND_TIMEOUT_USEC=")  # at most one per check
            disk.write(bytes([byte]))
        disk.write(content[CHECKS + 2 :])
    wait_for(manager, b"STATUS=serving")


@pytest.mark.slow(seconds=15)
@pytest.mark.parametrize("flags", [(), ("--auto-join", "--initial-cluster-state=existing")])
def test_a_member_without_a_quorum_says_so_and_lets_the_boot_go_on(
    cluster: Cluster, manager: socket.socket, flags: tuple[str, ...]
) -> None:
    first, second = cluster.nodes
    first.argv += flags
    first.env |= {"NOTIFY_SOCKET": manager.getsockname(), "WATCHDOG_USEC": "60000000"}
    first.begin()
    wait_for(manager, b"READY=1")
    assert manager.recv(64) == b"STATUS=waiting for a quorum"
    first.wait_line("a quorum")
    for _ in range(CHECKS + 2):
        wait_for(manager, b"WATCHDOG=1")
    if not flags:
        second.begin()
        wait_for(manager, b"STATUS=serving")


@pytest.mark.slow(seconds=15)
@pytest.mark.parametrize("role", ["consensus", "gateway"])
def test_a_process_that_freezes_during_the_wait_ends_the_start(cluster: Cluster, role: str) -> None:
    first = cluster.nodes[0]
    first.env["KVNODE_TEST_HEARTBEAT_SPEED"] = "5"
    first.begin()
    first.wait_line("it waits for a quorum")
    first.signal_processes(signal.SIGSTOP, role)
    check_given_up(first, role)


@pytest.mark.slow(seconds=15)
def test_a_member_that_waits_for_discovery_says_so(tmp_path: Path) -> None:
    with Node(tmp_path / "service") as service, Client(service.endpoint) as client:
        client.put("/_etcd/registry/t/_config/size", "3")
        node = Node(
            tmp_path / "data",
            "--discovery-token=t",
            f"--discovery-endpoints={service.address}",
            env=FAST,
        )
        node.begin()
        try:
            node.wait_line("it waits for the others to register")
        finally:
            node.kill()
