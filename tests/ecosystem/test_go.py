"""Tests Go's clientv3 and its companion packages, also in older versions. See go/suite."""

import pytest

from tests.ecosystem import programs
from tests.ecosystem.suite import need, run
from tests.ecosystem.targets import Target
from tests.support.servers.node import Node


def test_clientv3(server: Target) -> None:
    program = need(programs.go, "go", "suite")
    run("go clientv3 3.7.5", server.name, [program, server.endpoints], cases_min=97)


@pytest.mark.parametrize("version", ["3.4.13", "3.5.0", "3.5.1", "3.6.5"])
def test_older_clients(server: Target, version: str) -> None:
    program = need(programs.old_go, version)
    run(f"go clientv3 {version}", server.name, [program, server.endpoints], cases_min=65)


def test_client_3_4_over_a_unix_socket(tmp_path_factory: pytest.TempPathFactory) -> None:
    """It sends the socket's path as :authority."""
    program, folder = need(programs.old_go, "3.4.13"), tmp_path_factory.mktemp("unix")
    url = f"unix://{folder}/socket"
    with Node(folder / "data", f"--listen-client-urls={url}"):
        run("go clientv3 3.4.13", "kvnode, over a Unix socket", [program, url], cases_min=65)
