"""Kills a node's processes, and waits for their restart."""

from __future__ import annotations

import os
import signal
import time

from tests.support.node import Node
from tests.support.process import alive, descendants

FLAGS = ("--flush-interval", "200ms")


def wait_restarted(node: Node, role: str, dead: int) -> None:
    """Waits until the killed process has been replaced, so that the next kill has a target."""
    until = time.monotonic() + 10
    while True:
        found = [p for name, p in node.process_ids().items() if name.startswith(role)]
        if found and found[0] != dead:
            return
        assert time.monotonic() < until, f"{role} was not restarted:\n" + "\n".join(node.tail)
        time.sleep(0.005)


def kill_node(node: Node) -> int:
    """Kills only the supervisor. Returns how many of its children outlived it by a second."""
    below = descendants(node.pid)
    os.kill(node.pid, signal.SIGKILL)
    orphans = count_orphans(below)
    node.kill()
    return orphans


def count_orphans(pids: list[int]) -> int:
    """Returns how many of the processes are still running after one second."""
    until = time.monotonic() + 1.0
    while time.monotonic() < until and any(alive(pid) for pid in pids):
        time.sleep(0.01)
    return sum(alive(pid) for pid in pids)
