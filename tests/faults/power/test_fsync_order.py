"""A command that creates or replaces a data directory or a backup fsyncs it before it succeeds."""

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import Folder
from kvnode.backup.restore.lineages import Lineages
from kvnode.cli.main import run
from kvnode.client.client import Client
from kvnode.server.supervisor.banner import READY
from tests.faults.power.fsync_trace import FsyncTrace
from tests.support.clients.commands import KVNODE
from tests.support.files.archives import wait_archived
from tests.support.plugins.skips import need_programs
from tests.support.servers import catch_up, membership
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.etcd import Etcd, require
from tests.support.servers.migrating_cluster import MigratingCluster
from tests.support.servers.node import SMALL_LOG, Node
from tests.support.servers.process import Server, free_base_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=15)

NO_FLUSH = "--flush-interval=1h"
NODE_FILES = "*.wal", "known-starts", "format"
"""What a node writes at any time. test_power_cut_node.py checks the writes to the WAL."""


@pytest.fixture(scope="module", autouse=True)
def needs_strace() -> None:
    need_programs("strace")


@pytest.fixture(scope="module")
def sources(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with two stopped members, and their snapshot and backup archive."""
    folder = tmp_path_factory.mktemp("sources")
    with serving(Cluster(folder, 2)) as cluster:
        endpoint = f"--endpoints={cluster.leader().address}"
        assert run([endpoint, "put", "key", "value"]) == 0
        assert run([endpoint, "snapshot", "save", f"{folder}/saved.db"]) == 0
        assert run([endpoint, "backup", f"--archive={folder}/archive"]) == 0
    return folder


@pytest.fixture
def root(sources: Path, tmp_path: Path) -> Path:
    """A copy of `sources`."""
    return shutil.copytree(sources, tmp_path / "root")


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Node(tmp_path_factory.mktemp("running")) as node:
        yield f"http://{node.address}"


@pytest.fixture(scope="module")
def etcd_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require("etcd")
    with Etcd(tmp_path_factory.mktemp("etcd"), member="default") as etcd:
        return etcd.data_dir


def run_traced(trace: FsyncTrace, *words: str) -> None:
    done = subprocess.run([*trace.prefix, *words], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


def check_command(root: Path, message: str, *words: str) -> None:
    trace = FsyncTrace(root)
    run_traced(trace, *KVNODE, *words)
    trace.check(message)


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("snapshot save {root}/saved.db --endpoints={url}", "Snapshot saved"),
        ("snapshot save {root}/new.db --data-dir={root}/n0", "Snapshot saved"),
        ("snapshot save {root}/new.db --data-dir={root}/n0 --salvage", "Snapshot saved"),
        ("snapshot restore {root}/saved.db --data-dir={root}/a/b --wal-dir={root}/c/d", "Restored"),
        ("backup --archive={root}/a/b --endpoints={url}", "is verified"),
        ("backup restore --archive={root}/archive --data-dir={root}/a/b", "Restored"),
        ("defrag --data-dir={root}/n0", "Finished"),
        ("recover --yes --force {root}/n0 {root}/n1", "Recovered"),
    ],
)
def test_a_command(root: Path, url: str, command: str, message: str) -> None:
    check_command(root, message, *(word.format(root=root, url=url) for word in command.split()))


def test_a_restore_into_a_directory_that_was_just_created(root: Path) -> None:
    """A script may have created it, or a restore that was killed."""
    trace = FsyncTrace(root)
    run_traced(trace, "mkdir", f"{root}/a", f"{root}/a/b")
    run_traced(trace, *KVNODE, "snapshot", "restore", f"{root}/saved.db", f"--data-dir={root}/a/b")
    trace.check("Restored")


def test_retiring_a_lineage(root: Path, url: str) -> None:
    archive = f"{root}/archive"
    (old,) = Lineages(Archive(Folder(archive))).unretired
    assert run(["backup", f"--archive={archive}", f"--endpoints={url}"]) == 0
    check_command(root, "is retired", "backup", "retire", old.name, f"--archive={archive}")


def test_a_continuous_backup(tmp_path: Path, url: str) -> None:
    trace, archive = FsyncTrace(tmp_path), f"{tmp_path}/a/b"
    words = "backup", "--follow", f"--archive={archive}", f"--endpoints={url}"
    archiver = Server([*trace.prefix, *KVNODE, *words], lambda line: "is verified" in line)
    with archiver, Client(url, 60) as client:
        client.put("key", "value")
        wait_archived(Archive(Folder(archive)), client)
    trace.check("is verified", still_changing=["changes"])


@pytest.mark.parametrize(
    "flags",
    ["--wal-dir={root}/c/d/wal", "--peer-auto-tls --listen-peer-urls=https://127.0.0.1:0"],
)
def test_a_first_start(tmp_path: Path, flags: str) -> None:
    trace = FsyncTrace(tmp_path)
    words = (word.format(root=tmp_path) for word in flags.split())
    with Node(tmp_path / "a/b/data", NO_FLUSH, *words, prefix=trace.prefix):
        pass
    trace.check(READY, still_changing=NODE_FILES)


def test_a_forced_new_cluster(root: Path) -> None:
    trace = FsyncTrace(root)
    with Node(root / "n0", "--name=n0", "--force-new-cluster", NO_FLUSH, prefix=trace.prefix):
        pass
    trace.check(READY, still_changing=NODE_FILES)


def test_a_member_with_a_corrupt_wal_replaces_itself(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 3, "--auto-join", NO_FLUSH)) as cluster:
        node = cluster.nodes[0]
        node.stop()
        for segment in node.data_dir.glob("member/wal/*.wal"):
            segment.write_bytes(b"x" * segment.stat().st_size)
        trace = FsyncTrace(node.data_dir)
        node.argv[:0] = trace.prefix
        node.start()
    trace.check(READY, still_changing=NODE_FILES)


def test_a_development_cluster(tmp_path: Path) -> None:
    trace = FsyncTrace(tmp_path)
    words = "dev", "--nodes=1", f"--data-dir={tmp_path}/a/b", f"--base-port={free_base_port(10)}"
    env = SMALL_LOG | {"KVNODE_FLUSH_INTERVAL": "1h"}
    with Server([*trace.prefix, *KVNODE, *words], lambda line: "ready: " in line, env):
        pass
    trace.check("ready: ", still_changing=NODE_FILES)


def test_a_new_member_installs_a_snapshot_and_defragments(tmp_path: Path) -> None:
    (root := tmp_path / "root").mkdir()
    trace = FsyncTrace(root)
    cluster = Cluster(
        tmp_path,
        1,
        *catch_up.FLAGS,
        env={"KVNODE_TEST_LOG_KEPT_BYTES": str(catch_up.KEPT_BYTES)},
        hosts=[("127.0.0.1", ()), ("127.0.0.1", trace.prefix)],
        folders={1: root / "data"},
    )
    with serving(cluster):
        leader = cluster.leader()
        catch_up.fill(leader, count=200)
        new = cluster.new_node("new")
        new.argv.append(NO_FLUSH)
        membership.add(leader, new.peer_url)
        new.start()
        wait_until(lambda: membership.votes(leader, "new"))
        with Client(new.endpoint, 60) as client:
            client.defragment()
    trace.check("installed a snapshot", "defragmented", still_changing=NODE_FILES)


def test_an_offline_migration(tmp_path: Path, etcd_dir: Path) -> None:
    flags = f"--source-data-dir={etcd_dir}", f"--data-dir={tmp_path}/a/b"
    check_command(tmp_path, "Migrated", "migrate", *flags)


def test_a_migration_in_place(tmp_path: Path, etcd_dir: Path) -> None:
    data = shutil.copytree(etcd_dir, tmp_path / "data")
    trace = FsyncTrace(tmp_path)
    with Node(data, "--auto-migrate", NO_FLUSH, prefix=trace.prefix):
        pass
    trace.check("etcd's files are now in", READY, still_changing=NODE_FILES)


def test_a_live_migration(tmp_path: Path) -> None:
    with MigratingCluster(tmp_path, 1) as cluster:
        (machine,) = cluster.machines
        trace = FsyncTrace(tmp_path, ignored=["n0", "n0.stop", "move/node/*"])
        argv = [*trace.prefix, *KVNODE, *machine.migrator.argv]
        machine.migrator = Server(argv, lambda line: line.startswith("Following"))
        machine.migrator.start()
        machine.start_node()
        cluster.decide()
        machine.node.kill()  # It would change the member, and is not traced.
        machine.tend()
        assert machine.migrator.wait_end() == 0
    trace.check("Following", "Go: ", "Cutover complete")
