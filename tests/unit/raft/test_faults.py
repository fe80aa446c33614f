"""Injects random faults into clusters of three or five members. `cluster` lists the checks.

Each seed runs several hundred random steps. Then the faults stop, and the cluster must elect a
leader, bring all logs up to date and serve a read.
"""

import os

import pytest

from tests.unit.raft.fault_run import STEPS, FaultRun, coverage

SEEDS = int(os.environ.get("KVNODE_RAFT_SEEDS", "200"))


@pytest.mark.parametrize("block", range(5))
def test_faults(block: int) -> None:
    for seed in range(block * SEEDS // 10, (block + 1) * SEEDS // 10):
        run = FaultRun(seed)
        try:
            for number in range(STEPS):
                run.step()
                if number % 50 == 0:
                    run.cluster.check_logs()
                    run.cluster.check_counters()
            run.converge()
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error!r}") from error
        cluster = run.cluster
        coverage["terms led"] += len(cluster.leaders)
        coverage["crashes"] += cluster.crashes
        coverage["snapshots"] += cluster.snapshots_installed
        coverage["reads"] += cluster.reads_answered
        coverage["entries"] += cluster.greatest_applied


@pytest.mark.full  # it needs all cases of the test above
def test_the_faults_happened() -> None:
    print(dict(coverage))
    for what in ("terms led", "crashes", "snapshots", "reads", "entries", "changes", "transfers"):
        assert coverage[what] >= SEEDS // 10, (what, coverage)
