"""Tests the notifications sent to systemd for Type=notify and WatchdogSec=."""

import os
import select
import signal
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.server.supervisor.service_manager import ServiceManager
from tests.support.servers.etcd import Etcd, require
from tests.support.servers.node import Node

NOTIFY_SECONDS_MAX = 20.0
WATCHDOG_US = 200_000


@pytest.fixture(params=["path", "abstract"])
def manager(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[str, socket.socket]]:
    """Yields a value for NOTIFY_SOCKET and the socket bound to it."""
    address = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        if request.param == "path":
            sock.bind(address)
        else:
            address = f"@{address}"
            sock.bind("\0" + address[1:])
        sock.settimeout(NOTIFY_SECONDS_MAX)
        yield address, sock


def test_watchdog_for_another_process_is_ignored(manager: tuple[str, socket.socket]) -> None:
    environ = {"NOTIFY_SOCKET": manager[0], "WATCHDOG_USEC": "3000000"}
    assert ServiceManager(environ).watchdog_seconds == 3
    assert ServiceManager(environ | {"WATCHDOG_PID": str(os.getpid())}).watchdog_seconds == 3
    assert ServiceManager(environ | {"WATCHDOG_PID": "1"}).watchdog_seconds == 0
    assert ServiceManager(environ | {"WATCHDOG_USEC": "x"}).watchdog_seconds == 0
    assert ServiceManager({"WATCHDOG_USEC": "3000000"}).watchdog_seconds == 0
    ServiceManager({}).notify("READY=1")
    ServiceManager(environ).notify("READY=1")
    assert manager[1].recv(64) == b"READY=1"


def test_missing_notify_socket_is_ignored(tmp_path: Path) -> None:
    ServiceManager({"NOTIFY_SOCKET": str(tmp_path / "gone")}).notify("READY=1")


@pytest.mark.smoke
@pytest.mark.parametrize("manager", ["path"], indirect=True)
@pytest.mark.parametrize("kind", [Node, Etcd])
def test_service_reports_readiness(
    manager: tuple[str, socket.socket], kind: type[Node | Etcd], tmp_path: Path
) -> None:
    if kind is Etcd:
        require("etcd")
    address, receiver = manager
    server = kind(tmp_path / "data")
    server.env |= {"NOTIFY_SOCKET": address, "WATCHDOG_USEC": str(WATCHDOG_US)}
    with server:
        while (message := receiver.recv(64)).startswith(b"EXTEND_TIMEOUT_USEC="):
            pass
        assert message == b"READY=1"
        if isinstance(server, Node):
            assert receiver.recv(64) == b"STATUS=serving"
            check_watchdog(server, receiver)
            # Keep reading, because the socket queues only ten datagrams.
            os.kill(server.pid, signal.SIGTERM)
            while receiver.recv(64) != b"STOPPING=1":
                pass


def check_watchdog(node: Node, receiver: socket.socket) -> None:
    """Checks that watchdog pings arrive only while all of the node's processes are running."""
    for _ in range(3):
        assert receiver.recv(64) == b"WATCHDOG=1"
    for role in ("applier", "consensus", "gateway"):
        node.signal_processes(signal.SIGSTOP, role)
        drain(receiver)
        time.sleep(3 * WATCHDOG_US / 1e6)  # silence cannot be polled for
        assert len(drain(receiver)) <= 2  # pings from before the process was suspended
        node.signal_processes(signal.SIGCONT, role)
        assert receiver.recv(64) == b"WATCHDOG=1"


def drain(receiver: socket.socket) -> list[bytes]:
    """Returns all unread notifications."""
    messages = []
    while select.select([receiver], [], [], 0)[0]:
        messages.append(receiver.recv(64))
    return messages
