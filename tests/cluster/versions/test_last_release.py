"""This version beside a real build of the previous one: its members, archiver and commands.

A cluster can downgrade until `upgrade finish`. test_upgrade.py shows how the members agree on it.
"""

import itertools
import json
import os
import random
import re
import subprocess
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from kvnode import Client
from kvnode._core.state.machine import Machine
from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import Folder
from kvnode.backup.restore.lineages import Lineages
from kvnode.base.codes import Kind
from kvnode.base.errors import KvnodeError
from kvnode.base.limits import BLOCK_ENTRIES_MAX, REQUEST_WORK_MAX
from kvnode.base.trees import TREE_BLOCKS
from kvnode.base.versions import FORMAT
from kvnode.client.load import fetch_load
from kvnode.proto import rpc_pb2 as rpcpb
from tests.cluster.nemesis import Trial, under_load
from tests.cluster.versions import apply_entries
from tests.cluster.versions.builds import NEW, Build, build_previous
from tests.cluster.versions.secure_cluster import PASSWORD, SecureCluster
from tests.ext.memory_store import MemStore
from tests.oracle import counts
from tests.oracle.requests import Group, Poison
from tests.support.checkers.pages import shell_blocks
from tests.support.files.archives import ArchiverProcess, wait_archived
from tests.support.files.live_database import read_database
from tests.support.in_memory.state_machine import LogMaker, encode_entry
from tests.support.paths import ROOT
from tests.support.servers.catch_up import cut_logs, generation, short_log_cluster
from tests.support.servers.cluster import serving
from tests.support.servers.node import CLI, Node
from tests.support.servers.process import Server
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=280)  # the first test builds the previous version

GUIDE = shell_blocks((ROOT / "docs/guides/upgrade.md").read_text())
PREPARE = GUIDE["1. Save a snapshot, and check that all members are healthy"][0]
STATUS = GUIDE["3. Test the new version, or downgrade"][0]
FINISH = GUIDE["4. Finish"][0]


@pytest.fixture(scope="module")
def old() -> Build:
    return build_previous()


# --- the guide ------------------------------------------------------------------------------------


class Upgrade:
    """A cluster under checked load, with an archiver of each version on one archive.

    Each member has `gateways` gateways, with either version.
    """

    def __init__(self, cluster: SecureCluster, trial: Trial, old: Build, gateways: int) -> None:
        self.cluster = cluster
        self.trial = trial
        self.old = old
        self.gateways = gateways
        with cluster.root_client(cluster.leader()) as root:
            self.store_id = root.store_identity().store_id
        self.old_archiver = old.adopt(ArchiverProcess("archive", cluster.urls()))
        self.new_archiver = NEW.adopt(ArchiverProcess("archive", cluster.urls()))

    def replace(self, node: Node, build: Build, lagging: bool = False) -> None:
        """Restarts a member with this build. A `lagging` one needs the leader's snapshot."""
        self.trial.faults += 1
        node.stop()
        before = generation(node)
        assert not [line for line in node.tail if re.search("quarantine|Traceback", line)]
        if lagging:
            others = [other for other in self.cluster.nodes if other is not node]
            with self.cluster.root_client(others[0]) as root:
                cut_logs(self.cluster, others, root)
        build.adopt(node).start()
        wait_until(lambda: len(node.gateway_pids()) == self.gateways, "all gateways run")
        if lagging:
            wait_until(lambda: generation(node) > before, "the snapshot is installed")
        self.trial.wait_ops(30)

    def check_under_leader(self, leader: Node) -> None:
        """Changes leases and roles through each member, and compares the members."""
        with self.cluster.root_client(self.cluster.leader()) as root:
            root.move_leader(self.cluster.status(leader).header.member_id)
        self.trial.wait_ops(30)
        with ExitStack() as stack:
            roots = [stack.enter_context(self.cluster.root_client(n)) for n in self.cluster.nodes]
            for root in roots:
                lease = root.grant(3600).id
                assert root.time_to_live(lease).granted_ttl == 3600
                assert root.keep_alive(lease).ttl == 3600
                root.role_grant_permission("app", "READ", "g")
                root.role_grant_permission("app", "READWRITE", "g", prefix=True)
                assert root.store_identity().store_id == self.store_id
                wait_until(
                    lambda root=root: not any(row.problem for row in fetch_load(root).members),
                    "all members report their load",
                )
            revision = min(root.range("r/").header.revision for root in roots)
            assert len({root.hash_kv(revision).hash for root in roots}) == 1
            assert all(root.supports_metadata() for root in roots)
            assert len({len(root.role_get("app").permissions) for root in roots}) == 1

    def check_versions(self, *builds: Build) -> None:
        wanted = sorted(build.version for build in builds)
        wait_until(lambda: sorted(re.findall(r"\d+\.\d+\.\d+", self.old.output(STATUS))) == wanted)

    def check_archive(self, *builds: Build) -> None:
        """The archive has no gap and no second lineage, and these builds restore it."""
        archive = Archive(Folder("archive"))
        with self.cluster.root_client(self.cluster.nodes[0]) as root:
            wait_archived(archive, root)
        (lineage,) = Lineages(archive).unexpired()
        assert len(lineage.recovery_windows) == 1
        for build in builds:
            build.output("kvnode backup verify --archive archive --against $KVNODE_ENDPOINTS")

    def go_forward(self) -> None:
        """Each version leads once in the minority, and once in the majority."""
        assert self.store_id
        a, b, c = self.cluster.nodes
        self.replace(a, NEW, lagging=True)
        self.check_under_leader(a)
        self.check_under_leader(b)
        self.new_archiver.start()
        b.kill()  # the new version must replay the old one's WAL
        self.replace(b, NEW)
        self.check_versions(NEW, NEW, self.old)
        self.check_under_leader(c)
        self.check_under_leader(a)
        self.replace(c, NEW)
        self.check_versions(NEW, NEW, NEW)
        self.old_archiver.stop()

    def go_back(self) -> None:
        a, b, c = self.cluster.nodes
        self.replace(a, self.old, lagging=True)
        b.kill()  # the old version must replay the new one's WAL
        self.replace(b, self.old)
        self.replace(c, self.old)
        self.new_archiver.stop()
        self.old_archiver.start()
        self.check_versions(self.old, self.old, self.old)
        self.check_archive(self.old)

    def finish(self) -> None:
        for node in self.cluster.nodes:
            self.replace(node, NEW)
        self.new_archiver.start()
        try:
            assert f"Format {FORMAT} is in force" in NEW.output(FINISH)
            self.check_under_leader(self.cluster.nodes[1])
            self.check_archive(NEW)
        finally:
            self.new_archiver.stop()

    @contextmanager
    def old_tools(self) -> Iterator[None]:
        """Starts the release's archiver and its watch. The watch must still work at the end."""
        login = f"--endpoints={self.cluster.endpoints}", f"--user=app:{PASSWORD}"
        without_tls = "--cacert=", "--cert=", "--key="  # the variables have root's certificate
        command = [*CLI, *login, *without_tls, "watch", "r/", "--prefix"]
        watch = self.old.adopt(Server(command, lambda line: "PUT" in line))
        with watch, self.old_archiver, ExitStack() as stack:
            stack.callback(self.new_archiver.stop)
            yield
            watch.tail.clear()
            watch.wait_line("PUT")

    def check_snapshot(self) -> None:
        """The release restores a snapshot that this version has saved after a defragmentation."""
        NEW.output("kvnode defrag --cluster; kvnode snapshot save trying.db")
        self.old.output("kvnode snapshot restore trying.db --data-dir trying")


@pytest.fixture
def cluster(
    tmp_path: Path, old: Build, gateways: int, monkeypatch: pytest.MonkeyPatch
) -> Iterator[SecureCluster]:
    """A running cluster of the release. Commands run in its folder, and reach it as root."""
    made = SecureCluster(tmp_path)
    for node in made.nodes:
        node.tail = deque()  # keeps the whole log
        node.env["KVNODE_GATEWAYS"] = str(gateways)
    try:
        made.start([old.adopt(node) for node in made.nodes])
        made.add_users()
        monkeypatch.chdir(made.folder)
        for name, value in made.root_variables().items():
            monkeypatch.setenv(name, value)
        yield made
    finally:
        made.kill()


def check_metadata(cluster: SecureCluster) -> None:
    """A member that has missed the publication gets the metadata with the leader's snapshot."""
    lagging, *others = cluster.nodes
    lagging.stop()
    before = generation(lagging)
    with cluster.root_client(others[0]) as root:
        root.publish({"typed": "no"}, metadata={"typed": "bool"})
        cut_logs(cluster, others, root)
    lagging.start()
    wait_until(lambda: generation(lagging) > before, "the snapshot is installed")
    with cluster.root_client(lagging) as root:
        root.put("typed", "yes")
        assert root.get("typed", metadata=True).metadata == b"bool"


@pytest.mark.parametrize("gateways", [1, 4])
def test_upgrade_finish_and_downgrade(cluster: SecureCluster, old: Build, gateways: int) -> None:
    app = {"tls": cluster.app_credentials, "user": "app", "password": PASSWORD}
    with under_load("release", cluster, timeout=60, **app) as trial:
        upgrade = Upgrade(cluster, trial, old, gateways)
        with upgrade.old_tools():
            old.output(PREPARE)
            upgrade.go_forward()
            upgrade.check_snapshot()
            upgrade.check_archive(old, NEW)
            upgrade.go_back()
            upgrade.check_under_leader(cluster.nodes[0])
        upgrade.finish()
    check_metadata(cluster)
    cluster.stop()
    cluster.fsck()
    NEW.output("kvnode snapshot restore before.db --data-dir restored")


# --- commands -------------------------------------------------------------------------------------


@pytest.fixture(params=["http", "tcp"])
def node(
    request: pytest.FixtureRequest, tmp_path: Path, old: Build, monkeypatch: pytest.MonkeyPatch
) -> Node:
    """A stopped node of the release. Commands reach it, and find the file source.json."""
    node = old.adopt(Node(tmp_path / "data"))
    monkeypatch.chdir(tmp_path)
    url = node.endpoint if request.param == "tcp" else f"http://{node.address}"
    monkeypatch.setenv("KVNODE_ENDPOINTS", url)
    monkeypatch.setenv("KVNODE_COMMAND_TIMEOUT", "60s")
    Path("source.json").write_text('{"port": "80"}')
    return node


def publish(build: Build, prefix: str) -> str:
    """Returns the command that undoes it."""
    printed = build.output(f"kvnode import source.json --prefix {prefix} -m why")
    assert "why" in build.output(f"kvnode status; kvnode history --prefix {prefix}")
    return re.findall("To undo: (.*)", printed)[0]


def test_the_old_plans_undos_and_backups_work(node: Node, old: Build) -> None:
    with old.adopt(node):  # the store gets the old format
        old.output("kvnode put a 1")
    with NEW.adopt(node):
        NEW.output(publish(old, "undone/"))
        old.run("kvnode diff source.json --prefix planned/ --save old.plan")
        assert "1 added" in NEW.output("kvnode import --plan old.plan")
        old.output("kvnode top; kvnode backup --archive backups")
    NEW.output("kvnode backup restore --archive backups --data-dir restored")


def test_the_old_version_restores_a_new_backup_and_refuses_a_new_plan(
    node: Node, old: Build
) -> None:
    with old.adopt(node):
        NEW.output(publish(NEW, "undone/"))
        NEW.run("kvnode diff source.json --prefix planned/ --save new.plan")
        assert "format" in old.run("kvnode import --plan new.plan").err
        assert "1 added" in NEW.output("kvnode import --plan new.plan")
        NEW.output("kvnode top; kvnode backup --archive backups")
    old.output("kvnode backup restore --archive backups --data-dir restored")


# --- the WAL --------------------------------------------------------------------------------------


def test_each_version_continues_the_wal_of_the_other_after_kill_9(
    tmp_path: Path, old: Build
) -> None:
    node = Node(tmp_path, "--wal-segment-bytes=64KiB", "--flush-interval=1h")
    acknowledged: dict[bytes, bytes] = {}
    numbers = itertools.count()

    def write_until_killed() -> None:
        with suppress(KvnodeError), Client(node.endpoint, timeout=2) as client:
            for number in numbers:
                key, value = b"k%d" % number, random.Random(number).randbytes(number * 97 % 3000)
                client.put(key, value)
                acknowledged[key] = value

    try:
        for build in [old, NEW] * 4:
            build.adopt(node).start()
            with Client(node.endpoint, timeout=60) as client:
                stored = {kv.key: kv.value for kv in client.range("k", prefix=True).kvs}
            assert acknowledged.items() <= stored.items()
            enough = len(acknowledged) + 100
            with ThreadPoolExecutor(4) as pool:
                for _ in range(4):
                    pool.submit(write_until_killed)
                wait_until(lambda enough=enough: len(acknowledged) > enough)
                node.kill()
    finally:
        node.kill()


# --- key counts -----------------------------------------------------------------------------------

LARGE_BLOCKS = {"KVNODE_TEST_BLOCK_ENTRIES": "1920"}
"""Gives a node the blocks of an index with millions of entries."""


def churn(client: Client, keys: set[bytes], rng: random.Random) -> None:
    """Creates enough keys for a fold in both versions, deletes a run of them, and compacts."""
    new = {b"k%08d" % rng.randrange(10**8) for _ in range(10_000)}
    client.put_batch({key: value_of(key) for key in sorted(new, key=lambda key: key[::-1])})
    start = rng.randrange(90)
    first, end = b"k%02d" % start, b"k%02d" % (start + 9)
    client.compact(client.delete(first, end).header.revision, physical=True)
    keys |= new
    keys -= {key for key in keys if first <= key < end}


def value_of(key: bytes) -> bytes:
    """One value in a hundred has several chunks."""
    return key * (600 if key.endswith(b"00") else 1)


def check_pages(node: Node, keys: set[bytes]) -> None:
    ordered = sorted(keys)
    with Client(node.endpoint, timeout=60) as client:
        for at in range(0, len(ordered), 500):
            page = client.range(ordered[at], b"l", limit=500)
            assert page.count == len(ordered) - at
            wanted = [(key, value_of(key)) for key in ordered[at : at + 500]]
            assert [(kv.key, kv.value) for kv in page.kvs] == wanted


def largest_block(node: Node) -> int:
    stored = read_database(node, lambda txn: counts.decode(txn.items(TREE_BLOCKS)))
    return max(block.entries for block in stored.blocks)


def test_each_version_continues_the_blocks_of_the_other(tmp_path: Path, old: Build) -> None:
    """The previous version splits a block at 512 entries here. Neither converts a database."""
    node, keys, rng = Node(tmp_path), set[bytes](), random.Random(1)
    plain_env = node.env
    for build in [old, NEW] * 2:
        node.env = plain_env | (LARGE_BLOCKS if build is NEW else {})
        with build.adopt(node), Client(node.endpoint, timeout=60) as client:
            check_pages(node, keys)
            churn(client, keys, rng)
            check_pages(node, keys)
        assert (largest_block(node) > BLOCK_ENTRIES_MAX) == (build is NEW)
        for checker in old, NEW:
            checker.output(f"kvnode verify {node.data_dir}")


def test_members_with_different_blocks_agree_and_exchange_snapshots(
    tmp_path: Path, old: Build
) -> None:
    cluster, keys, rng = short_log_cluster(tmp_path), set[bytes](), random.Random(2)
    a, b, c = cluster.nodes
    old.adopt(a)
    for node in b, c:
        node.env |= LARGE_BLOCKS
    with serving(cluster):
        for leader, lagging in (a, b), (c, a):
            with Client(cluster.leader().endpoint, timeout=60) as client:
                client.move_leader(cluster.status(leader).header.member_id)
            lagging.stop()
            before = generation(lagging)
            with Client(leader.endpoint, timeout=60) as client:
                churn(client, keys, rng)
                cut_logs(cluster, [node for node in cluster.nodes if node is not lagging], client)
                lagging.start()
                wait_until(lambda node=lagging, before=before: generation(node) > before)
                churn(client, keys, rng)
            cluster.settle()  # compares the state hashes
            for node in cluster.nodes:
                check_pages(node, keys)
        assert largest_block(c) > BLOCK_ENTRIES_MAX >= largest_block(a)
    for checker, node in itertools.product((old, NEW), cluster.nodes):
        checker.output(f"kvnode verify {node.data_dir}")


# --- entries --------------------------------------------------------------------------------------


def random_grant(rng: random.Random) -> Poison:
    permission = {
        "permType": rng.randrange(3),
        "key": rng.choice([b"a", b"b"]),
        "range_end": rng.choice([b"", b"c", b"\0"]),
    }
    request = rpcpb.AuthRoleGrantPermissionRequest(name="r", perm=permission)
    return Poison(Kind.ROLE_GRANT_PERMISSION, request.SerializeToString())


def random_log(seed: int, work_max: int, format: int) -> Iterator[str]:
    maker = LogMaker(seed, big=False)
    machine = Machine(MemStore(), 1, 1, work_max=work_max)
    role = Poison(Kind.ROLE_ADD, rpcpb.AuthRoleAddRequest(name="r").SerializeToString())
    groups = [*maker.opening(), Group([role])]
    for index in range(1, 200):
        entry = encode_entry(index, 1, groups, format=format)
        yield entry.hex()
        machine.apply(entry)
        maker.saw(machine)
        groups = [Group([random_grant(maker.random)])] if maker.flip(0.05) else maker.entry()


@pytest.mark.parametrize("format", [2, 3, 4])
def test_random_entries_store_the_same_bytes(old: Build, format: int) -> None:
    """The small budgets make the result depend on each operation's cost."""
    budgets = [*range(50, 4000, 100), *[REQUEST_WORK_MAX] * 10]
    logs = [(budget, list(random_log(seed, budget, format))) for seed, budget in enumerate(budgets)]
    then, now = (
        subprocess.check_output(
            [build.cli[0], apply_entries.__file__],
            input=json.dumps(logs),
            env=os.environ | build.env,
            text=True,
        ).splitlines()
        for build in (old, NEW)
    )
    assert then and now == then
