"""Kills each program at each step of a migration, and then does what `--status` says."""

from pathlib import Path

import pytest

from kvnode.base.errors import KvnodeError
from kvnode.cli.main import run
from tests.support.servers.migrating_cluster import MigratingCluster, die_at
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
)
FINISHER_STEPS = ("called", "fencing", "fenced", "deciding", "decided")
POINTS = [
    *(f"migrator:{step}" for step in MIGRATOR_STEPS),
    *(f"finisher:{step}" for step in FINISHER_STEPS),
    "supervisor:checking",
    "supervisor:released",
]


def verdicts(cluster: MigratingCluster) -> set[str]:
    return {machine.status().verdict for machine in cluster.machines}


def recover(cluster: MigratingCluster) -> None:
    """Completes a decided migration without starting etcd. Otherwise aborts and retries."""
    if "kvnode" not in verdicts(cluster):
        assert not any((machine.data_dir / "member").exists() for machine in cluster.machines)
        cluster.start_etcd()
        wait_until(
            lambda: "kvnode" in verdicts(cluster) or not cluster.machines[0].run("--abort")[0]
        )
    if "kvnode" in verdicts(cluster):
        assert "etcd" not in verdicts(cluster)
        cluster.follow()
        cluster.tend_until(lambda: any(machine.is_released() for machine in cluster.machines))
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
    with MigratingCluster(tmp_path) as cluster:
        first, *_, last = cluster.machines
        finisher = first.command("--finish", "--yes")
        victims = {"finisher": finisher, "migrator": last.migrator, "supervisor": last.node}
        victim = victims[point.partition(":")[0]]
        home = first if victim is finisher else last
        die_at(victim, point, tmp_path)
        cluster.follow()
        finisher.begin()
        cluster.tend_until(lambda: not victim.running())
        assert victim.wait_end() < 0
        for machine in {"program": [], "machine": [home], "cluster": cluster.machines}[extent]:
            machine.crash()
        if extent != "cluster":
            cluster.tend_until(lambda: not finisher.running() or "Go:" in str(list(finisher.tail)))
        finisher.kill()
        if extent == "program" and "kvnode" not in verdicts(cluster):
            cluster.wait_for_writes()  # the others abort without the operator
        recover(cluster)


def stop_at_fence(cluster: MigratingCluster) -> None:
    finisher = cluster.machines[0].command("--finish", "--yes")
    die_at(finisher, "finisher:deciding", cluster.folder)
    finisher.begin()
    assert finisher.wait_end() < 0


@pytest.mark.parametrize("step", ["before-following", "after-following"])
def test_refused_writes_stay_refused_after_a_kill_in_an_abort(tmp_path: Path, step: str) -> None:
    with MigratingCluster(tmp_path, 1) as cluster:
        (machine,) = cluster.machines
        die_at(machine.migrator, f"migrator:{step}", tmp_path)
        cluster.follow()
        stop_at_fence(cluster)
        wait_until(lambda: cluster.refused)
        cluster.etcd.user_add("late", "secret")
        assert machine.migrator.wait_end() < 0
        recover(cluster)
        assert cluster.kvnode.user_list().users == ["late"]


@pytest.mark.parametrize("violation", ["disarm", "user"])
def test_etcd_stays_if_it_changed_after_the_go(tmp_path: Path, violation: str) -> None:
    with MigratingCluster(tmp_path) as cluster:
        first, *others = cluster.machines
        cluster.follow()
        cluster.decide()
        wait_until(lambda: first.tend() or first.is_released())
        (fence,) = wait_until(lambda: cluster.etcd.alarms().alarms, retry_on=KvnodeError)
        if violation == "disarm":
            cluster.etcd.alarms("DEACTIVATE", "CORRUPT", fence.member_id)
            cluster.wait_for_writes()
        else:
            cluster.etcd.user_add("late", "secret")
        cluster.tend_until(lambda: not any(machine.migrator.running() for machine in others))
        assert all("kvnode does not serve" in machine.migrator.outcome()[1] for machine in others)
        assert not first.node.ready_seconds
        cluster.share_evidence()
        assert verdicts(cluster) == {"etcd"}
        status, output = first.run("--finish", "--evidence", others[0].status().evidence)
        assert status == 7 and "etcd: the migration has failed" in output

        first.node.kill()
        cluster.start_etcd()
        assert run(["migrate", "--unfence", "--yes", "--endpoints", first.url]) == 0
        cluster.wait_for_writes()
        cluster.stop_writer()
        cluster.check_writes(cluster.etcd)
