"""A cluster with members on x86-64 and on an emulated arm64. `make test-arm64` builds and runs it.

Emulation shows differences in arithmetic, in the sign of `char` and in layouts. It does not show
arm64's weaker ordering of memory.
"""

import os
import random
import subprocess
from pathlib import Path

import pytest

from kvnode import Client
from tests.support.servers.catch_up import fill, generation, short_log_cluster
from tests.support.servers.cluster import Cluster
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

ARM64_SOURCE = os.environ.get("KVNODE_TEST_ARM64", "")
ARM64_PYTHON = f"{ARM64_SOURCE}/.venv/bin/python"
PREFIX = b"mixed/"

pytestmark = pytest.mark.skipif(not ARM64_SOURCE, reason="`make test-arm64` runs it")


def emulate(node: Node) -> None:
    """Makes the node's next start use the build for arm64."""
    node.argv[0] = ARM64_PYTHON
    node.env |= {"PYTHONPATH": ARM64_SOURCE, "PYTHONSAFEPATH": "1"}


def make_leader(cluster: Cluster, node: Node) -> None:
    with Client(cluster.leader().endpoint, timeout=60) as client:
        client.move_leader(cluster.status(node).header.member_id)
    wait_until(lambda: cluster.leader() is node)


def change_keys(node: Node, model: dict[bytes, bytes]) -> None:
    """Writes and deletes keys with high bytes. Some are longer than LMDB's keys."""
    choices = random.Random(len(model))
    stems = [PREFIX, PREFIX + b"\xff" * 700]
    items = {
        choices.choice(stems) + choices.randbytes(3): choices.randbytes(choices.randrange(200))
        for _ in range(300)
    }
    model |= items
    with Client(node.endpoint, timeout=60) as client:
        client.put_batch(list(items.items()))
        for key in choices.sample(sorted(model), 10):
            client.delete(key)
            del model[key]


def send_snapshot(cluster: Cluster, leader: Node, receiver: Node) -> None:
    make_leader(cluster, leader)
    receiver.kill()
    before = generation(receiver)
    fill(leader)
    receiver.start()
    wait_until(lambda: generation(receiver) > before)
    assert cluster.leader() is leader


def check_members(cluster: Cluster, model: dict[bytes, bytes]) -> None:
    """Asks the members. `Cluster.settle` would share LMDB's locks, whose layouts differ."""
    hashes = set()
    for node in cluster.nodes:
        with Client(node.endpoint, timeout=60) as client:
            found = client.range(PREFIX, prefix=True).kvs
            assert [(kv.key, kv.value) for kv in found] == sorted(model.items())
            hashes.add(client.hash_kv().hash)
            assert not cluster.status(node).errors  # different state hashes raise an alarm
        assert not [line for line in node.tail if "stacktrace" in line]  # no process has crashed
    assert len(hashes) == 1


@pytest.mark.slow(seconds=120)
def test_members_of_both_processors_share_their_data(tmp_path: Path) -> None:
    cluster = short_log_cluster(tmp_path, "--election-timeout=3000")
    x86, moved, arm = cluster.nodes
    emulate(arm)
    model: dict[bytes, bytes] = {}
    try:
        cluster.start()
        assert "aarch64-linux-gnu.so" in Path(f"/proc/{arm.pid}/maps").read_text()
        change_keys(x86, model)
        send_snapshot(cluster, leader=x86, receiver=arm)
        change_keys(arm, model)
        check_members(cluster, model)

        with Client(arm.endpoint, timeout=60) as client:
            client.compact(cluster.status(arm).header.revision, physical=True)
            client.defragment()
        send_snapshot(cluster, leader=arm, receiver=x86)
        change_keys(x86, model)
        check_members(cluster, model)

        moved.kill()
        emulate(moved)  # it replays a WAL that x86-64 has written
        moved.start()
        change_keys(moved, model)
        check_members(cluster, model)
        cluster.stop()
    finally:
        cluster.kill()
    cluster.fsck()  # on x86-64
    verify = [ARM64_PYTHON, "-m", "kvnode", "verify", x86.data_dir]
    subprocess.run(verify, env=arm.env, check=True)
