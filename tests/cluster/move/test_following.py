"""Follows a real etcd through what a week may bring, and moves it."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvnode.base.codes import Code
from kvnode.base.errors import KvnodeError, RequestError
from tests.support.servers.moving_cluster import MovingCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=60)


def test_a_move_after_restarts_a_new_leader_and_a_compaction(tmp_path: Path) -> None:
    with MovingCluster(tmp_path) as cluster:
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

        # After a reboot, the migrators do nothing, and the old etcd changes no key.
        for machine in cluster.machines:
            machine.node.kill()
            machine.node.fsck()
        cluster.start_etcd()
        cluster.follow()
        for machine in cluster.machines:
            assert machine.migrator.wait_end() == 0
            assert not machine.stop_file.exists()
        assert "already decided" in cluster.machines[0].run("--abort")[1]
        wait_until(etcd.alarms, retry_on=KvnodeError)
        with pytest.raises(RequestError) as refusal:
            etcd.delete("load/0")
        assert refusal.value.code == Code.CORRUPT
