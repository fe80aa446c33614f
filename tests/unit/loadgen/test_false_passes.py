"""Runs, files and arguments that must not get a better verdict than they deserve."""

from __future__ import annotations

import errno
import json
import os
from contextlib import suppress
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
from msgspec.structs import replace

from kvnode.base.errors import ConfigError, UnavailableError
from kvnode.cli.main import run as run_command
from kvnode.loadgen.api import LoadTest, compare, measure
from kvnode.loadgen.measurement import Observer
from kvnode.loadgen.results import Case, Run, ServerFigures
from kvnode.loadgen.runner import recording, run_rounds
from kvnode.loadgen.target import Target
from tests.unit.loadgen.runs import PUT, load_test, rounds

SAVED_BY_0_8 = Path(__file__).with_name("saved_by_0.8")
FAST, SLOW = rounds(100, 101, 99), rounds(245, 247, 243)
SLO = "p50<=+10%"


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


# --- runs that did not finish ---------------------------------------------------------------------


@pytest.mark.parametrize(
    ("ending", "verdict", "why"),
    [
        ("lost", "failed", "no node responded"),
        ("lost at the end", "failed", "no node responded"),
        ("signal", "inconclusive", "interrupted"),
    ],
)
def test_an_unfinished_run_never_passes(ending: str, verdict: str, why: str) -> None:
    observer, lost = Observer(), UnavailableError("no node responded")
    sandboxes = [
        MagicMock(target=Target(name, []), observer=observer, about="", leftover="")
        for name in "ab"
    ]
    for sandbox in sandboxes:
        sandbox.run.side_effect = [*FAST, lost]
        sandbox.with_actual_key_sizes = lambda workload: workload
    if ending == "lost at the end":
        sandboxes[0].__exit__.side_effect = lost
    run = Run(targets={}, cases=[Case(PUT)], objectives=SLO)
    with suppress(UnavailableError), recording(sandboxes, run):
        run_rounds(sandboxes, run.cases[0], 4 if ending == "lost" else 3)
        observer.stopped = ending == "signal"
    LoadTest(run).save("cut.json")
    whole = load_test(a=FAST, b=FAST)
    for runs in ["cut.json"], ["cut.json", whole], [whole, "cut.json"]:
        result = compare(*runs, slo=SLO)
        assert result.verdict == verdict and why in result.markdown()


def test_an_interrupted_run_of_0_8_does_not_pass() -> None:
    document = json.loads((SAVED_BY_0_8 / "single.json").read_text())
    [measurements] = document["cases"][0]["measurements"].values()
    measurements[-1]["notes"].append("The load was interrupted.")
    Path("cut.json").write_text(json.dumps(document))
    assert compare("cut.json").verdict == "inconclusive"


# --- files ----------------------------------------------------------------------------------------


def sort_keys(path: Path) -> str:
    Path("sorted.json").write_text(json.dumps(json.loads(path.read_text()), sort_keys=True))
    return "sorted.json"


def test_sorted_keys_change_nothing() -> None:
    syncs = ServerFigures(1, 0, 0, 1, {"2.048": 1, "16.384": 9, "+Inf": 9})
    result = load_test(SLO, old=FAST, new=[replace(each, servers={"m": syncs}) for each in SLOW])
    for saved in result, compare(result, load_test(old=SLOW, new=FAST), slo=SLO):
        saved.save("run.json")
        again = compare(sort_keys(Path("run.json")))
        assert again.verdict == "regressed" and again.markdown() == saved.markdown()


def test_sorted_keys_hide_the_baseline_of_0_8() -> None:
    assert compare(sort_keys(SAVED_BY_0_8 / "single.json")).verdict == "passed"
    with pytest.raises(ConfigError, match="order of its targets"):
        compare(sort_keys(SAVED_BY_0_8 / "two_targets.json"))
