"""From samples to percentiles, objectives, ratios and the steps of a sweep."""

from __future__ import annotations

import numpy as np
import pytest

from kvnode._core.loadgen.tally import SAMPLE
from kvnode.base.errors import ConfigError
from kvnode.loadgen.objectives import misses, parse_objectives
from kvnode.loadgen.recorder import POINTS_MAX, Recorder
from kvnode.loadgen.report import render
from kvnode.loadgen.results import ALL, Case, Run, Turn, new_histogram
from kvnode.loadgen.runner import Search
from kvnode.loadgen.summary import conclusions, failures, ratios, spread
from kvnode.loadgen.workload import read_workload

PUT = read_workload("put")


def samples(micros: list[int]) -> np.ndarray:
    return np.array([(0, value * 1000, 0, 1) for value in micros], SAMPLE)


def turn(micros: list[int], failed: int = 0) -> Turn:
    recorder = Recorder(PUT)
    recorder.add(samples(micros), {(0, "no leader"): failed})
    return Turn(recorder.figures(1), [], [], 0, 0, 0, False, False, [])


def test_recording_in_bulk_equals_recording_each_value() -> None:
    micros = (10 ** np.random.default_rng(1).uniform(-1, 8, 5000)).astype(int).tolist()
    expected = new_histogram()
    for value in micros:
        expected.record_value(value)
    assert turn(micros).operations[ALL].histogram == expected.encode().decode()


def test_a_long_timeline_stays_short_and_keeps_its_spike() -> None:
    recorder = Recorder(PUT)
    for second in range(1, 5001):
        recorder.add_point(second, samples([9000 if second == 7 else 1] * 3), {(0, "lost"): 1})
    seconds, rates, tails, errors = zip(*recorder.timeline, strict=True)
    assert len(seconds) <= POINTS_MAX
    assert (set(np.diff(seconds)), set(rates), max(tails), sum(errors)) == ({4}, {3}, 0.009, 5000)


@pytest.mark.parametrize(("text", "failed", "missed"), [
    ("p99<1ms, put:p50<=101us, rate>99", 0, []),
    ("p99.9<1ms,max<1s", 0, ["p99.9<1ms (20.09 ms)"]),
    ("p99<1ms", 1, ["no errors (1)"]),
    ("p99<1ms,errors<1%", 1, []),
    ("errors<1%,rate>100", 25, ["errors<1% (20%)", "rate>100 (100/s)"]),
])
def test_objectives(text: str, failed: int, missed: list[str]) -> None:
    assert misses(parse_objectives(text, [PUT]), [turn([100] * 99 + [20_000], failed)]) == missed


def test_a_turn_without_a_success_meets_no_latency() -> None:
    assert misses(parse_objectives("p99<1h", [PUT]), [turn([])]) == ["p99<1h (no success)"]


def run_of(*turns: Turn) -> Run:
    return Run(targets={"a": ""}, cases=[Case(PUT, {"a": list(turns)})], objectives="p99<1h",
               verified=True)


def test_a_load_that_the_quota_cut_short_meets_no_objective() -> None:
    short = turn([100])
    short.reached_quota = True
    assert "quota" in "".join(failures(run_of(short)))


def test_a_run_that_read_nothing_does_not_claim_to_be_correct() -> None:
    assert not any("correct" in text for text in conclusions(run_of(turn([100]))))


def test_the_report_tells_the_break_between_rounds_from_an_outage() -> None:
    assert render(run_of(turn([100]), turn([100]))).count("round 2") == 2


@pytest.mark.parametrize("text", ["p99", "p99<10", "p999<1s", "errors<1", "get:p99<1s", "fast"])
def test_a_bad_objective_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        parse_objectives(text, [PUT])


def test_ratios_come_with_their_spread() -> None:
    assert spread(ratios([20, 700, 60], [10, 100, 10])) == "6 [2-7]"
    assert spread(ratios([20, 40], [10, 20], paired=False)) == "2 [1-4]"


@pytest.mark.parametrize("capacity", [0, 1, 7, 999, 1000, 23_456, 50_000])
def test_a_search_ends_within_a_tenth_of_the_capacity(capacity: int) -> None:
    search = Search(1000, most=50_000)
    for _ in range(12):
        if search.load:
            search.record(search.load <= capacity)
    assert not search.load
    assert capacity / 1.1 <= search.passed <= capacity
