"""Corrupts the files of one member of three. KVNODE_SEED changes the search.

The other two must keep serving, and nothing acknowledged may be lost. The corrupt member must
serve the right data again, or stop and name the remedy.
"""

import os
import random
import shutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from kvnode import Client
from kvnode.base.errors import KvnodeError
from kvnode.storage.disk.files import InUseError, read_numbers, write_checked
from tests.cluster.recovery.corruption_search import (
    DATABASE,
    WAL,
    Trial,
    fill_every_tree,
    names_a_remedy,
    verifies,
)
from tests.cluster.versions.upgrades import kvnode
from tests.support.faults.corruption import database_file
from tests.support.faults.flipped_bits import PAGE_BYTES, break_page_headers, flip, regions
from tests.support.servers.cluster import Cluster, MemberNode, serving
from tests.support.servers.membership import add, remove, voter
from tests.support.servers.node import Node
from tests.support.waiting import wait_until

FLAGS = "--scrub-period=1s", "--wal-segment-bytes=64KiB", "--bcrypt-cost=4"
OTHER_FILES = (
    "lock",
    "member/format",
    "member/identity.json",
    "member/known-starts",
    "member/reserve",
    "member/wal/spare*",
    "member/state/CURRENT",
    "member/state/writer.lock",
    "member/state/*/flushed",
    "member/state/*/lock.mdb",
    "member/state/*/use.lock",
    "member/state/*/verified",
)
WAYS = "flip", "truncate", "delete"
CASES = {
    "other files": [(pattern, way) for pattern in OTHER_FILES for way in WAYS],
    "log": [(WAL, way) for way in WAYS] * 5,
    "database": [(DATABASE, way) for way in ["flip"] * 17 + ["truncate"] * 2 + ["delete"]],
}


def grow(cluster: Cluster, name: str) -> None:
    node = cluster.new_node(name)
    member = wait_until(lambda: add(cluster.nodes[0], node.peer_url), retry_on=grpc.RpcError).member
    node.start()
    wait_until(lambda: voter(cluster.nodes[0], member.ID), "the promotion")


@pytest.fixture
def grown(tmp_path: Path) -> Iterator[Cluster]:
    """Three members, of which the first has bootstrapped the cluster alone, as under kubeadm."""
    with serving(Cluster(tmp_path, 1, *FLAGS)) as cluster:
        grow(cluster, "n1")
        grow(cluster, "n2")
        yield cluster


class Search:
    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self.cluster = cluster
        self.rng = rng
        self.acknowledged: dict[bytes, bytes] = {}
        self.replacements = 0
        with Client(cluster.endpoints, timeout=60) as client:
            fill_every_tree(client)
        for node in cluster.nodes:
            node.stop()  # which flushes
            node.start()

    def write(self, node: Node) -> None:
        key, value = b"k/%d" % len(self.acknowledged), self.rng.randbytes(5000)
        with Client(node.endpoint, timeout=60) as client:
            client.put(key, value)
        self.acknowledged[key] = value

    def has_everything(self, node: Node, timeout: float = 60) -> bool:
        with Client(node.endpoint, timeout=timeout) as client:
            found = client.range("k/", prefix=True).kvs
        return {kv.key: kv.value for kv in found} == self.acknowledged

    def corrupt_file(self, path: Path, way: str) -> str:
        used = len(path.read_bytes().rstrip(b"\0"))
        offset, region = self.rng.randrange(used or 1), ""
        if way == "delete":
            path.unlink()
        elif way == "truncate":
            os.truncate(path, offset)
        elif not used:
            path.write_bytes(b"\1")
        else:
            if path.name == "data.mdb":
                region, locations = self.rng.choice(
                    [region for region in regions(path.parents[1]).items() if region[1]]
                )
                offset = self.rng.choice(self.rng.choice(locations))
            flip(path, offset, self.rng.randrange(8))
        return f"{way} {path} at {offset} {region}"

    def run(self, pattern: str, way: str) -> str:
        """Runs one case, and returns its outcome. The cluster is whole again afterwards."""
        victim, *others = self.rng.sample(self.cluster.nodes, 3)
        member = self.cluster.status(victim).header.member_id
        self.write(victim)
        self.rng.choice([victim.stop, victim.kill])()
        wait_until(victim.fsck, retry_on=InUseError)  # a killed thread may still hold a lock
        files = {path for path in victim.data_dir.glob("member/**/*") if path.is_file()}
        assert all(
            any(map(path.match, (*OTHER_FILES, WAL, DATABASE, "*.part", "outgoing/*/*")))
            for path in files
        ), f"the search must know all of {files}"
        before = database_file(victim)
        if not (paths := sorted(victim.data_dir.glob(pattern))):
            victim.start()
            return "no such file"
        path = self.rng.choice([file for file in paths if file.parent == before.parent] or paths)
        print(self.corrupt_file(path, way))
        is_found = not verifies(victim)
        self.write(others[0])
        victim.begin()

        def has_ended() -> bool:
            if not victim.running():
                return True
            if is_found and path == before and database_file(victim) == before:
                return False
            return bool(victim.ready_seconds) and self.has_everything(victim, 1)

        wait_until(has_ended, "a repair or a stop", 40, retry_on=KvnodeError)
        self.write(others[1])
        assert all(map(self.has_everything, others))
        if victim.running():
            self.cluster.settle()
            return "repaired" if is_found else "unharmed"
        said = f"status {victim.wait_end()}\n" + "\n".join(victim.tail)
        assert names_a_remedy(victim), said
        self.replace(victim, member)
        return "stopped"

    def replace(self, victim: MemberNode, member: int) -> None:
        """Follows the remedy."""
        self.cluster.nodes.remove(victim)
        remove(self.cluster.leader(), member)
        shutil.rmtree(victim.data_dir)
        self.replacements += 1
        grow(self.cluster, f"new{self.replacements}")


@pytest.mark.slow(seconds=90)
@pytest.mark.parametrize("files", CASES)
def test_search(grown: Cluster, files: str) -> None:
    seed = os.environ.get("KVNODE_SEED", "1")
    print(f"KVNODE_SEED={seed}")
    search = Search(grown, random.Random(seed + files))
    print(files, Counter(search.run(*case) for case in CASES[files]))


@pytest.mark.slow(seconds=60)
@pytest.mark.parametrize("files", ["database", "wal", "other"])
@pytest.mark.parametrize("number", range(int(os.environ.get("KVNODE_CORRUPTION_TRIALS", "2"))))
def test_search_with_events(tmp_path: Path, files: str, number: int) -> None:
    seed = os.environ.get("KVNODE_SEED", "1")
    print(f"KVNODE_SEED={seed}")
    print("outcome:", Trial(tmp_path, f"{seed} {files} {number}", files).run())


@pytest.mark.slow(seconds=15)
def test_the_first_member_of_a_grown_cluster_repairs_itself(grown: Cluster) -> None:
    first = grown.nodes[0]
    with Client(first.endpoint, timeout=60) as client:
        client.put("k", "v")
    first.stop()
    os.truncate(database_file(first), 8192)
    first.begin()
    first.wait_line("this member's state is repaired")
    with Client(first.endpoint, timeout=60) as client:
        assert wait_until(lambda: client.range("k").kvs, retry_on=KvnodeError)[0].value == b"v"


@pytest.mark.slow(seconds=15)
def test_a_list_of_free_pages_with_an_impossible_size_is_repaired(grown: Cluster) -> None:
    """It reads well, but as a leader, this member could not send a snapshot."""
    first = grown.nodes[0]
    first.stop()
    for meta_page in (0, PAGE_BYTES):
        flip(database_file(first), meta_page + 53, 3)  # in the list's count of branch pages
    assert not verifies(first)
    first.begin()
    first.wait_line("this member's state is repaired")


@pytest.mark.slow(seconds=25)
def test_a_database_that_crashes_each_start_is_replaced_only_with_a_quorum(grown: Cluster) -> None:
    first, second, _ = grown.nodes
    with Client(first.endpoint, timeout=60) as client:
        client.put("k", "v")
    first.stop()
    second.stop()
    break_page_headers(database_file(first))
    first.begin()
    assert first.wait_end() == 1
    first.wait_line("a process keeps exiting")
    assert not (first.data_dir / "member/state/QUARANTINE").exists()

    second.start()
    first.begin()
    first.wait_line("this member's state is repaired")
    with Client(first.endpoint, timeout=60) as client:
        assert wait_until(lambda: client.range("k").kvs, retry_on=KvnodeError)[0].value == b"v"


@pytest.mark.slow(seconds=10)
def test_the_last_member_of_a_shrunk_cluster_does_not_wait_for_a_repair(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 2)) as cluster:
        last, (other,) = cluster.leader(), cluster.followers()
        remove(last, cluster.status(other).header.member_id)
        other.wait_end()
        cluster.nodes.remove(other)
    os.truncate(database_file(last), 8192)
    with pytest.raises(RuntimeError, match=r"shorter than at its last flush.*restore a backup"):
        last.start()
    assert not (last.data_dir / "member/state/QUARANTINE").exists()


@pytest.mark.slow(seconds=10)
def test_a_member_that_lost_its_wal_before_any_flush_is_refused(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 2, "--flush-interval=1h")
    try:
        cluster.start()
        member = cluster.nodes[0].data_dir / "member"
        wait_until((member / "known-starts").exists)
    finally:
        cluster.kill()
    shutil.rmtree(member / "wal")
    with pytest.raises(RuntimeError, match=r"there is no WAL.*kvnode member remove"):
        cluster.nodes[0].start()


@pytest.mark.slow(seconds=15)
def test_wrong_starts_fence_off_nobody_and_recover_lifts_a_wrong_fence(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 3)) as cluster:
        a, b, c = cluster.nodes
        known = a.data_dir / "member/known-starts"
        wait_until(lambda: len(read_numbers(known)) == 4)
        with Client(cluster.endpoints, timeout=60) as client:
            client.put("k", "v")
        cluster.stop()
        flip(known, known.read_bytes().index(b"\n") - 1, 0)
        cluster.start()
        a.wait_line("known-starts is corrupt")
        wait_until(lambda: len(read_numbers(known)) == 4)
        cluster.stop()

        # Bad memory could write wrong numbers with a good checksum.
        write_checked(
            known, "\n".join(f"{member_id} {99 << 32}" for member_id in read_numbers(known)[::2])
        )
        a.begin()
        for node in b, c:
            with pytest.raises(RuntimeError, match="is an older copy"):
                node.start()
        a.kill()
        words = "recover", "--yes", b.data_dir, c.data_dir
        assert "add --force" in kvnode(*words).err
        said = kvnode(*words, "--force").out.decode()
        assert said.count("was fenced off as an older copy") == 2 and "Lost: any writes" in said
        best, loser = (b, c) if said.startswith(str(b.data_dir)) else (c, b)
        assert "it is fenced off" in kvnode("recover", "--yes", "--force", loser.data_dir).err
        cluster.nodes = [best]
        best.start()
        grow(cluster, "new")
        with Client(cluster.nodes[1].endpoint, timeout=60) as client:
            assert client.range("k").kvs[0].value == b"v"


@pytest.mark.slow(seconds=20)
def test_recover_keeps_the_newest_log_although_its_own_table_fenced_it_off(tmp_path: Path) -> None:
    with serving(Cluster(tmp_path, 3)) as cluster:
        behind, best, _ = cluster.nodes
        member = str(cluster.status(best).header.member_id)
        identity = best.data_dir / "member/identity.json"
        backup = identity.read_bytes()
        for _ in range(3):
            best.stop()
            best.start()
        wait_until(lambda: cluster.starts(best).get(member) == 4, "the start is published")
        behind.stop()
        with Client(best.endpoint, timeout=60) as client:
            client.put("k", "v")
        cluster.stop()
        identity.write_bytes(backup)
        with pytest.raises(RuntimeError, match="is an older copy"):
            best.start()

        words = "recover", "--yes", behind.data_dir, best.data_dir
        refused = kvnode(*words)
        assert refused.status and "add --force" in refused.err
        assert kvnode(*words, "--force").status == 0
        cluster.nodes = [best]
        best.start()
        grow(cluster, "new")
        best.stop()
        best.start()
        with Client(cluster.nodes[1].endpoint, timeout=60) as client:
            assert client.range("k").kvs[0].value == b"v"


@pytest.mark.slow(seconds=30)
def test_the_scrubber_has_no_false_positives(tmp_path: Path) -> None:
    """Its steps alternate with writes, flushes, compaction, GC and defragmentation."""
    rng = random.Random(os.environ.get("KVNODE_SEED", "1"))
    node = Node(
        tmp_path,
        "--scrub-period=10ms",
        "--flush-interval=50ms",
        "--bcrypt-cost=4",
        "--compaction-batch-limit=20",
        env={"KVNODE_TEST_SCRUB_SLICE_BYTES": "20000"},
    )
    with node:
        for turn in range(600):
            with Client(node.endpoint, timeout=60) as client:  # each has a session
                lease = client.grant(100).id
                client.user_add(f"u{turn}")
                client.put_batch(
                    [
                        (
                            "k" * rng.choice([1, 600]) + str(rng.randrange(300)),
                            bytes(rng.choice([1, 10, 5000])),
                        )
                        for _ in range(30)
                    ]
                )
                revision = client.put(f"leased{turn}", "v", lease=lease).revision
                client.delete(f"k{rng.randrange(30)}", prefix=True)
                if turn % 3:
                    client.revoke(lease)
                    client.user_delete(f"u{turn}")
                if turn % 7 == 0:
                    client.compact(revision)
                if turn % 100 == 50:
                    client.defragment()
                assert not client.status().errors
    node.fsck()
