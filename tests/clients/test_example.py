"""Runs the client in examples/javascript while members are killed and suspended."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path

import pytest

from tests.clients import programs
from tests.clients.suite import need
from tests.support.cluster import Cluster, serving
from tests.support.node import ROOT
from tests.support.process import Server

EXAMPLE = ROOT / "examples" / "javascript"


@pytest.fixture
def demonstration(tmp_path: Path) -> Path:
    """Copies the example, links its packages and schemas, and returns the script's path."""
    packages = Path(str(need(programs.node, EXAMPLE))) / "node_modules"
    folder = tmp_path / "examples" / "javascript"
    folder.mkdir(parents=True)
    for path in EXAMPLE.glob("*.js*"):
        shutil.copy(path, folder)
    (folder / "node_modules").symlink_to(packages)
    (tmp_path / "kvnode").symlink_to(ROOT / "kvnode")
    return folder / "demonstration.js"


def wait_for_progress(program: Server) -> None:
    """Waits until the program has written 1000 more numbers."""
    program.wait_line(f"{int(program.tail[-1].split()[0]) + 1000} numbers")


def test_nothing_is_lost_or_repeated(tmp_path: Path, demonstration: Path) -> None:
    with serving(Cluster(tmp_path / "cluster")) as cluster:
        endpoints = [node.endpoint for node in cluster.nodes]
        program = Server(["node", str(demonstration), *endpoints], lambda line: "numbers" in line)
        program.start()
        try:
            for node in cluster.nodes:      # One of them has the client's connection.
                node.kill()
                wait_for_progress(program)
                node.start()
            for node in cluster.nodes:
                pids = node.pids()
                for pid in pids:
                    os.kill(pid, signal.SIGSTOP)
                wait_for_progress(program)
                for pid in pids:
                    os.kill(pid, signal.SIGCONT)
            os.kill(program.pid, signal.SIGINT)
            status = program.wait_end()
        finally:
            program.kill()
        assert status == 0, "\n".join(program.tail)
        print("\n" + "\n".join(program.tail))
