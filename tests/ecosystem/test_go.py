"""Tests Go's clientv3 and its companion packages, also in older versions. See go/suite."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.ecosystem import programs
from tests.ecosystem.suite import need, run
from tests.ecosystem.targets import Target
from tests.support.servers.etcd import find, why_missing
from tests.support.servers.node import Node
from tests.support.servers.process import Server, free_ports


def test_clientv3(server: Target) -> None:
    program = need(programs.go, "go", "suite")
    run("go clientv3 3.7.1", server.name, [program, server.endpoints], cases_min=95)


@pytest.mark.parametrize("version", ["3.4.13", "3.5.1", "3.6.5"])
def test_older_clients(server: Target, version: str) -> None:
    program = need(programs.old_go, version)
    run(f"go clientv3 {version}", server.name, [program, server.endpoints], cases_min=63)


def test_client_3_5_0_is_refused_and_the_logged_remedy_works(tmp_path: Path) -> None:
    """The same source, built with 3.5.1, is in `test_older_clients`."""
    program = str(need(programs.old_go, "3.5.0"))
    if find("etcd") is None:
        pytest.skip(why_missing())
    with Node(tmp_path / "data") as node:
        done = subprocess.run(
            [program, "-only=kv/txn$", node.address], capture_output=True, text=True, timeout=120
        )
        assert done.returncode and "PROTOCOL_ERROR" in done.stdout
        node.wait_line("etcd's Go client 3.5.0 sends #initially=")
        address = f"127.0.0.1:{free_ports(1)[0]}"
        with Server(
            [
                str(find("etcd")),
                "grpc-proxy",
                "start",
                f"--endpoints={node.address}",
                f"--listen-addr={address}",
                f"--data-dir={tmp_path}/proxy",
            ],
            lambda line: "started gRPC proxy" in line,
            {},
        ):
            run(
                "go clientv3 3.5.0",
                "kvnode, through etcd grpc-proxy",
                [program, "-only=^kv/txn$|^watch/prefix|^mutex/lock", address],
                cases_min=2,
            )
