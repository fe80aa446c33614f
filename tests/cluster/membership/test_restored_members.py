"""A restored member forms a cluster only with members that restored the same state."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.cli.etcdctl.snapshot import restore
from kvnode.client.client import Client
from kvnode.client.reads.snapshot_download import save
from tests.fuzz.fuzz_bolt_reader import with_checksum
from tests.support.clients.http_requests import ask
from tests.support.files.etcd_databases import database
from tests.support.metrics import values
from tests.support.servers.cluster import Cluster, MemberNode, serving
from tests.support.waiting import wait_until


def test_the_cluster_id_depends_on_what_is_restored(tmp_path: Path) -> None:
    def cluster_id(content: bytes, *flags: str) -> str:
        file, data = tmp_path / "s.db", tmp_path / "data"
        file.write_bytes(content)
        shutil.rmtree(data, ignore_errors=True)
        restore("restore", [str(file), f"--data-dir={data}", *flags])
        return json.loads((data / "member/identity.json").read_text())["cluster"]

    first, second = with_checksum(database(5)), with_checksum(database(6))
    ids = [
        cluster_id(first),
        cluster_id(second),
        cluster_id(first, "--at=3"),
        cluster_id(first, "--bump-revision=0"),
        cluster_id(first, "--initial-cluster-token=2"),
    ]
    assert len(set(ids)) == len(ids)
    assert cluster_id(first) == cluster_id(database(5), "--skip-hash-check") == ids[0]
    assert cluster_id(database(6) + first[-32:], "--skip-hash-check") == ids[1]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """The snapshots `old` and `new` in `tmp_path` have those values for the key k."""
    with serving(Cluster(tmp_path, 3)) as made:
        with Client(f"http://{made.leader().address}", timeout=30) as client:
            for value in ("old", "new"):
                client.put("k", value)
                save(client.snapshot(), tmp_path / value)
        yield made


def restore_with_usual_flags(node: MemberNode, snapshot: Path) -> None:
    node.kill()
    shutil.rmtree(node.data_dir)
    names = "--name", "--data-dir", "--initial-cluster", "--initial-advertise-peer-urls"
    flags = [f"{name}={node.argv[node.argv.index(name) + 1]}" for name in names]
    restore("restore", [str(snapshot), *flags])


def check_refused(node: MemberNode, by: MemberNode) -> None:
    def mismatches() -> float:
        page = ask(by.port, "GET", "/metrics")[1].decode()
        return values(page)["kvnode_cluster_id_mismatches_total", ""]

    before = mismatches()
    node.begin()
    node.wait_line("cluster ID mismatch")
    wait_until(lambda: mismatches() > before + 3)
    assert node.ready_seconds == 0
    node.kill()


@pytest.mark.slow(seconds=30)
def test_only_members_of_the_same_snapshot_form_a_cluster(cluster: Cluster, tmp_path: Path) -> None:
    first, second, third = cluster.nodes
    restore_with_usual_flags(third, tmp_path / "new")
    check_refused(third, by=first)

    for node in (first, second):
        restore_with_usual_flags(node, tmp_path / "old")
    cluster.start([first, second])
    check_refused(third, by=first)

    restore_with_usual_flags(third, tmp_path / "old")
    third.start()
    with Client(third.endpoint, timeout=30) as client:
        assert client.get("k").value == b"old"
