"""The benchmark of large stores, at small sizes. It asserts counts, and no times."""

import itertools
import sys
import time
from argparse import Namespace
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from bench.harness.rows import read_rows
from bench.large_stores import __main__ as command
from bench.large_stores.operations import OPERATIONS, Operation, run_operation, time_limit
from bench.large_stores.outcomes import Outcome, Outcomes, long_waits, published_rows, save_outcome
from bench.large_stores.stores import STORES, Store
from bench.large_stores.trial import Trial, new_trial
from kvnode.base.limits import MIB
from tests.support.faults.cloud_disk import Traffic
from tests.support.servers import etcd
from tests.support.waiting import wait_until

TINY = STORES["small_values"].scaled(0.001)
WHOLE = [name for name, operation in OPERATIONS.items() if operation.is_whole]


def run(store: Store, names: list[str], folder: Path, product: str = "kvnode") -> Outcomes:
    with ExitStack() as stack:
        try:
            trial = stack.enter_context(new_trial(store, product, folder, sample_seconds=1))
        except OSError as error:
            pytest.skip(f"needs a loop device and cgroups: {error}")
        return {name: run_operation(name, trial, 200, sys.stdout) for name in ["fill", *names]}


def incidents(outcomes: Outcomes) -> dict[str, list[str]]:
    return {name: found for name, outcome in outcomes.items() if (found := outcome.incidents())}


@pytest.mark.slow(seconds=150)
def test_no_operation_passes_over_a_store_too_often(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVNODE_SCRUB_PERIOD", "0")  # its traffic depends on the time
    store = replace(STORES["large_values"].scaled(0.02), memory_bytes=224 * MIB)
    outcomes = run(store, WHOLE, tmp_path)
    assert not incidents(outcomes)
    size = outcomes["fill"].file_bytes
    assert size > 1.5 * store.memory_bytes
    passes = {name: outcomes[name].traffic.total_bytes / size for name in WHOLE}
    expected = {"compaction": 1.5, "hashes": 1, "backup": 2, "defrag": 2, "restore": 1.5}
    expected["verification"] = 2
    assert passes == pytest.approx(dict.fromkeys(WHOLE, 0) | expected, abs=0.6)


@pytest.mark.slow(seconds=150)
def test_three_members_keep_their_leader_and_the_lease(tmp_path: Path) -> None:
    names = [name for name in OPERATIONS if name not in ("fill", *WHOLE)]
    outcomes = run(STORES["three_members"].scaled(0.01), names, tmp_path)
    assert not incidents(outcomes)
    assert outcomes["lists"].keys == outcomes["fill"].keys
    assert all(len(outcome.waits) == 4 for outcome in outcomes.values())


@pytest.mark.slow(seconds=60)
def test_etcd_runs_beside_it(tmp_path: Path) -> None:
    etcd.require("etcdutl")
    assert not incidents(run(TINY, ["load", "backup", "restore"], tmp_path, "etcd"))


@pytest.mark.slow(seconds=40)
def test_incidents_are_counted_and_spare_the_next_operation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sabotage(trial: Trial, outcome: Outcome) -> None:
        with trial.measuring(outcome), trial.client() as client:
            for lease in client.leases().leases:
                client.revoke(lease.id)
            term = client.status().raft_term
            trial.nodes[0].kill_process("consensus")
            wait_until(lambda: client.status().raft_term > term, "a new term")
        with time_limit(0.01):
            time.sleep(60)

    monkeypatch.setitem(OPERATIONS, "sabotage", Operation(sabotage))
    counts = ["leases lost: 1", "elections: 1", "processes killed: 1"]
    assert incidents(run(TINY, ["sabotage", "hashes"], tmp_path)) == {
        "sabotage": [*counts, "it did not end within 0.01 s"]
    }


def test_a_wait_of_over_two_seconds_is_a_fault_unless_it_is_excused() -> None:
    outcome = Outcome(waits={"get": 2.0, "put": 9.0, "lease": 2.1})
    assert long_waits(outcome, excused=("put",)) == ["the probe client's lease waited 2.1 s"]


def test_traffic_may_grow_five_times(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "RESULTS", tmp_path)
    args = Namespace(scale=1, seconds=60, memory_mib=0, operations=list(OPERATIONS))
    for name, mib in {"hashes": 500, "backup": 510, "lists": 900}.items():
        for store, size in ("small", 100 * MIB), ("large", mib * MIB):
            path = command.outcomes_path(store, "kvnode", args)
            save_outcome(path, name, Outcome(traffic=Traffic(read_bytes=size)))
    faults = list(command.compare_traffic("large", "small", args))
    assert faults == ["large, backup: 5.1 times the disk traffic of small"]


def test_each_round_of_the_latest_run_is_published(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seconds = itertools.count(1)
    monkeypatch.setattr(command, "RESULTS", tmp_path)
    monkeypatch.setattr(command, "results_path", lambda _: tmp_path / "rows")
    monkeypatch.setattr(command, "new_trial", MagicMock())
    monkeypatch.setattr(command, "run_operation", lambda *_: Outcome(seconds=next(seconds)))
    for rounds, expected in (3, ([1, 4, 5], [2, 3, 6])), (1, ([7], [8])):
        command.main(["beside_etcd", "--operations=fill", f"--rounds={rounds}"])
        row, *_ = read_rows(tmp_path / "rows")
        assert (row.baseline, row.kvnode) == expected


def test_a_failed_operation_publishes_its_error_and_no_figure() -> None:
    failed, done = Outcome(seconds=1, error="no space"), Outcome(seconds=2, keys=10)
    _, rate, *_ = published_rows("store", etcd=[{"load": failed}], kvnode=[{"load": done}])
    assert (rate.baseline, rate.kvnode, rate.note) == ([], [5], "etcd: no space")
    for row in published_rows("store", etcd=[{}], kvnode=[{"load": failed}]):
        assert row.markdown().endswith("| - | - | - | no space |")
