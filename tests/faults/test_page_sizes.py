"""Nodes on machines with pages of 4, 16 and 64 KiB, which page_size.c pretends, share their data.

LMDB gives a new database the machine's page size, up to 32 KiB. Copies of the database keep it.
"""

import mmap
import random
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from kvnode._core.storage.lmdb_store import LmdbStore
from kvnode.base.limits import KIB, MIB
from kvnode.client.client import Client
from kvnode.storage.disk.disk_space import CHANGE_BYTES, RoomEstimate
from kvnode.storage.layout import folder_of
from tests.support.servers.catch_up import fill, generation, short_log_cluster
from tests.support.servers.cluster import serving
from tests.support.servers.node import CLI, Node
from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(mmap.PAGESIZE != 4 * KIB, reason="can't pretend smaller pages")

SIZES = [2**power + more for power in range(9, 18) for more in (-100, 0, 100)]
Machines = dict[int, dict[str, str]]


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Machines:
    """The environment of a process, by its page size in KiB."""
    folder, made = tmp_path_factory.mktemp("pages"), {4: {"LD_PRELOAD": ""}}
    for kib in (16, 64):
        library = folder / f"{kib}.so"
        subprocess.run(
            [
                "cc",
                "-shared",
                "-fPIC",
                f"-DPAGE={kib * KIB}",
                "-o",
                library,
                Path(__file__).with_name("page_size.c"),
                "-ldl",
            ],
            check=True,
        )
        made[kib] = {"LD_PRELOAD": str(library)}
    return made


def check_and_write(node: Node, stored: dict[bytes, bytes]) -> None:
    """Checks that the node has `stored`. Then adds values of many sizes, and defragments."""
    with Client(node.endpoint, timeout=60) as client:
        assert {row.key: row.value for row in client.range(b"k/", prefix=True).kvs} == stored
        for size in SIZES:
            key = b"k/%d" % len(stored)
            stored[key] = random.Random(key).randbytes(size)
            client.put(key, stored[key])
        client.defragment()


def run_beside(node: Node, *words: str | Path) -> None:
    subprocess.run([*CLI, *words], env=node.env, check=True, timeout=120)


def database_page_kib(node: Node) -> int:
    folder = folder_of(node.data_dir / "member" / "state", generation(node))
    with closing(LmdbStore(folder, 0, readonly=True)) as store:
        return store.page_bytes // KIB


@pytest.mark.slow(seconds=15)
@pytest.mark.parametrize("source, target", [(4, 16), (16, 64), (64, 4)])
def test_a_directory_and_a_snapshot_move_to_another_machine(
    machines: Machines, tmp_path: Path, source: int, target: int
) -> None:
    stored, snapshot = {}, tmp_path / "saved.db"
    with Node(tmp_path / "data", env=machines[source]) as first:
        check_and_write(first, stored)
        run_beside(first, "snapshot", "save", snapshot, "--endpoints", first.address)
    moved, restored = (Node(tmp_path / name, env=machines[target]) for name in ("data", "restored"))
    run_beside(restored, "snapshot", "restore", snapshot, "--data-dir", restored.data_dir)
    for node, creator in ((moved, source), (restored, target)):
        with node:
            check_and_write(node, dict(stored))
        run_beside(node, "verify", node.data_dir)
        assert database_page_kib(node) == min(creator, 32)


@pytest.mark.slow(seconds=20)
@pytest.mark.parametrize("sizes", [(4, 16, 64), (64, 4, 16)])
def test_a_member_installs_the_database_of_another_machine(
    machines: Machines, tmp_path: Path, sizes: tuple[int, ...]
) -> None:
    cluster, stored = short_log_cluster(tmp_path), {}
    for node, kib in zip(cluster.nodes, sizes, strict=True):
        node.env |= machines[kib]
    lagging, *others = cluster.nodes
    with serving(cluster):  # It compares the members' hashes at the end.
        lagging.stop()
        own, before = database_page_kib(lagging), generation(lagging)
        for node in others:
            check_and_write(node, stored)
            fill(node)
        lagging.start()
        wait_until(lambda: generation(lagging) > before, "a snapshot is installed")
        check_and_write(lagging, stored)
    assert database_page_kib(lagging) != own


@pytest.mark.parametrize("kib", [4, 16, 32])
def test_a_flush_fits_if_each_change_copies_a_page(kib: int) -> None:
    free = 200 * MIB
    table_bytes = RoomEstimate(64 * MIB, kib * KIB).table_bytes(free, 2048 * MIB, 0, None)
    assert table_bytes // CHANGE_BYTES * kib * KIB < free // 2
