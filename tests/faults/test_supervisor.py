"""The supervisor works regardless of how it was started and how slow the machine is."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

import pytest

from kvnode.client.client import Client
from tests.support.node import Node
from tests.support.process import descendants

LATE = """
import sys, time
from kvnode.cli.main import main
from kvnode.server.supervisor import Supervisor

release = Supervisor._release


def late(self, child, fd):
    time.sleep(0.1 * self.announced)
    release(self, child, fd)


Supervisor._release = late
main()
"""


def test_two_processes_die_at_once_and_their_successors_are_slow(tmp_path: Path) -> None:
    """A restarted child holds copies of the supervisor's descriptors until it closes them."""
    node = Node(tmp_path / "data")
    node.argv[1:3] = ["-c", LATE]
    with node, Client(node.endpoint, timeout=20) as client:
        for number in range(3):
            client.put(b"k", b"%d" % number)
            for name, pid in node.process_ids().items():
                if not name.startswith("gateway"):
                    os.kill(pid, signal.SIGKILL)
        client.put(b"k", b"last")
        assert client.get(b"k").value == b"last"


def test_supervisor_runs_as_pid_1(tmp_path: Path) -> None:
    """The supervisor has pid 1, so its children have the same parent pid as orphans do."""
    alone = ["unshare", "--pid", "--fork", "--mount-proc"]
    if subprocess.run([*alone, "true"], capture_output=True).returncode:
        pytest.skip("no permission to create a PID namespace")
    with Node(tmp_path / "data", prefix=alone) as node, Client(node.endpoint) as client:
        client.put(b"k", b"v")
        node.kill_process("gateway")
        assert client.get(b"k").value == b"v"
        os.kill(descendants(node.pid)[0], signal.SIGTERM)    # unshare does not forward signals
