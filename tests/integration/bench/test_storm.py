"""`make bench-storm` runs, and fails on the right things."""

import re

import pytest

from bench.storm.__main__ import main
from bench.storm.trial import Outcome
from bench.storm.verdict import errors_beyond, grows_too_fast
from bench.storm.workloads import WORKLOADS, Workload
from tests.support.paths import ROOT
from tests.support.servers import etcd


@pytest.mark.parametrize(
    ("error", "on_etcd", "on_kvnode", "size", "is_fault"),
    [
        ("hangs", 0, 1, 11, True),
        ("hangs", 3, 6, 1, False),
        ("hangs", 3, 7, 1, True),
        ("future revision", 0, 2, 1, False),
        ("future revision", 1, 44, 1, True),
        ("too many requests", 0, 1, 10, True),
        ("too many requests", 0, 1, 11, False),
    ],
)
def test_errors(error: str, on_etcd: int, on_kvnode: int, size: int, is_fault: bool) -> None:
    workload = Workload(1, "", races=("future revision",), refused_above=10)
    outcomes = [Outcome({"get": 100}, {"get": {error: count}}) for count in (on_etcd, on_kvnode)]
    assert bool(errors_beyond(*outcomes, workload, size)) == is_fault


@pytest.mark.parametrize(("attempts", "allowed"), [(60, 2), (100, 2), (1000, 10)])
def test_stm_may_lose_few_races(attempts: int, allowed: int) -> None:
    for count in allowed, allowed + 1:
        outcome = Outcome({"stm": attempts}, {"stm": {"future revision": count}})
        assert bool(errors_beyond(Outcome(), outcome, WORKLOADS["stm"], attempts)) == (
            count > allowed
        )


def test_growth() -> None:
    assert not grows_too_fast(Outcome(cpu_seconds=1), Outcome(cpu_seconds=12), 10)
    assert grows_too_fast(Outcome(cpu_seconds=1), Outcome(cpu_seconds=30), 10)


def test_the_page_has_each_workload_with_its_size() -> None:
    rows = re.findall(
        r"\n\| `(\w+)` \| ([\d,]+)", (ROOT / "docs/internals/connection-storms.md").read_text()
    )
    sizes = {name: int(size.replace(",", "")) for name, size in rows}
    assert sizes == {name: workload.size for name, workload in WORKLOADS.items()}


@pytest.mark.slow(seconds=20)
def test_a_refusal_fails_the_run(capsys: pytest.CaptureFixture[str]) -> None:
    etcd.require("storm")
    words = "--habits large_txn --sizes 10 11 --products kvnode --flag=--max-txn-ops=10"
    assert main(words.split()) == 1
    assert set(re.findall(r"large_txn at (\d+)", capsys.readouterr().out)) == {"11"}
