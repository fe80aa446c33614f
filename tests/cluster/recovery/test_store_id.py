"""A store's ID survives restarts, and is new from the first response after a restore."""

import shutil
from pathlib import Path

import pytest

from kvnode.cli.main import run
from kvnode.client.client import Client
from tests.support.clients import users
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.etcd import Etcd, find, why_missing
from tests.support.servers.node import Node

pytestmark = pytest.mark.slow(seconds=20)


def store_id(node: Node, **login: str) -> int:
    with (
        Client(f"http://{node.address}", timeout=60, **login) as grpc,
        Client(node.endpoint, timeout=60, **login) as native,
    ):
        found = grpc.store_identity()
        assert native.store_identity().store_id == found.store_id != 0
    assert not found.from_upgrade
    return found.store_id


def add_user_without_rights(port: int) -> dict[str, str]:
    server = users.Server(port)
    with server.channel:
        server.make_user("al")
        server.start_auth()
    return {"user": "al", "password": "pw"}


def test_each_life_of_a_sole_member_has_its_own_id(tmp_path: Path) -> None:
    data, saved = tmp_path / "data", str(tmp_path / "saved.db")

    def start() -> int:
        with Node(data) as node:
            return store_id(node)

    ids = [start()]
    assert start() == ids[0]
    assert run(["snapshot", "save", saved, f"--data-dir={data}"]) == 0
    assert run(["recover", str(data), "--yes", "--force"]) == 0
    ids.append(start())
    for _ in range(2):
        shutil.rmtree(data)
        assert run(["snapshot", "restore", saved, f"--data-dir={data}", "--bump-revision=0"]) == 0
        ids.append(start())
    shutil.rmtree(data)
    ids.append(start())
    assert len(set(ids)) == len(ids)


def test_members_share_the_id_until_one_forces_a_new_cluster(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 3)) as cluster:
        (shared,) = set(map(store_id, cluster.nodes))
    survivor = cluster.nodes[0]
    survivor.argv.append("--force-new-cluster")
    with survivor:
        own = store_id(survivor)
    with survivor:
        assert store_id(survivor) == own != shared


def test_any_user_may_ask_before_and_after_a_migration(tmp_path: Path) -> None:
    if find("etcd") is None:
        pytest.skip(why_missing())
    old, new = tmp_path / "old", tmp_path / "new"
    with Etcd(old, *users.FLAGS) as etcd:
        login = add_user_without_rights(etcd.port)
        for user in ("root", "al"):
            with Client(f"http://{etcd.address}", user=user, password="pw", timeout=60) as client:
                found = client.store_identity()
            assert found.cluster_id and (found.store_id, found.revision) == (0, 1)
    assert run(["migrate", f"--source-data-dir={old}", f"--data-dir={new}"]) == 0
    with Node(new) as node:
        store_id(node, **login)
