"""Corruption does not spread through snapshots, and no repair overwrites the best copy.

The periodic scrub is an hour away in all these tests, so only a priority scrub can find a flaw.
"""

import re
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvnode import Client, put, version
from kvnode._core.bytes.crc32c import crc32c
from kvnode.base.errors import KvnodeError
from kvnode.base.limits import MIB
from kvnode.base.trees import TREE_KEYS
from kvnode.storage.layout import DATA, PREVIOUS
from kvnode.storage.quarantine import write_quarantine
from kvnode.storage.store import open_for_write
from kvnode.storage.verification import is_verified
from tests.cluster.recovery.runbook import BLOCKS
from tests.cluster.versions.builds import NEW
from tests.faults.disk.disk_faults import fill, small_disk, why_not
from tests.oracle import key_index
from tests.support.faults.corruption import REFUSAL, database_file, member_id, page, refusal
from tests.support.files.live_database import read_database, wait_flushed
from tests.support.servers.catch_up import (
    FLAGS,
    KEPT_BYTES,
    cut_logs,
    generation,
    short_log_cluster,
)
from tests.support.servers.cluster import Cluster, serving
from tests.support.servers.node import Node
from tests.support.servers.node_storage import metric
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=30)

KEYS = [b"lock-%d-a" % number for number in range(3)]
KEY = KEYS[0]
PAUSE = "KVNODE_TEST_SCRUB_PAUSE_FILE"
VERIFIED = "kvnode_database_verified"
NO_SUCCESSOR = "no intact member can take over"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = short_log_cluster(tmp_path)
    yield made
    made.kill()


def start(cluster: Cluster) -> list[Node]:
    """Stores KEYS, so that a new member needs a snapshot. Returns the members, the leader first."""
    cluster.start()
    with Client(cluster.leader().endpoint, timeout=60) as client:
        client.put_batch([(key, b"old") for key in KEYS])
        cut_logs(cluster, cluster.nodes, client)
    cluster.settle()
    return [cluster.leader(), *cluster.followers()]


def corrupt_index(node: Node, key: bytes = KEY) -> None:
    """Renames a key in the index, so that the member takes the key for absent.

    The entry gets a valid CRC, as in a page that is in the wrong place.
    """
    wait_flushed(node)
    value = read_database(node, lambda txn: txn.get(TREE_KEYS, key))
    renamed = key[:-1] + bytes([key[-1] ^ 2]) + value
    with database_file(node).open("r+b") as file:
        for found in re.finditer(re.escape(key + value), file.read()):
            file.seek(found.start())
            file.write(renamed + crc32c(renamed).to_bytes(4, "little"))
    assert read_database(node, lambda txn: txn.get(TREE_KEYS, key)) is None


def swap(node: Node) -> None:
    with Client(node.endpoint, timeout=60) as client:
        assert client.txn(version(KEY) == 1, then=[put(KEY, b"new")]).succeeded


def value_on(node: Node, key: bytes = KEY) -> bytes | None:
    with Client(node.endpoint, timeout=2) as client:
        return next((kv.value for kv in client.range(key).kvs), None)


def previous_file(node: Node) -> Path:
    return database_file(node).parents[1] / PREVIOUS / DATA


def check_repaired(cluster: Cluster, value: bytes) -> None:
    for node in cluster.nodes:
        wait_until(lambda node=node: value_on(node) == value, retry_on=KvnodeError)
        wait_until(lambda node=node: is_verified(database_file(node).parent))
        assert not previous_file(node).exists()
    cluster.settle()
    cluster.stop()
    cluster.fsck()


def check_way_out(cluster: Cluster, leader: Node, values: list[bytes]) -> None:
    """Follows the runbook. No member's database has been replaced until then."""
    leader.wait_line("kvnode snapshot save --data-dir")
    wait_until(lambda: refusal(leader, write=False) == REFUSAL)
    assert page(leader, "/readyz").startswith("503")
    cluster.stop()
    assert [generation(node) for node in cluster.nodes] == [1, 1, 1]
    (save,) = BLOCKS["No member can repair the others"]
    save = save.replace("/var/lib/kvnode", str(leader.data_dir))
    NEW.output(f"cd {cluster.folder}\n{save}\nkvnode snapshot restore rescued.db --data-dir new")
    with Node(cluster.folder / "new") as restored:
        assert [value_on(restored, key) for key in KEYS] == values
    restored.fsck()


def replace(cluster: Cluster, lost: Node, through: Node) -> Node:
    """Removes a member, and adds one that is not started yet."""
    ident = member_id(cluster, lost)
    lost.kill()
    shutil.rmtree(lost.data_dir)
    cluster.nodes.remove(lost)
    new = cluster.new_node("replacement")
    with Client(through.endpoint, timeout=60) as client:
        wait_until(lambda: client.member_remove(ident).members, retry_on=KvnodeError)
        wait_until(lambda: client.member_add([new.peer_url]).members, retry_on=KvnodeError)
    return new


def test_a_corrupt_leader_does_not_pass_its_flaw_on(cluster: Cluster) -> None:
    leader, healthy, lost = start(cluster)
    corrupt_index(leader)
    replace(cluster, lost, healthy).start()
    swap(healthy)
    check_repaired(cluster, b"new")
    assert generation(healthy) == 1


def test_no_member_can_repair_the_others(cluster: Cluster) -> None:
    """One member notices first, and asks the others for a repair."""
    nodes = start(cluster)
    for node, key in zip(nodes, KEYS, strict=True):
        corrupt_index(node, key)
    nodes[-1].signal_processes(signal.SIGKILL, "gateway")
    wait_until(
        lambda: (
            all(refusal(node, write=False) == REFUSAL for node in nodes)
            and NO_SUCCESSOR in "".join(cluster.leader().tail)
        )
    )
    check_way_out(cluster, cluster.leader(), [b"old"] * 3)


def test_the_only_up_to_date_member_has_a_flaw(cluster: Cluster) -> None:
    leader, lagging, lost = start(cluster)
    lagging.stop()
    swap(leader)
    with Client(leader.endpoint, timeout=60) as client:
        cut_logs(cluster, [leader], client)
    corrupt_index(leader)
    lost.kill()
    lagging.begin()
    leader.wait_line(NO_SUCCESSOR)
    check_way_out(cluster, leader, [b"new", b"old", b"old"])


def test_a_corrupt_majority_starts_and_elects_the_intact_member(cluster: Cluster) -> None:
    *corrupt, healthy = start(cluster)
    for node in corrupt:
        corrupt_index(node)
    cluster.stop()
    cluster.start(corrupt)
    assert [refusal(node, write=False) for node in corrupt] == [REFUSAL] * 2
    healthy.start()
    check_repaired(cluster, b"old")
    assert generation(healthy) == 1


def test_two_copies_of_an_entry_without_a_record_do_not_outvote_a_healthy_member(
    tmp_path: Path,
) -> None:
    """The members restart unverified, and without periodic passes."""
    pause = tmp_path / "pause"
    pause.touch()
    with serving(Cluster(tmp_path, 3, "--scrub-period=0", env={PAUSE: str(pause)})) as cluster:
        *corrupt, healthy = cluster.nodes
        with Client(healthy.endpoint, timeout=60) as client:
            revision = client.put(KEY, b"old").header.revision
        cluster.settle()
        cluster.stop()
        for node in corrupt:
            database = open_for_write(database_file(node).parents[1])
            with database.store.begin_write() as txn:
                entry = key_index.decode(txn.get(TREE_KEYS, KEY))
                wrong = key_index.encode(entry._replace(sub=1, version=7))
                txn.put(TREE_KEYS, KEY, key_index.CHECKED + wrong)
                txn.commit()
            database.close_clean()
        cluster.start()
        swap(healthy)
        wait_until(lambda: cluster.status(healthy).header.revision > revision)
        assert [metric(node, VERIFIED) for node in cluster.nodes] == [0, 0, 0]
        pause.unlink()
        for node in cluster.nodes:
            node.wait_line("the database is verified")
            wait_until(lambda node=node: value_on(node) == b"new", retry_on=KvnodeError)
            wait_until(lambda node=node: metric(node, VERIFIED) == 1)
        assert generation(healthy) == 1


@pytest.mark.parametrize("copy", ["defragmented", "received", "sent"])
def test_a_copy_takes_the_space_of_the_previous_database(tmp_path: Path, copy: str) -> None:
    if reason := why_not("mount"):
        pytest.skip(reason)
    pause = tmp_path / "pause"
    env = {PAUSE: str(pause), "KVNODE_TEST_LOG_KEPT_BYTES": str(KEPT_BYTES)}
    with (
        small_disk(tmp_path, 160) as disk,
        serving(Cluster(tmp_path, 3, *FLAGS, env=env, folders={0: disk / "data"})) as cluster,
        Client(cluster.nodes[1].endpoint, timeout=60) as client,
    ):
        node, _, other = cluster.nodes

        def lag(lagging: Node) -> None:
            lagging.stop()
            cut_logs(cluster, [peer for peer in cluster.nodes if peer is not lagging], client)

        for number in range(30):
            client.put(b"large/%d" % number, bytes(MIB))
        cluster.settle()
        pause.touch()
        lag(node)
        node.start()
        cluster.settle()
        # The old WAL is deleted in the background. After `fill`, that would make room for the copy.
        wal = node.data_dir / "member/wal"
        wait_until(
            lambda: sum(file.stat().st_size for file in wal.iterdir()) < 4 * MIB,
            retry_on=FileNotFoundError,
        )
        with Client(cluster.leader().endpoint, timeout=60) as leader:
            leader.move_leader(member_id(cluster, node))
        if copy != "defragmented":
            lag(node if copy == "received" else other)
        fill(disk, leave_bytes=40 * MIB)  # enough for writes, but not for a copy and the headroom
        assert previous_file(node).exists()
        if copy == "defragmented":
            with Client(node.endpoint, timeout=60) as own:
                own.defragment()
        else:
            (node if copy == "received" else other).start()
        cluster.settle()
        node.wait_line("deleted the previous database")


def test_a_repair_that_lacks_space_names_the_previous_database(tmp_path: Path) -> None:
    if reason := why_not("mount"):
        pytest.skip(reason)
    env = {"KVNODE_TEST_LOG_KEPT_BYTES": str(KEPT_BYTES)}
    with small_disk(tmp_path, 160) as disk:
        cluster = Cluster(tmp_path, 3, *FLAGS, env=env, folders={0: disk / "data"})
        node, *others = cluster.nodes
        with serving(cluster), Client(others[0].endpoint, timeout=60) as client:
            for number in range(30):
                client.put(b"large/%d" % number, bytes(MIB))
            cluster.settle()
            node.stop()
            cut_logs(cluster, others, client)
            node.env[PAUSE] = str(pause := tmp_path / "pause")
            pause.touch()
            node.start()
            cluster.settle()
            node.stop()

            previous = previous_file(node).parent
            write_quarantine(previous.parent, 0, "a test")
            fill(disk, leave_bytes=40 * MIB)
            node.begin()
            node.wait_line(f"or delete {previous},")
            shutil.rmtree(previous)
            node.wait_line("clients are served again")


def test_a_corrupt_snapshot_is_rejected_and_not_fetched_for_ever(cluster: Cluster) -> None:
    """The leader's scrubber is too slow to find the flaw, as in a large database."""
    for node in cluster.nodes:
        node.env[PAUSE] = f"{node.data_dir}.pause"
    leader, healthy, lagging = start(cluster)
    for node in cluster.nodes:
        wait_until(lambda node=node: is_verified(database_file(node).parent))
    Path(leader.env[PAUSE]).touch()
    lagging.stop()
    original = database_file(lagging).stat()
    with Client(leader.endpoint, timeout=60) as client:
        cut_logs(cluster, [leader], client)
    corrupt_index(leader)
    lagging.begin()
    lagging.wait_line("the leader's snapshots are corrupt")
    kept = previous_file(lagging).stat()
    assert kept.st_ino == original.st_ino and kept.st_size >= original.st_size
    assert generation(lagging) == 4, "one snapshot to catch up, and two repairs"
    with Client(leader.endpoint, timeout=60) as client:
        client.move_leader(member_id(cluster, healthy))
    wait_until(lambda: value_on(lagging) == b"old", retry_on=KvnodeError)
