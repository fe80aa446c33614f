"""Kills an etcd cluster under load and migrates it from a majority of its data directories."""

from pathlib import Path

import pytest

from kvnode.cli.main import run
from kvnode.client.client import Client
from tests.support.clients.load import put_until
from tests.support.servers.cluster import Cluster
from tests.support.servers.etcd import etcd_cluster, find, why_missing
from tests.support.servers.node import Node

ACKNOWLEDGED = 2_000


def held(endpoint: str) -> tuple[int, set[bytes]]:
    with Client(endpoint) as client:
        answer = client.range(b"load/", b"load0")
        return answer.header.revision, {kv.key for kv in answer.kvs}


@pytest.mark.slow(seconds=60)
def test_migration_from_a_majority_keeps_all_acknowledged_writes(tmp_path: Path) -> None:
    if find("etcd") is None:
        pytest.skip(why_missing())
    old = etcd_cluster(tmp_path / "etcd", 3)
    made = Cluster(tmp_path, 3)
    made.start(old)  # type: ignore[arg-type]
    keys = put_until(
        f"127.0.0.1:{old[0].port}", ACKNOWLEDGED, lambda: [member.kill() for member in old]
    )
    sources = [
        word for i in (1, 2) for word in ("--source-data-dir", str(tmp_path / "etcd" / f"n{i}"))
    ]
    assert run(["migrate", *sources[:2], "--data-dir", str(tmp_path / "x")]) != 0
    assert not (tmp_path / "x").exists()

    # Migrate with the same member ids and peer URLs.
    same = []
    for i, member in enumerate(old):
        folder = tmp_path / f"same{i}"
        assert run(["migrate", *sources, "--name", f"n{i}", "--data-dir", str(folder)]) == 0
        same.append(Node(folder, "--name", f"n{i}", "--listen-peer-urls", member.peer_url))
    made.start(same)
    revision, found = held(same[0].endpoint)
    assert keys <= found
    assert {held(node.endpoint) == (revision, found) for node in same} == {True}
    for node in same:
        node.stop()
        node.fsck()

    # Migrate into a new cluster.
    for node in made.nodes:
        flags = dict(zip(node.argv, node.argv[1:], strict=False))
        words = [
            word
            for name in (
                "--name",
                "--data-dir",
                "--initial-cluster",
                "--initial-advertise-peer-urls",
            )
            for word in (name, flags[name])
        ]
        assert run(["migrate", *sources, *words]) == 0
    made.start()
    assert held(made.nodes[1].endpoint) == (revision, found)
    made.stop()
    for node in made.nodes:
        node.fsck()
