"""A member may start under another name, as in etcd. Kubernetes' steps for a restore rely on it."""

from pathlib import Path

import pytest

from kvnode.base.errors import ConfigError
from kvnode.cli.main import run
from kvnode.client.client import Client
from kvnode.config.loader import load_config
from kvnode.server.bootstrap.identity import bootstrap_cluster, open_identity
from kvnode.server.process import NodeLayout
from tests.support.servers.node import Node
from tests.support.waiting import wait_until


@pytest.mark.slow(seconds=20)
def test_kubernetes_steps_for_a_restore(tmp_path: Path) -> None:
    file, data = str(tmp_path / "saved.db"), tmp_path / "restored"
    with Node(tmp_path / "data") as node:
        assert run(["--endpoints", node.address, "put", "a", "1"]) == 0
        assert run(["--endpoints", node.address, "snapshot", "save", file]) == 0
    assert run(["snapshot", "--data-dir", str(tmp_path / "other"), "restore", file]) == 0
    assert run(["--data-dir", str(data), "snapshot", "restore", file]) == 0
    with Node(data, "--name=control") as node, Client(node.endpoint, timeout=60) as client:
        assert client.get("a").value == b"1"
        wait_until(lambda: client.member_list().members[0].name == "control", "the new name")
    node.fsck()


def test_the_flags_of_another_member_are_refused(tmp_path: Path) -> None:
    def start(name: str, url: str, other: str) -> int:
        flags = [
            f"--name={name}",
            f"--initial-advertise-peer-urls={url}",
            f"--initial-cluster={name}={url},{other}",
        ]
        return open_identity(
            load_config(flags, {}).config,
            NodeLayout(str(tmp_path), ""),
            lambda config, _: bootstrap_cluster(config),
        ).member

    first, second = "http://127.0.0.1:1", "http://127.0.0.1:2"
    member = start("a", first, f"b={second}")
    with pytest.raises(ConfigError, match='belongs to member "a"'):
        start("b", second, f"a={first}")
    assert start("b", first, f"a={second}") == member  # The two have swapped their names.
