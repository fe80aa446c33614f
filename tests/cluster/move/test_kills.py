"""Kills each program at each step of a move, and then does what `--status` says."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvnode.base.errors import KvnodeError
from kvnode.cli.main import run
from tests.support.servers.moving_cluster import MovingCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow(seconds=40)

MIGRATOR_STEPS = (
    "answering",
    "sealing",
    "before-ready",
    "after-ready",
    "before-go",
    "after-go",
    "stopping",
    "stop-command",
    "before-switched",
    "after-switched",
    "released",
    "start-command",
)
FINISHER_STEPS = ("called", "fencing", "fenced", "deciding", "decided")
POINTS = [
    *(f"migrator:{step}" for step in MIGRATOR_STEPS),
    *(f"finisher:{step}" for step in FINISHER_STEPS),
]


def verdicts(cluster: MovingCluster) -> set[str]:
    return {machine.status().verdict for machine in cluster.machines}


def recover(cluster: MovingCluster) -> None:
    """Completes a decided move without starting any etcd. Otherwise aborts, and tries again."""
    if "kvnode" not in verdicts(cluster):
        assert not any((one.data_dir / "member").exists() for one in cluster.machines)
        cluster.start_etcd()
        wait_until(
            lambda: "kvnode" in verdicts(cluster) or not cluster.machines[0].run("--abort")[0]
        )
    if "kvnode" in verdicts(cluster):
        assert "etcd" not in verdicts(cluster)
        cluster.follow()
        cluster.tend_until(lambda: any(one.node.running() for one in cluster.machines))
        if "undecided" in verdicts(cluster):
            cluster.share_evidence()
    else:
        cluster.wait_for_writes()
        cluster.follow()
        cluster.finish()
    cluster.check_moved()


@pytest.mark.parametrize("extent", ["program", "machine", "cluster"])
@pytest.mark.parametrize("point", POINTS)
def test_a_kill(tmp_path: Path, point: str, extent: str) -> None:
    with MovingCluster(tmp_path) as cluster:
        first, *_, last = cluster.machines
        finisher = first.command("--finish", "--yes")
        home, victim = (first, finisher) if "finisher" in point else (last, last.migrator)
        victim.die_at(point, tmp_path)
        cluster.follow()
        finisher.begin()
        cluster.tend_until(lambda: not victim.running())
        assert victim.wait_end() < 0
        for machine in {"program": [], "machine": [home], "cluster": cluster.machines}[extent]:
            machine.crash()
        if extent != "cluster":
            cluster.tend_until(lambda: not finisher.running())
        finisher.kill()
        if extent == "program" and "kvnode" not in verdicts(cluster):
            cluster.wait_for_writes()  # the others abort without the operator
        recover(cluster)


def stop_at_fence(cluster: MovingCluster) -> None:
    finisher = cluster.machines[0].command("--finish", "--yes")
    finisher.die_at("finisher:deciding", cluster.folder)
    finisher.begin()
    assert finisher.wait_end() < 0


@pytest.mark.parametrize("step", ["before-following", "after-following"])
def test_refused_writes_stay_refused_after_a_kill_in_an_abort(tmp_path: Path, step: str) -> None:
    with MovingCluster(tmp_path, 1) as cluster:
        (machine,) = cluster.machines
        machine.migrator.die_at(f"migrator:{step}", tmp_path)
        cluster.follow()
        stop_at_fence(cluster)
        wait_until(lambda: cluster.refused)
        cluster.etcd.user_add("late", "secret")
        assert machine.migrator.wait_end() < 0
        recover(cluster)
        assert cluster.kvnode.user_list().users == ["late"]


@pytest.mark.parametrize("harm", ["disarm", "user"])
def test_etcd_stays_if_it_changed_after_the_go(tmp_path: Path, harm: str) -> None:
    with MovingCluster(tmp_path) as cluster:
        first, *others = cluster.machines
        cluster.follow()
        cluster.finish()
        wait_until(lambda: all(one.stop_file.exists() for one in cluster.machines))
        wait_until(lambda: first.tend() or first.node.running())
        (fence,) = wait_until(lambda: cluster.etcd.alarms().alarms, retry_on=KvnodeError)
        if harm == "disarm":
            cluster.etcd.alarms("DEACTIVATE", "CORRUPT", fence.member_id)
            cluster.wait_for_writes()
        else:
            cluster.etcd.user_add("late", "secret")
        cluster.tend_until(lambda: not any(one.migrator.running() for one in others))
        assert all("kvnode is not started" in one.migrator.outcome()[1] for one in others)
        assert not first.node.ready_seconds
        cluster.share_evidence()
        assert verdicts(cluster) == {"etcd"}

        first.node.kill()
        cluster.start_etcd()
        assert run(["migrate", "--unfence", "--yes", "--endpoints", first.url]) == 0
        cluster.wait_for_writes()
        cluster.stop_writer()
        cluster.check_writes(cluster.etcd)
