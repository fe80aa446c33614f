"""Kills a node's processes, and waits for their restart."""

import os
import signal
from contextlib import suppress

from tests.support.servers.node import Node
from tests.support.servers.process import alive, descendants
from tests.support.waiting import wait_until

FLAGS = ("--flush-interval", "200ms")


def wait_restarted(node: Node, role: str, dead: int) -> None:
    """Waits until the killed process has been replaced, so that the next kill has a target."""

    def is_replaced() -> bool:
        found = [pid for name, pid in node.process_ids().items() if name.startswith(role)]
        return bool(found) and dead not in found

    wait_until(is_replaced, f"the restart of {role}")


def kill_node(node: Node) -> int:
    """Kills only the supervisor. Returns how many of its children outlived it by a second."""
    below = descendants(node.pid)
    os.kill(node.pid, signal.SIGKILL)
    orphans = count_orphans(below)
    node.kill()
    return orphans


def count_orphans(pids: list[int]) -> int:
    """Returns how many of the processes do not exit on their own."""
    with suppress(AssertionError):
        wait_until(lambda: not any(map(alive, pids)))
    return sum(alive(pid) for pid in pids)
