"""Replicates a real etcd through restarts, elections and compactions, and migrates it."""

import hashlib
import json
from pathlib import Path

import pytest

from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import Folder
from kvnode.backup.restore.lineages import list_recovery_windows
from kvnode.base.codes import Code
from kvnode.base.errors import KvnodeError, RequestError
from tests.support.files.archives import Following, hurry, live, restored
from tests.support.servers.migrating_cluster import MigratingCluster, die_at
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=60)


def test_a_migration_after_restarts_a_new_leader_and_a_compaction(tmp_path: Path) -> None:
    with MigratingCluster(tmp_path) as cluster:
        etcd = cluster.etcd
        cluster.follow()
        lease = etcd.grant(600).id
        etcd.user_add("ann", "secret")
        etcd.role_add("reader")
        etcd.role_grant_permission("reader", "READ", "load/", "load0")
        etcd.user_grant_role("ann", "reader")
        etcd.compact(etcd.delete("before").revision)
        for machine in cluster.machines:
            machine.etcd.kill()
        cluster.machines[1].migrator.kill()
        cluster.start_etcd()
        cluster.follow()
        cluster.wait_for_writes()
        term = etcd.status().raft_term

        cluster.finish()
        cluster.check_moved()
        assert cluster.kvnode.time_to_live(lease).ttl > 0
        assert cluster.kvnode.user_get("ann").roles == ["reader"]
        assert cluster.kvnode.status().raft_term > term

        # An old etcd that comes back changes no key, and the migrators stop it again.
        for machine in cluster.machines:
            machine.node.kill()
            machine.node.fsck()
        cluster.start_etcd()
        assert "already decided" in cluster.machines[0].run("--abort")[1]
        wait_until(etcd.alarms, retry_on=KvnodeError)
        with pytest.raises(RequestError) as refusal:
            etcd.delete("load/0")
        assert refusal.value.code == Code.CORRUPT
        cluster.follow()
        cluster.machines[0].node.wait_line("etcd runs again")
        cluster.check_moved()


def test_the_backup_archive_continues_without_a_gap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hurry(monkeypatch)
    archive = Archive(Folder(str(tmp_path / "archive")))
    with (
        MigratingCluster(tmp_path) as cluster,
        Following(archive, cluster.machines[0].url) as archiver,
    ):
        archiver.wait(cluster.etcd)
        cluster.follow()
        cluster.finish()
        cluster.check_moved()
        archiver.wait(cluster.kvnode)
        assert len(list_recovery_windows(archive)) == 1
        assert restored(archive) == live(cluster.kvnode)


def test_an_idle_etcd_reveals_its_last_commit(tmp_path: Path) -> None:
    with MigratingCluster(tmp_path, 1) as cluster:
        (machine,) = cluster.machines
        cluster.stop_writer()
        die_at(machine.migrator, "migrator:imported", tmp_path)
        cluster.follow()
        cluster.follow()
        machine.migrator.wait_line("keys, leases and users are equal")
        revision = cluster.etcd.put("last", "write").revision
        wait_until(lambda: machine.status().progress.revision == revision)
        assert json.loads(machine.run("--status", "-w", "json")[1])["verdict"] == "etcd"
        assert "saw no reads or watches" in machine.run("--status")[1]

        # Here etcd has no hash to compare, so the keys decide.
        cluster.etcd.compact(revision, physical=True)
        assert "pass --yes" in machine.run("--finish")[1]
        assert not cluster.etcd.alarms().alarms

        cluster.etcd.member_add(["http://127.0.0.1:1"], learner=True)
        assert "To start again" in machine.migrator.outcome()[1]


def test_different_snapshots_are_refused_before_the_fence(tmp_path: Path) -> None:
    with MigratingCluster(tmp_path, 2) as cluster:
        cluster.machines[0].migrator.start()
        cluster.wait_for_writes()
        cluster.save_snapshot()
        cluster.follow()
        assert "different snapshots" in cluster.machines[0].run("--finish", "--yes")[1]
        assert not cluster.refused


@pytest.mark.parametrize(
    ("stored", "changed", "difference"),
    [
        (b"the snapshot", b"the snapsh0t", "the key b'before' differs"),
        (b"some-range", b"s0me-range", "only etcd has the role 'reader'"),
        (b"some-user", b"s0me-user", "only etcd has the user 'some-user'"),
        (b"lease", b"leasf", "only etcd has the lease 7"),  # hides the bucket
    ],
    ids=["key", "role", "user", "lease"],
)
def test_a_difference_blocks_the_migration(
    tmp_path: Path, stored: bytes, changed: bytes, difference: str
) -> None:
    with MigratingCluster(tmp_path, 1) as cluster:
        (machine,) = cluster.machines
        cluster.etcd.grant(600, id=7)
        cluster.etcd.user_add("some-user")
        cluster.etcd.role_add("reader")
        cluster.etcd.role_grant_permission("reader", "READ", "some-range")
        cluster.save_snapshot()
        data = (tmp_path / "snapshot").read_bytes()[:-32].replace(stored, changed)
        (tmp_path / "snapshot").write_bytes(data + hashlib.sha256(data).digest())
        cluster.follow()
        machine.migrator.wait_line(difference)
        cluster.etcd.delete("before")
        machine.migrator.restart()
        status, output = machine.run("--finish", "--yes")
        assert status and difference in output
        assert not cluster.refused
