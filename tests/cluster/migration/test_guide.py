"""Follows the migration and rollback guides, with mTLS and users, while Go clients run."""

from pathlib import Path

import pytest

from kvnode.backup.files.archive import Archive
from kvnode.backup.files.storage import Folder
from kvnode.backup.restore.lineages import Lineages
from tests.support.migration.guide import MIGRATION_GUIDE, ROLLBACK_GUIDE, STATUS
from tests.support.migration.installation import RELEASES, USER, running_etcd
from tests.support.migration.witness import PATIENT, Witness

pytestmark = pytest.mark.slow(seconds=60)

WRITE = "etcdctl put key value"


@pytest.mark.parametrize("release", RELEASES)
def test_migration_and_rollback_lose_nothing(tmp_path: Path, release: str) -> None:
    with (
        running_etcd(tmp_path, release) as (site, operator),
        Witness(*site.client_flags, f"--user={USER}", PATIENT) as witness,
    ):
        first = operator.machines[0]
        operator.run_shadow_phase()
        assert ("Patroni" in operator.on_one(STATUS)) == (release != "3.7")
        operator.on_each(*MIGRATION_GUIDE["Restart the waiting node"])
        operator.wait_for_nodes()
        operator.on_one("kvnode user add early:one")
        operator.finish()
        # An etcd that shuts down gracefully can end watches for good, so it must be killed.
        assert "received signal" not in first.run("cat /run/etcd.log")
        witness.wait_for_writes()
        operator.clean_up()
        with pytest.raises(AssertionError, match="permission denied"):
            first.run(f"{WRITE} --user early:one")
        operator.on_one("kvnode user grant-role early app")
        # The check notices a kvnode that still runs. flock exits with 1 if the lock is held.
        flock, _ = ROLLBACK_GUIDE["4. Lift the fence"][0].splitlines()
        assert first.run(f"{flock} 2>&1 || echo status $?") == "status 1\n"

        operator.restore_etcd()
        assert first.run(flock) == "kvnode has stopped\n"
        with pytest.raises(AssertionError, match="corrupt cluster"):
            first.run(WRITE)
        operator.lift_fence()
        first.run(f"{WRITE} --user early:one")
        assert f'"version":"{release}.' in operator.on_one("kvnode endpoint status -w json")
        report = witness.report()
    assert report.faults == {}, report


def test_a_store_that_was_left_changes_no_key_when_it_comes_back(tmp_path: Path) -> None:
    with running_etcd(tmp_path, count=1) as (_, operator):

        def check_fenced_after(block: str) -> None:
            operator.on_one(block)
            operator.machines[0].wait_for(f"! {WRITE} 2>&1", "corrupt cluster")

        start_kvnode = "./stop-etcd; systemctl start kvnode"
        operator.run_shadow_phase()
        operator.finish()
        operator.clean_up()
        check_fenced_after(*ROLLBACK_GUIDE["With systemd"])
        operator.on_one(start_kvnode)
        operator.machines[0].wait_for(WRITE, "OK")
        operator.restore_etcd()
        operator.lift_fence()
        check_fenced_after(start_kvnode)


def test_only_a_rollback_begins_a_lineage(tmp_path: Path) -> None:
    with running_etcd(tmp_path, count=1) as (_, operator):
        archive = Archive(Folder(operator.machines[0].adapt("/var/backups/kvnode")))

        def back_up() -> list[str]:
            operator.on_one("kvnode backup --archive /var/backups/kvnode")
            return [lineage.name for lineage in Lineages(archive).unretired]

        operator.run_shadow_phase()
        operator.on_one("kvnode put key value")
        [first] = back_up()
        operator.finish()
        operator.clean_up()
        assert back_up() == [first]
        operator.restore_etcd()
        _, second = back_up()
        operator.lift_fence()
        operator.on_one(
            ROLLBACK_GUIDE["5. Retire the old backup lineage"][0].replace("NAME", first)
        )
        restore = "kvnode backup restore --archive /var/backups/kvnode --data-dir restored 2>&1"
        assert "That fence is dropped" in operator.on_one(restore)
        assert back_up() == [second]


def test_the_operator_sees_why_a_migrator_has_failed(tmp_path: Path) -> None:
    with running_etcd(tmp_path, count=1) as (_, operator):
        operator.machines[0].run("mkdir -p /var/lib/kvnode/other")
        with pytest.raises(AssertionError, match=r"a migrator has failed:\n.* is not empty"):
            operator.run_shadow_phase()


def test_the_witness_sees_what_a_rollback_without_the_fence_loses(tmp_path: Path) -> None:
    with running_etcd(tmp_path, count=1) as (site, operator):
        operator.run_shadow_phase()
        operator.finish()
        operator.clean_up()
        operator.try_restore()
        operator.on_one("kvnode snapshot save kvnode.db")
        with Witness(*site.client_flags, PATIENT) as witness:
            operator.on_one(*ROLLBACK_GUIDE["2. Restore it for etcd"])
            operator.on_one(*ROLLBACK_GUIDE["With systemd"])
            assert witness.report().faults.keys() >= {"writes lost", "sessions lost"}
