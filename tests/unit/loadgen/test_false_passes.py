"""Runs, files and arguments that must not get a better verdict than they deserve."""

import errno
import json
import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
from msgspec.structs import replace

from kvnode.base.errors import ConfigError, UnavailableError
from kvnode.cli.main import run as run_command
from kvnode.loadgen.api import LoadTest, compare, measure
from kvnode.loadgen.judging.objectives import parse_objectives
from kvnode.loadgen.measurement import Observer
from kvnode.loadgen.output.summary import headlines
from kvnode.loadgen.output.terminal import LiveView
from kvnode.loadgen.results import Capacity, Case, Measurement, Run, ServerFigures
from kvnode.loadgen.runner import recording, run_rounds, sweep
from kvnode.loadgen.target import Target
from kvnode.loadgen.workload import read_workload
from tests.support.paths import ROOT
from tests.unit.loadgen.runs import PUT, load_test, measurement, rounds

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


# --- set rates and sweeps -------------------------------------------------------------------------


def served(count: int, seconds: float, micros: int = 100) -> list[Measurement]:
    measured = measurement([micros] * count)
    for figures in measured.operations.values():
        figures.seconds, figures.rate = seconds, count / seconds
    return [measured] * 6


@pytest.mark.parametrize(
    ("rate", "warm_up", "old", "new", "ratio"),
    [
        (50, 0.06, served(6, 0.102, 12_000), served(5, 0.1), 1),  # one is from the warm-up
        (50, 0.06, served(5, 0.1), served(6, 0.102, 12_000), 1),
        (45, 0.06, served(5, 0.102, 12_000), served(4, 0.1), 1),  # 4.5 are due
        (100, 0.02, served(10, 0.1), served(12, 0.175, 80_000), 1),  # slower than the warm-up
        (50, 0.06, served(6, 0.102, 12_000), served(6, 0.15, 50_000), 0.8),
        (1000, 1, served(100, 0.1), served(99, 0.1), 1),
        (1000, 1, served(100, 0.1), served(98, 0.1), 0.98),
    ],
)
def test_targets_that_kept_the_set_rate_are_equal(
    rate: int, warm_up: float, old: list, new: list, ratio: float
) -> None:
    workload = replace(PUT, rate=rate, duration=0.1, warm_up=warm_up)
    result = load_test("rate>=100%,put:rate>=100%", workload, old=old, new=new)
    assert {round(each.value, 6) for each in result.ratios if each.measure == "rate"} == {ratio}
    assert {check.verdict for check in result.checks} == {"passed" if ratio == 1 else "regressed"}


def test_a_rare_operation_has_to_keep_its_own_rate() -> None:
    rare = replace(PUT.operations["put"], rate=20)
    workload = replace(PUT, rate=5000, operations=PUT.operations | {"rare": rare})
    old, new = served(5000, 1), served(5000, 1)
    for [measured, *_], count in (old, 20), (new, 10):
        measured.operations["rare"] = served(count, 1)[0].operations["put"]
    checks = load_test("put:rate>=95%,rare:rate>=95%", workload, old=old, new=new).checks
    assert [(check.objective, check.verdict) for check in checks] == [
        ("rare:rate>=95%", "regressed"),
        ("put:rate>=95%", "passed"),
    ]


def test_pages_do_not_count_towards_a_rate_of_lists() -> None:
    workload = replace(PUT, rate=10, operations={"put": read_workload("list").operations["list"]})
    result = load_test("rate>=95%", workload, old=served(200, 1), new=served(100, 1))
    assert result.verdict == "regressed"


def swept(slo: str, first: int, most: int, step: Callable[[int], Measurement]) -> LoadTest:
    sandbox = Mock(
        run=lambda workload: step(workload.rate), observer=Observer(), target=Target("a", [])
    )
    run = Run(targets={"a": ""}, cases=[], objectives=slo)
    objectives = parse_objectives(slo, [PUT])
    sweep([sandbox], lambda load: replace(PUT, rate=load), objectives, run, first, most)
    return LoadTest(run)


@pytest.mark.parametrize(("limit", "is_carried"), [(3094, False), (3590, False), (3610, True)])
def test_a_step_that_falls_behind_is_not_carried(limit: int, is_carried: bool) -> None:
    result = swept("p50<20ms", 1000, 4000, lambda rate: measurement([100] * min(rate, limit)))
    capacity = result.assessment.run.capacities["a"]
    assert result.verdict == "passed" and (capacity.load == 4000) == is_carried
    assert is_carried or ("the set rate" in capacity.limit and capacity.load <= limit / 0.9)


@pytest.mark.parametrize(
    ("first", "most", "verdict"), [(12, 99, "failed"), (2, 99, "failed"), (2, 4, "inconclusive")]
)
def test_a_sweep_that_misses_at_every_load_fails(first: int, most: int, verdict: str) -> None:
    result = swept("p99<0.01ms", first, most, lambda rate: measurement([100] * rate))
    assert result.verdict == verdict


@pytest.mark.parametrize(
    ("limited", "said"),
    [
        (range(0), "a carries 40 requests/s"),
        (range(11), "a carries 40 requests/s"),
        (range(80, 99), "a carries 40 requests/s"),
        (
            range(41, 99),
            "is unknown, because the generator was the limit. It met the objectives at 40",
        ),
        (
            range(40, 41),
            "is unknown, because the generator was the limit. It met the objectives at 20",
        ),
        (range(99), "is unknown, because the generator was the limit.$"),
    ],
)
def test_a_step_that_the_generator_limited_gives_no_capacity(limited: range, said: str) -> None:
    def step(rate: int) -> Measurement:
        measured = measurement([100 if rate <= 40 else 5000] * rate)
        return replace(measured, generator_limited=rate in limited)

    result = swept("max<1ms", 10, 80, step)
    [line] = result.summary
    assert re.search(said, line) and result.verdict == "passed"
    assert json.loads(result.json())["unknown_capacities"] == ["a"] * ("unknown" in said)


def test_a_saved_sweep_carries_only_a_load_that_passes() -> None:
    case = Case(replace(PUT, rate=104), {"a": rounds(100, count=104)}, load=104)
    run = Run(targets={"a": ""}, cases=[case], capacities={"a": Capacity(104, "requests/s", "")})
    for slo, is_carried in ("p50<1s", True), ("p99<1s", False), ("p50<1us", False):
        assert ("carries" in compare(LoadTest(run), slo=slo).markdown()) == is_carried


# --- too little evidence --------------------------------------------------------------------------


@pytest.mark.parametrize("slo", ["max<5s", "rate>1", "errors<=0%", "p0<1s"])
@pytest.mark.parametrize(("count", "verdict"), [(9, "inconclusive"), (10, "passed")])
def test_each_objective_needs_ten_requests(slo: str, count: int, verdict: str) -> None:
    assert load_test(slo, a=rounds(100, count=count)).verdict == verdict


@pytest.mark.parametrize("slo", ["max<1ms", "rate>5", "errors<=0%"])
def test_few_requests_can_miss_an_objective(slo: str) -> None:
    result = load_test(f"{slo},errors<=100%", a=[measurement([100, 100, 5000], failed=1)])
    assert result.verdict == "failed"


@pytest.mark.parametrize("count", [499, 500])
def test_a_sentence_quotes_a_p99_only_from_enough_samples(
    count: int, capsys: pytest.CaptureFixture[str]
) -> None:
    assessment = load_test(a=rounds(100, count=count)).assessment
    LiveView().on_step("a", assessment.run.cases[0], "it met the objectives")
    for text in headlines(assessment)[0].text, capsys.readouterr().err:
        assert f"{count} requests/s" in text and ("p99" in text) == (count == 500)


def test_failed_requests_are_named_with_their_target() -> None:
    [(text, _)] = headlines(load_test(old=[measurement([100] * 50, 8)], new=FAST).assessment)
    assert re.search(r"old served [^\n]*\b8 failed\. new served", text) and text.count("ailed") == 1


# --- regressions that no objective covers --------------------------------------------------------

STALLING = [measurement([micros] * 480 + [300_000] * 20) for micros in (100, 101, 99)]
WORSE = "Worse, but no objective covers it: put on new"


@pytest.mark.parametrize(
    ("new", "slo", "named"),
    [
        (STALLING, "p50<=+25%", ["p99"]),
        (STALLING, "p50<=+25%,p99<1s", []),
        (STALLING, "p50<=+25%,put:p99<1s", []),
        (rounds(100, 101, 99, count=400), "p50<=+25%", ["rate"]),
        (rounds(108, 109, 107, count=460), "max<1s", []),
        (rounds(115, 116, 114), "max<1s", ["p50", "p99"]),
        (rounds(60, 400, 120), "max<1s", []),
    ],
)
def test_a_passing_verdict_names_a_clear_regression(
    new: list[Measurement], slo: str, named: list[str], capfd: pytest.CaptureFixture[str]
) -> None:
    result = load_test(slo, old=FAST, new=new)
    result.save("run.json")
    assert result.verdict == "passed" and run_command(["bench", "compare", "run.json"]) == 0
    for text in capfd.readouterr().out, result.markdown():
        assert re.findall(rf"{WORSE}, (\w+): ", text) == named
    saved = json.loads(result.json())["uncovered_regressions"]
    assert [ratio["measure"] for ratio in saved] == named


def test_the_report_names_it_too() -> None:
    assert WORSE in load_test(SLO, old=FAST, new=STALLING).html()


@pytest.mark.parametrize("page", ["guides/run-a-load-test.md", "reference/commands/bench.md"])
def test_the_advised_objectives_bound_the_tail_and_the_errors(page: str) -> None:
    advised = re.findall(r"--slo '(p50<=[^']*)'", (ROOT / "docs" / page).read_text())
    failing = [measurement([100] * 500, 13)] * 3
    assert advised
    for slo in advised:
        assert load_test(slo, old=FAST, new=FAST).verdict == "passed"
        assert load_test(slo, old=FAST, new=STALLING).verdict == "regressed"
        assert load_test(slo, old=FAST, new=failing).verdict == "failed"
        assert load_test(slo, old=failing, new=FAST).verdict == "inconclusive"


# --- objectives and arguments ---------------------------------------------------------------------


@pytest.mark.parametrize(
    "slo", ["", " ", ",", "p50<1s,", "p50>=+10%", "rate<=+10%", "p99.99999999999999999<1s"]
)
def test_an_objective_that_checks_nothing_is_refused(slo: str) -> None:
    load_test(a=FAST, b=SLOW).save("run.json")
    assert run_command(["bench", "compare", "run.json", "--slo", slo]) == 128
    assert run_command(["bench", "compare", "run.json", "--slo", slo, "--slo", "p50<1s"]) == 128
    with pytest.raises(ConfigError):
        compare("run.json", slo=slo)


LOOPBACK = Target("a", ["http://127.0.0.1:1"])


@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("slo", lambda: compare("a.json", slo=[SLO])),
        ("runs", lambda: compare(["a.json", "b.json"])),
        ("slo", lambda: measure([LOOPBACK], "put", slo=[SLO])),
        ("rounds", lambda: measure([LOOPBACK], "put", rounds="2")),
        ("targets", lambda: measure(LOOPBACK, "put")),
        ("targets", lambda: measure(LOOPBACK.urls, "put")),
        ("urls", lambda: measure([Target("a", "http://127.0.0.1:1")], "put")),
        ("workload", lambda: measure([LOOPBACK], ["put"])),
        ("prefix", lambda: measure([LOOPBACK], "put", prefix=b"/a/")),
        ("compact", lambda: measure([LOOPBACK], "put", compact="no")),
    ],
)
def test_an_argument_of_a_wrong_type_is_named(name: str, call: Callable[[], object]) -> None:
    with pytest.raises(TypeError, match=f"`{name}` must be"):
        call()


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


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"cases": []}, "it has no measurement"),
        ({"format": 99}, "use a newer kvnode"),
        ({"target_order": ["a", "a"]}, "each target once"),
        ({"baselines": {"b": "a"}}, "is itself a comparison"),
    ],
)
def test_an_unusable_file_gets_a_reason(
    changes: dict, said: str, capfd: pytest.CaptureFixture[str]
) -> None:
    good = load_test(a=FAST, b=FAST)
    good.save("good.json")
    Path("bad.json").write_text(json.dumps(json.loads(good.json()) | changes))
    assert run_command(["bench", "compare", "bad.json", "good.json", "--slo", SLO]) == 128
    assert said in capfd.readouterr().err


def test_a_failed_save_keeps_the_file_and_the_other_outputs(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    load_test(a=FAST, b=SLOW).save("run.json")
    Path("kept.json").write_text("yesterday")
    monkeypatch.setattr(LoadTest, "html", lambda _: "the report")
    monkeypatch.setattr(os, "fsync", Mock(side_effect=[OSError(errno.ENOSPC, "full"), None, None]))
    line = f"bench compare run.json --slo {SLO} --save kept.json --report page.html"
    assert run_command(line.split()) == 6
    said = capfd.readouterr().err
    assert "kept.json: full" in said and "Regressed" in said
    assert Path("kept.json").read_text() == "yesterday"
    assert sorted(os.listdir()) == ["kept.json", "page.html", "run.json"]


def test_a_saved_file_has_the_usual_mode_and_may_be_a_device() -> None:
    result, path = load_test(a=FAST), Path("run.json")
    Path("usual").touch()
    result.save(path)
    assert path.stat().st_mode == Path("usual").stat().st_mode
    path.chmod(0o640)
    result.save(path)
    assert path.stat().st_mode & 0o777 == 0o640
    reader, writer = os.pipe()
    result.save(f"/dev/fd/{writer}")
    os.close(writer)
    with open(reader, "rb") as pipe:
        assert pipe.read() == result.json()
