"""One rule for verdicts: absolute and relative objectives, too few samples, errors and noise."""

from collections import Counter
from unittest.mock import Mock

import numpy as np
import pytest
from msgspec.structs import replace

from kvnode.base.errors import ConfigError
from kvnode.loadgen.api import LoadTest, compare
from kvnode.loadgen.judging.intervals import estimate, student_quantile
from kvnode.loadgen.judging.objectives import parse_objectives
from kvnode.loadgen.results import ALL, Measurement, Run, by_round, over_rounds
from kvnode.loadgen.runner import sweep
from kvnode.loadgen.target import Target
from kvnode.loadgen.workload import Workload, read_workload
from tests.unit.loadgen.runs import PUT, load_test, measurement, rounds

STEADY = rounds(100, 101, 99, 100, 102, 98)
NO_LEADER = 'failed, most often with "no leader"'


# --- objectives -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "ratio"),
    [
        ("p99<=+10%", 1.1),
        ("put:p99 < 110%", 1.1),
        ("rate>=95%", 0.95),
        ("rate>-5%", 0.95),
        ("p50<50%", 0.5),
        ("p50<-90%", 0.1),
    ],
)
def test_a_percentage_is_relative(text: str, ratio: float) -> None:
    [objective] = parse_objectives(text, [PUT])
    assert (objective.is_relative, objective.bound) == (True, ratio)


@pytest.mark.parametrize(
    "text",
    [
        "p99",
        "p99<10",
        "p999<1s",
        "errors<1",
        "get:p99<1s",
        "fast",
        "rate>nan",
        "p99<inf%",
        "rate>5%",
        "p99<49%",
        "rate>-100%",
        "max<+10%",
        "p100<+10%",
        "errors<+1%",
    ],
)
def test_a_bad_objective_is_refused(text: str) -> None:
    with pytest.raises(ConfigError) as error:
        parse_objectives(text, [PUT])
    assert text in str(error.value)


@pytest.mark.parametrize(
    ("text", "failed", "missed"),
    [
        ("p99<1ms, put:p50<=101us, rate>4999", 0, {}),
        ("p99.9<1ms,max<1s", 0, {"p99.9<1ms": "20.09 ms"}),
        ("p99<1ms", 1, {"put:errors<=0%": f"0.02%, because 1 {NO_LEADER}"}),
        ("p99<1ms,errors<1%", 1, {}),
        (
            "errors<1%,rate>5000",
            1250,
            {"errors<1%": f"20%, because 1,250 {NO_LEADER}", "rate>5000": "5,000/s"},
        ),
    ],
)
def test_absolute_objectives(text: str, failed: int, missed: dict[str, str]) -> None:
    result = load_test(text, a=[measurement([100] * 4950 + [20_000] * 50, failed)])
    assert result.verdict == ("failed" if missed else "passed")
    assert {c.objective: c.finding for c in result.checks if c.verdict != "passed"} == missed


def test_a_measurement_without_a_success_meets_no_latency() -> None:
    assert {check.verdict for check in load_test("p99<1h", a=[measurement([])]).checks} == {
        "failed"
    }


def test_a_run_without_objectives_has_no_verdict() -> None:
    assert load_test(a=STEADY, b=rounds(900, 900)).verdict is None


# --- too few samples ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "needed"),
    [("p50<1s", 10), ("p99<5s", 500), ("p99.9<1s", 5000), ("errors<1%", 500)],
)
def test_an_objective_needs_enough_samples(text: str, needed: int) -> None:
    assert load_test(text, a=rounds(100, count=needed)).verdict == "passed"
    [check] = load_test(text, a=rounds(100, count=needed - 1)).checks
    assert (check.verdict, check.rounds_needed) == ("inconclusive", 2)
    assert f"{needed - 1:,} of the {needed:,} samples" in check.finding


@pytest.mark.parametrize(("bad", "verdict"), [(4, "inconclusive"), (6, "failed")])
def test_few_samples_fail_if_no_further_ones_could_help(bad: int, verdict: str) -> None:
    assert load_test("p99<1ms", a=[measurement([100] * 9 + [5000] * bad)]).verdict == verdict
    assert load_test("errors<1%", a=[measurement([100] * 9, bad)]).verdict == verdict


@pytest.mark.parametrize("side", ["a", "b"])
def test_a_ratio_needs_enough_samples_on_both_sides(side: str) -> None:
    targets = {"a": STEADY, "b": STEADY, side: rounds(*[100] * 6, count=83)}
    [check] = load_test("p99<+10%", **targets).checks
    assert check.verdict == "inconclusive" and f"{side} has 498 of the 500" in check.finding


def test_a_baseline_of_zero_gives_no_ratio() -> None:
    result = load_test("rate>95%,p50<+10%", a=[measurement([])] * 6, b=STEADY)
    assert [check.verdict for check in result.checks] == ["failed", *["inconclusive"] * 2]
    assert {ratio.value for ratio in result.ratios} == {None}


def test_a_throughput_of_zero_is_a_regression() -> None:
    checks = load_test("rate>95%", a=STEADY, b=[measurement([])] * 6).checks
    assert [check.verdict for check in checks] == ["failed", "regressed"]


def swept(first: int, slow_from: int) -> tuple[LoadTest, list[str]]:
    """Sweeps a store for p99<1ms in steps of a second. Returns the result and the events."""
    events = []

    def run_step(workload: Workload) -> Measurement:
        events.append("run")
        return measurement([100 if workload.rate < slow_from else 5000] * int(workload.rate))

    observer = Mock(stopped=False, on_step=lambda _, case, text: events.append(text))
    sandbox = Mock(run=run_step, observer=observer, target=Target("a", []))
    run = Run(targets={"a": ""}, cases=[], objectives="p99<1ms")
    objectives = parse_objectives(run.objectives, [PUT])
    sweep([sandbox], lambda load: replace(PUT, rate=load), objectives, run, first)
    return LoadTest(run), events


@pytest.mark.parametrize(
    ("first", "slow_from", "verdict"),
    [(1000, 100, "inconclusive"), (1000, 700, "passed"), (100, 700, "passed")],
)
def test_a_sweep_finds_no_capacity_from_too_few_samples(
    first: int, slow_from: int, verdict: str
) -> None:
    result, events = swept(first, slow_from)
    load = result.assessment.run.capacities["a"].load
    assert result.verdict == verdict
    assert slow_from / 1.1 <= load < slow_from if verdict == "passed" else load == 0
    assert set(events[::2]) == {"run"} and all(text.startswith("it ") for text in events[1::2])


# --- noise ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("confidence", "degrees", "t"),
    [(0.95, 1, 12.706), (0.95, 4, 2.776), (0.99, 9, 3.250), (0.999, 2, 31.599), (0.95, 999, 1.962)],
)
def test_the_quantiles_are_those_of_the_printed_tables(
    confidence: float, degrees: int, t: float
) -> None:
    assert student_quantile(confidence, degrees) == pytest.approx(t, abs=0.001)


@pytest.mark.parametrize("percentile", [0, 50, 99, 99.9])
def test_a_ratio_is_that_of_the_figures_in_the_table(percentile: float) -> None:
    random = np.random.default_rng(1)
    a, b = ([measurement(random.integers(1, 250, n)) for n in (90, 700, 333)] for _ in "ab")
    found = estimate(by_round(b, ALL), by_round(a, ALL), percentile, paired=True)
    new, old = (over_rounds(side, ALL).latency(percentile) for side in (b, a))
    assert found.ratio == pytest.approx(new / old)


@pytest.mark.parametrize(
    ("new", "verdict"),
    [
        (rounds(104, 105, 103, 104, 106, 102), "passed"),
        (rounds(50, 50, 50, 50, 50, 50), "passed"),
        (rounds(120, 121, 119, 120, 122, 118), "regressed"),
        (rounds(70, 140, 85, 130, 90, 120), "inconclusive"),
    ],
)
def test_the_whole_interval_decides(new: list[Measurement], verdict: str) -> None:
    assert load_test("p50<=+10%", a=STEADY, b=new).verdict == verdict


@pytest.mark.parametrize(("count", "verdict"), [(480, "passed"), (470, "regressed")])
def test_a_relative_throughput(count: int, verdict: str) -> None:
    assert load_test("rate>=95%", a=STEADY, b=rounds(*[100] * 6, count=count)).verdict == verdict


def test_a_stall_in_one_round_does_not_pass() -> None:
    new = [*STEADY[:5], measurement([100] * 400 + [900_000] * 100)]
    assert load_test("p99<=+10%", a=STEADY, b=new).verdict == "inconclusive"


@pytest.mark.parametrize("latency", [100, 2400])
def test_a_single_round_decides_nothing(latency: int) -> None:
    [check] = compare(load_test(a=STEADY), load_test(a=rounds(latency)), slo="p99<+10%").checks
    assert (check.verdict, check.rounds_needed) == ("inconclusive", 6)


def test_the_rounds_that_are_advised_decide() -> None:
    def judged(repeats: int) -> LoadTest:
        new = [measurement([100] * count) for count in (440, 560, 500)]
        return load_test("rate>=95%", a=STEADY[:3] * repeats, b=new * repeats)

    [check] = judged(1).checks
    assert f"about {check.rounds_needed} rounds would decide" in check.finding
    assert judged(check.rounds_needed // 3).verdict == "passed"
    assert judged(check.rounds_needed // 9).verdict == "inconclusive"


def test_a_drift_cancels_out_only_between_rounds_that_alternated() -> None:
    drifting = rounds(*range(100, 180, 2), count=20)
    assert load_test("p50<+10%", a=drifting, b=drifting).verdict == "passed"
    saved = load_test(a=drifting)
    assert compare(saved, saved, slo="p50<+10%").verdict == "inconclusive"


def test_many_objectives_share_one_chance_of_a_false_alarm() -> None:
    new = [measurement([100] * count) for count in (430, 470, 440, 460, 450, 450)]
    assert load_test("rate>=93.5%", a=STEADY, b=new).verdict == "regressed"
    many = load_test("rate>=93.5%," + ",".join(f"p{n}<+10%" for n in range(9)), a=STEADY, b=new)
    assert (many.verdict, many.assessment.confidence) == ("inconclusive", 0.995)


@pytest.mark.slow(seconds=10)
@pytest.mark.parametrize(("count", "paired"), [(3, True), (8, True), (3, False), (10, False)])
def test_the_interval_covers_the_truth(count: int, paired: bool) -> None:
    """Equal targets, with noisy rounds. Those that did not alternate resemble their neighbours."""
    random = np.random.default_rng(count)

    def side() -> list[Measurement]:
        noise = random.normal(0, 0.2, count + 1)
        levels = noise[1:] if paired else (noise[1:] + noise[:-1]) / 2
        return [measurement(random.lognormal(6 + level, 0.5, 200).astype(int)) for level in levels]

    outcomes = Counter()
    for _ in range(100):
        found = estimate(by_round(side(), ALL), by_round(side(), ALL), 50, paired)
        low, high = found.interval(0.95)
        outcomes[low <= 1 <= high] += 1
    assert outcomes[True] >= 90


# --- errors ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("old", "new", "slo", "verdict"),
    [
        (0, 0, "", None),
        (0, 1, "", "failed"),
        (1, 0, "", "failed"),
        (0, 1, "p50<1s", "failed"),
        (0, 1, "p50<+10%", "failed"),
        (9, 9, "p50<+10%", "failed"),
        (90, 0, "p50<+10%", "inconclusive"),
        (90, 0, "p50<+10%,errors<1%", "inconclusive"),
        (35, 35, "p50<+10%,errors<1%", "passed"),
        (35, 36, "p50<+10%,errors<1%", "failed"),
        (36, 35, "p50<+10%,put:errors<1%", "inconclusive"),
        (35, 35, "p50<+10%,put:errors<1%", "passed"),
    ],
)
def test_errors_have_a_default_objective(old: int, new: int, slo: str, verdict: str | None) -> None:
    a, b = measurement([100] * 500, old), measurement([100] * 500, new)
    assert load_test(slo, a=[*STEADY, a], b=[*STEADY, b]).verdict == verdict


@pytest.mark.parametrize(
    ("slo", "missed"),
    [
        ("", ["watch:errors<=0%"]),
        ("put:errors<5%", ["watch:errors<=0%"]),
        ("errors<1%", ["watch:errors<1%"]),
        ("errors<5%", []),
        ("errors<1%,watch:errors<5%", []),
    ],
)
def test_the_errors_of_watches_are_bounded_too(slo: str, missed: list[str]) -> None:
    workload = replace(PUT, watchers=read_workload("watch").watchers)
    measured = measurement([100] * 500)
    measured.operations["watch"] = measurement([100] * 500, 10).operations["put"]
    checks = load_test(slo, workload, a=[measured]).checks
    assert [check.objective for check in checks if check.verdict != "passed"] == missed


def test_a_baseline_need_not_meet_the_absolute_objectives() -> None:
    targets = {"a": rounds(900, 900), "b": rounds(100, 100)}
    assert load_test("p50<0.5ms", **targets).verdict == "failed"
    assert load_test("p50<0.5ms,p50<+10%", **targets).verdict == "passed"
