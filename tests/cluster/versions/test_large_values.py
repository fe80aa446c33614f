"""A batch of 0.9 can store a value above --max-request-bytes. This version keeps such values."""

import random
from pathlib import Path

import pytest

from kvnode import Client
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import Folder
from kvnode.base.codes import Code
from kvnode.base.errors import RequestError
from tests.cluster.versions.builds import NEW, build_release
from tests.support.files.archives import ArchiverProcess, wait_archived
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import Node

pytestmark = pytest.mark.slow(seconds=280)  # it builds 0.9

VALUE = random.Random(1).randbytes(8_000_000)
KEYS = [b"in a snapshot", b"in a change"]


def has_values(node: Node) -> bool:
    with Client(node.endpoint, timeout=60) as client:
        return all(client.get(key).value == VALUE for key in KEYS)


def test_a_mixed_cluster_an_upgrade_and_backups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    cluster = Cluster(tmp_path, 3)
    old, *new = cluster.nodes
    build_release("0.9.0", "7ffe361b").adopt(old)
    url = f"http://{new[0].address}"
    with serving(cluster):
        with (
            Client(old.endpoint, timeout=60) as old_client,
            Client(new[0].endpoint, timeout=60) as new_client,
        ):
            with pytest.raises(RequestError) as refusal:
                new_client.put_batch({"refused": VALUE})
            assert refusal.value.code == Code.REQUEST_TOO_LARGE
            old_client.put_batch({KEYS[0]: VALUE})
            with ArchiverProcess("archive", url):
                old_client.put_batch({KEYS[1]: VALUE})
                wait_archived(Archive(Folder("archive")), old_client)
        cluster.settle()
        assert all(map(has_values, cluster.nodes))

        old.kill()  # so that this version replays the entries
        NEW.adopt(old).start()
        assert has_values(old)
        NEW.output(f"kvnode --endpoints {url} snapshot save saved.db")

    NEW.output("kvnode snapshot restore saved.db --data-dir from-snapshot")
    NEW.output("kvnode backup restore --archive archive --data-dir from-archive")
    for folder in "from-snapshot", "from-archive":
        with Node(tmp_path / folder) as node:
            assert has_values(node)
