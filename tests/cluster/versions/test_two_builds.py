"""Upgrades to a second real build under checked load: forward, back, forward, and finish.

The second build has next_format.patch. It adds a field to the entries and a tree to the database.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import lmdb
import pytest

from kvnode import Client, __version__
from kvnode.base.versions import FORMAT
from kvnode.storage.layout import folder_of
from tests.cluster.nemesis import Trial, trial
from tests.cluster.versions import next_build
from tests.cluster.versions.next_build import NEXT_VERSION, look
from tests.cluster.versions.upgrades import TOO_NEW, ask, finish, kvnode, refused_untouched, status
from tests.support.clients.commands import ok
from tests.support.files import live_database
from tests.support.files.wal_entries import wal_entries
from tests.support.paths import ROOT
from tests.support.servers import cluster
from tests.support.servers.catch_up import cut_logs, generation, short_log_cluster
from tests.support.servers.cluster import Cluster
from tests.support.servers.node import CLI, Node
from tests.support.waiting import wait_until

OLD = {"PYTHONPATH": str(ROOT), "PYTHONSAFEPATH": ""}
Build = dict[str, str]


def test_the_patch_still_applies() -> None:
    next_build.apply_patch(ROOT, "--check")


@pytest.fixture(scope="module")
def new(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Build]:
    """The second build. While it exists, each node's own build reads that node's files."""

    def applied(node: Node) -> tuple[int, ...]:
        return live_database.applied(node) if node.quick else tuple(look(node)["applied"])

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "applied", applied)
        patch.setattr(Node, "fsck", lambda node: offline(node, "verify", node.data_dir))
        yield next_build.build(tmp_path_factory.mktemp("next"))


def offline(node: Node, *words: str | Path) -> None:
    subprocess.run([*CLI, *words], env=node.env, check=True)


def use(node: Node, build: Build) -> None:
    node.env |= build
    node.quick = build is OLD  # a quick node is forked from this build


def written(node: Node) -> tuple[set[tuple[int, bool]], bool]:
    """Returns what a stopped node has on disk: (format, whether the new field is set) of its
    entries, and whether the database has the new tree."""
    member = node.data_dir / "member"
    entries = {
        (data[0], any(data[2:4]))
        for part in wal_entries(member / "wal")
        for _, _, kind, data in part
        if kind == 0 and data
    }
    folder = folder_of(member / "state", generation(node))
    with lmdb.open(str(folder), readonly=True, lock=False) as database, database.begin() as txn:
        return entries, txn.get(b"merges") is not None


def replace(made: Trial, node: Node, build: Build, lagging: bool = False) -> None:
    """Restarts a node with this build, before the finish. A `lagging` one needs a snapshot."""
    made.faults += 1
    node.stop()
    entries, has_tree = written(node)
    assert entries <= {(FORMAT, False)} and not has_tree
    use(node, build)
    restart(made, node, lagging)


def restart(made: Trial, node: Node, lagging: bool) -> None:
    before = generation(node)
    if lagging:
        others = [other for other in made.cluster.nodes if other is not node]
        with Client(others[0].endpoint, timeout=60) as client:
            cut_logs(made.cluster, others, client)
    node.start()
    if lagging:
        wait_until(lambda: generation(node) > before)
    made.wait_ops(30)


def defragment(node: Node) -> None:
    before = generation(node)
    ok(ask(node, "defrag"))
    assert generation(node) > before


def wait_versions(node: Node, *versions: str) -> None:
    wait_until(lambda: sorted(row["version"] for row in status(node)["members"]) == [*versions])
    assert status(node)["format_in_force"] == FORMAT


def check_finished(nodes: list[Node]) -> None:
    """Checks stopped nodes: they have written the new format, and refuse the old build."""
    for node in nodes:
        entries, has_tree = written(node)
        assert (FORMAT + 1, True) in entries and has_tree
        use(node, OLD)
        refused_untouched(node)


@pytest.mark.slow(seconds=30)
def test_a_new_tree_is_absent_until_a_write_commits(tmp_path: Path, new: Build) -> None:
    subprocess.run(
        [sys.executable, "-m", "tests.cluster.versions.new_tree", tmp_path],
        check=True,
        env=os.environ | new,
    )


@pytest.mark.slow(seconds=30)
def test_the_recipe_keeps_the_released_formats(tmp_path: Path, new: Build) -> None:
    # The second build is imported first, because pytest puts this tree at the front of the path.
    program = (
        "import kvnode, pytest; assert kvnode.__version__.endswith('+next'); "
        "raise SystemExit(pytest.main())"
    )
    subprocess.run(
        [
            sys.executable,
            "-c",
            program,
            "--noconftest",
            f"--basetemp={tmp_path}",
            ROOT / "tests/releases/test_releases.py",
            "-k",
            "the_same and not everywhere",
        ],
        check=True,
        env=os.environ | new,
    )


@pytest.mark.slow(seconds=50)
def test_one_member(tmp_path: Path, new: Build) -> None:
    with trial("one", lambda: Cluster(tmp_path, 1, "--flush-interval=1h"), timeout=60) as made:
        (node,) = made.cluster.nodes
        replace(made, node, new)
        wait_versions(node, NEXT_VERSION)
        defragment(node)
        ok(ask(node, "snapshot", "save", tmp_path / "before.db"))
        replace(made, node, OLD)
        wait_versions(node, __version__)
        replace(made, node, new)
        assert look(node)["merges"] == {}
        ok(finish(node))
        made.wait_ops(30)
        migrated = look(node)["merges"][b"after".hex()]

        node.kill()  # as after a power cut, the migration is lost with the memtable
        assert written(node) == ({(FORMAT, False), (FORMAT + 1, True)}, False)
        use(node, OLD)
        refused_untouched(node)
        use(node, new)
        offline(node, "snapshot", "save", tmp_path / "after.db", "--data-dir", node.data_dir)
        restart(made, node, lagging=False)
        defragment(node)
        merges = look(node)["merges"]
        assert merges[b"after".hex()] == migrated and len(merges) > 1
    check_finished([node])

    ok(
        kvnode(
            "snapshot", "restore", tmp_path / "before.db", "--data-dir", tmp_path / "back"
        )._replace(err="")
    )
    restore = "snapshot", "restore", tmp_path / "after.db", "--data-dir", tmp_path / "restored"
    assert TOO_NEW in kvnode(*restore).err
    restored = Node(tmp_path / "restored", env=live_database.SHARED)
    use(restored, new)
    offline(restored, *restore)
    use(restored, OLD)
    refused_untouched(restored)
    use(restored, new)
    with restored:
        wait_until(lambda: status(restored)["format_in_force"] == FORMAT + 1)
        assert b"after".hex() in look(restored)["merges"]


@pytest.mark.slow(seconds=80)
def test_three_members(tmp_path: Path, new: Build) -> None:
    with trial("three", lambda: short_log_cluster(tmp_path), timeout=60) as made:
        a, b, c = nodes = made.cluster.nodes
        replace(made, a, new, lagging=True)  # the snapshot comes from the old build
        replace(made, b, new)
        wait_versions(a, __version__, NEXT_VERSION, NEXT_VERSION)
        refusal = finish(a).err
        assert "member n2 " in refusal and "member n0 " not in refusal, refusal
        replace(made, c, new)
        defragment(b)

        replace(made, a, OLD, lagging=True)  # and now from the new one
        replace(made, b, OLD)
        replace(made, c, OLD)
        wait_versions(a, *[__version__] * 3)

        for node in nodes:
            replace(made, node, new)
        ok(finish(made.cluster.followers()[0]))
        made.wait_ops(30)
        defragment(a)
        c.stop()
        restart(made, c, lagging=True)  # in the new format
        made.load.finish()
        made.cluster.settle()
        trees = [look(node)["merges"] for node in nodes]
        assert len(trees[0]) > 1 and trees == [trees[0]] * 3
        assert not ok(ask(a, "alarm", "list"))  # no state hash has ever differed
    check_finished([*nodes])
