"""From samples to percentiles, tables, charts and the steps of a sweep."""

import json
from unittest.mock import Mock

import numpy as np
import pytest
from msgspec.structs import replace

from kvnode.loadgen.api import LoadTest, compare
from kvnode.loadgen.judging.objectives import parse_objectives
from kvnode.loadgen.judging.verdicts import assess
from kvnode.loadgen.measurement import Observer
from kvnode.loadgen.output.report import _by_load, _colours, _over_time, render
from kvnode.loadgen.output.summary import (
    PRODUCT_COLOURS,
    conclusions,
    headlines,
    notes,
    shared_settings,
    tables,
)
from kvnode.loadgen.output.terminal import print_run
from kvnode.loadgen.recorder import POINTS_MAX, Recorder
from kvnode.loadgen.results import (
    ALL,
    CLIENTS_LIMIT,
    Capacity,
    Case,
    Measurement,
    Point,
    Run,
    new_histogram,
)
from kvnode.loadgen.runner import CapacitySearch, overview, sweep
from kvnode.loadgen.sending.tally import SAMPLE, WRONG
from kvnode.loadgen.target import Target
from kvnode.loadgen.workload import Workload, read_workload
from tests.unit.loadgen.runs import PUT, measurement, samples


def test_recording_in_bulk_equals_recording_each_value() -> None:
    micros = (10 ** np.random.default_rng(1).uniform(-1, 8, 5000)).astype(int).tolist()
    expected = new_histogram()
    for value in micros:
        expected.record_value(value)
    assert measurement(micros).operations[ALL].histogram == expected.encode().decode()


def test_a_long_series_stays_short_and_keeps_its_spike() -> None:
    recorder = Recorder(PUT)
    for second in range(1, 5001):
        recorder.add_point(second, samples([8192 if second == 7 else 1] * 3), {(0, "lost"): 1})
    seconds, rates, tails, errors = zip(*recorder.series, strict=True)
    assert len(seconds) <= POINTS_MAX
    assert (set(np.diff(seconds)), set(rates), sum(errors)) == ({4}, {3}, 5000)
    assert max(tails) == 0.008192


def failures(run: Run) -> list[str]:
    return [str(check) for check in assess(run).checks if check.verdict == "failed"]


def run_of(*measurements: Measurement) -> Run:
    return Run(
        targets={"a": ""},
        cases=[Case(PUT, {"a": list(measurements)})],
        objectives="max<1h",
        verified=True,
    )


def test_a_load_that_the_quota_cut_short_meets_no_objective() -> None:
    short = measurement([100])
    short.reached_quota = True
    assert "quota" in "".join(failures(run_of(short)))


@pytest.mark.parametrize("is_sweep", [False, True])
def test_verification_has_a_verdict_after_a_missed_objective(is_sweep: bool) -> None:
    run = run_of(slow := measurement([5000]))
    run.objectives, slow.checked = "max<1ms", {"writes": 1}
    if is_sweep:
        run.cases[0].load = 1
        run.capacities["a"] = Capacity(load=0, unit="requests/s", limit="")
    [verdict] = conclusions(run)
    assert failures(run) and verdict.text.startswith("Verification found no fault")
    slow.operations[ALL].errors[WRONG + "a stale read"] = 1
    assert not conclusions(run)


def test_a_sweep_shows_the_latencies_that_its_objectives_name() -> None:
    step = measurement([100] * 100)
    step.operations = {
        ALL: step.operations[ALL],
        "keep-alive": step.operations[ALL],
        "grant": measurement([100] * 70 + [200] * 10 + [250] * 20).operations[ALL],
    }
    case = Case(read_workload("lease"), {"a": [step]}, load=10)
    run = Run(targets={"a": ""}, cases=[case], objectives="grant:p75<1s,p100<1s,p99.0<1s,rate>1")
    _, head, rows, _ = tables(assess(run))[0]
    assert head[-6:] == ["p50", "p75", "p99", "p99.9", "max", "errors"]
    assert {row[0]: row[head.index("p75")] for row in rows} == {
        "lease at 10/s": "0.1",
        "lease at 10/s: grant": "0.2",
    }


def test_a_run_that_could_not_be_checked_does_not_claim_to_be_correct() -> None:
    unchecked = measurement([100])
    unchecked.checked = {"writes": 1200, "reads": 0}
    said = conclusions(run_of(unchecked))[-1].text
    assert "1,200 writes" in said and "Not checked: reads" in said and "correct" not in said
    unchecked.findings.append("the keys could not be read back")
    assert failures(run_of(unchecked)) and not conclusions(run_of(unchecked))


@pytest.mark.parametrize("unsent", [1, 30])
def test_a_run_with_many_unsent_requests_is_not_green(unsent: int) -> None:
    run = run_of(behind := measurement([100] * 100))
    run.objectives = ""
    behind.operations[ALL].errors["not sent: no connection"] = unsent
    assert conclusions(run)[0].is_warning == (unsent == 30)
    assert ("30 of 130 requests were never sent" in "".join(notes(run))) == (unsent == 30)


def test_a_slow_last_response_does_not_stretch_the_time() -> None:
    recorder = Recorder(PUT)
    rows = [(n * 20_000_000 + 5_000_000, 5_000_000, 0, 1, 0) for n in range(1, 201)]
    recorder.add(np.array([*rows, (7 * 10**9, 3 * 10**9, 0, 1, 0)], SAMPLE), {}, 4)
    figures = recorder.figures(4)[ALL]
    assert (figures.count, figures.seconds, round(figures.rate)) == (201, 4.005, 50)


def test_unanswered_requests_are_latencies_but_not_throughput() -> None:
    recorder = Recorder(PUT)
    recorder.add_point(1, samples([100]), {})
    unsent = np.array([(0, 1000, 0, 1, 0)] * 150 + [(0, 2**22 * 1000, 0, 0, 50)], SAMPLE)
    recorder.add(unsent, {})
    recorder.add_to_last_point(unsent, {(0, "not sent"): 50})
    figures = recorder.figures(1)[ALL]
    assert figures.rate == 150 and figures.latency(75) < 0.001 and figures.latency(76) > 4
    assert recorder.series == [(1, 1, 2**22 / 1e6, 50)]


def test_saved_runs_have_plain_percentiles() -> None:
    saved = json.loads(LoadTest(run_of(measurement(list(range(1, 101))))).json())
    assert saved["cases"][0]["measurements"]["a"][0]["operations"]["put"]["latency_ms"] == {
        "p50": 0.05,
        "p90": 0.09,
        "p95": 0.095,
        "p99": 0.099,
        "p99.9": 0.1,
        "max": 0.1,
    }


def test_the_default_table_fits_into_80_columns(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    measured = measurement([123], failed=1000)
    for figures in measured.operations.values():
        figures.keys = figures.key_rate = 1_234_567
    longest = replace(PUT, name="lease: keep-alive")
    cases = [Case(workload, {"a": [measured]}) for workload in (PUT, longest)]
    print_run(assess(Run(targets={"a": ""}, cases=cases)))
    said = capsys.readouterr().out
    assert ["put", "1", "1", *["0.123"] * 4, "1,000"] in map(str.split, said.splitlines())
    assert "1,234,567" in said


@pytest.mark.parametrize("width", range(30, 100))
def test_a_narrow_terminal_shows_each_figure(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], width: int
) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    measurements = {
        name: [measurement([1_234_567] * 4321, 98_765)] * 2 for name in ("production", "staging")
    }
    run = Run(targets=dict.fromkeys(measurements, ""), cases=[Case(PUT, measurements)])
    print_run(assess(run))
    said = capsys.readouterr().out
    assert max(map(len, said.splitlines())) <= width
    assert all(cell in said for table in tables(assess(run)) for row in table.rows for cell in row)


@pytest.mark.slow(seconds=20)
def test_the_report_tells_the_break_between_rounds_from_an_outage() -> None:
    assert render(run_of(measurement([100]), measurement([100]))).count("round 2") == 2


@pytest.mark.slow(seconds=5)
def test_the_legend_names_the_errors_of_a_target_once() -> None:
    rounds = [measurement([100]) for _ in range(3)]
    for errors, measured in enumerate(rounds):  # the first round has none
        measured.series = [Point(seconds=1, rate=10, p99=0.1, errors=errors)]
    rates, _ = _over_time(Case(PUT, {"a": rounds, "b": rounds}), {"a": "red", "b": "blue"})
    legend = [trace.name for trace in rates.data if trace.showlegend is not False]
    assert legend == ["a", "errors of a", "b", "errors of b"]


@pytest.mark.parametrize("capacity", [0, 1, 7, 999, 1000, 23_456, 50_000])
def test_a_search_ends_within_a_tenth_of_the_capacity(capacity: int) -> None:
    search = CapacitySearch(1000, most=50_000)
    for _ in range(12):
        if search.load:
            search.record(search.load <= capacity)
    assert not search.load
    assert capacity / 1.1 <= search.passed <= capacity


@pytest.mark.parametrize("order", ["abc", "cba", "bac"])
def test_etcd_has_one_colour(order: str) -> None:
    products = {"a": "etcd 3.7.1", "b": "kvnode 0.3.0", "c": "kvnode 0.4.0"}
    targets = {name: f"http://etcd:2379 ({products[name]}, 1 member: etcd)" for name in order}
    colours = _colours(Run(targets=targets, cases=[]))
    assert colours["a"] == PRODUCT_COLOURS["etcd"]
    assert len({colour.lower() for colour in colours.values()}) == 3


def levels_of(rates: dict[int, int]) -> Run:
    """Returns a run with this throughput for each number of clients."""
    cases = [
        Case(replace(PUT, clients=clients), {"a": [measurement([100] * rate)]})
        for clients, rate in rates.items()
    ]
    return Run(targets={"a": ""}, cases=cases)


def sweep_of(limit: str = "") -> Run:
    cases = [
        Case(replace(PUT, rate=load, duration=0.5), {"a": [measurement([100])]}, load)
        for load in (10, 20, 40)
    ]
    cases[-1].measurements["a"][0].operations[ALL].seconds += 0.1  # slow last responses
    return Run(targets={"a": ""}, cases=cases, capacities={"a": Capacity(20, "requests/s", limit)})


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (
            {5: 10, 9: 20},
            {1: 7, 5: 30, 9: 10},
            {"put, 5 clients": "3 ×", "put, 9 clients": "0.5 ×"},
        ),
        ({9: 20}, {5: 30, 9: 10}, {"put, 9 clients": "0.5 ×"}),
    ],
)
def test_saved_runs_are_compared_at_each_level(
    old: dict[int, int], new: dict[int, int], expected: dict[str, str]
) -> None:
    assessment = compare(LoadTest(levels_of(old)), LoadTest(levels_of(new))).assessment
    assert {row[0]: row[2] for row in tables(assessment)[1].rows} == expected
    assert all(ratio in headlines(assessment)[0].text for ratio in expected.values())


def test_the_levels_of_an_overview_share_its_bytes() -> None:
    def written(*levels: int) -> int:
        workloads = overview(1, 1, [{"clients": level} for level in levels])
        return sum(workload.max_written for workload in workloads)

    assert written(1, 10) == written(1)


def test_a_shared_setting_is_printed_once(capsys: pytest.CaptureFixture[str]) -> None:
    print_run(assess(run := sweep_of()))
    said = capsys.readouterr().out
    assert [said.count(text) for text in ("clients", "256 B", "0.5 s")] == [1] * 3
    assert "Settings that differ" not in said
    run.cases[0].workload.conns = 9
    assert "conns" not in shared_settings(run) and tables(assess(run))[-1].head == ["", "conns"]


@pytest.mark.parametrize("cause", ["generator_limited", "reached_quota"])
def test_a_limited_capacity_is_a_warning(cause: str) -> None:
    run = sweep_of()
    for step, is_warning in (0, False), (1, True):
        setattr(run.cases[step].measurements["a"][0], cause, True)
        assert conclusions(run)[0].is_warning == is_warning
    assert conclusions(sweep_of("At 40, it missed, but the generator was the limit."))[0].is_warning


@pytest.mark.parametrize("busy_from", [20, 21])
def test_busy_clients_at_the_lowest_failed_load_make_a_warning(busy_from: int) -> None:
    def measure(workload: Workload) -> Measurement:
        measured = measurement([100 if workload.rate < 20 else 5000] * workload.rate)
        return replace(measured, notes=[CLIENTS_LIMIT] if workload.rate >= busy_from else [])

    sandbox = Mock(run=measure, observer=Observer(), target=Target("a", []))
    run = Run(targets={"a": ""}, cases=[])
    objectives = parse_objectives("max<1ms", [PUT])
    sweep([sandbox], lambda load: replace(PUT, rate=load), objectives, run, first=80)
    assert conclusions(run)[0].is_warning == (busy_from == 20)


@pytest.mark.parametrize(("limited", "colour"), [(False, "\x1b[32m"), (True, "\x1b[33m")])
def test_a_result_that_the_generator_limited_is_not_green(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], limited: bool, colour: str
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    run = run_of(measurement([100] * 9), replace(measurement([100]), generator_limited=limited))
    print_run(assess(run))
    assert f"{colour}Verdict: passed. The objectives were met" in capsys.readouterr().out
    assert headlines(assess(run))[0].is_warning == limited


@pytest.mark.slow(seconds=5)
def test_a_report_leads_with_its_result_and_its_main_chart() -> None:
    two_workloads = levels_of({1: 5, 2: 6})
    two_workloads.cases[0].workload.name = "other"
    for run, result, chart in (
        (
            sweep_of("At 40, the generator was the limit."),
            'note">The capacity of a is unknown',
            "by load",
        ),
        (sweep_of(), 'conclusion">a carries 20', "by load"),
        (levels_of({1: 5, 8: 9, 64: 7}), "9 requests/s with 8 clients", "by concurrency"),
        (two_workloads, "other: the store served 5 requests/s", "by workload"),
    ):
        body = render(run).rpartition("<body>")[2]
        assert body.index(result) < body.index(chart) < body.index("<table>")


@pytest.mark.slow(seconds=5)
def test_the_concurrency_chart_marks_the_levels_that_the_generator_limited() -> None:
    run = levels_of({64: 7, 1: 5, 8: 9})
    run.cases[0].measurements["a"][0].generator_limited = True
    rates, _ = _by_load(run, run.series()[0], {"a": "red"})
    assert [(line.x, line.y) for line in rates.data] == [((1, 8, 64), (5, 9, 7)), ((64,), (7,))]


@pytest.mark.slow(seconds=5)
@pytest.mark.parametrize(("highest_ms", "scale"), [(9, None), (59, None), (61, "log")])
def test_a_narrow_range_of_latencies_gets_a_linear_axis(highest_ms: int, scale: str | None) -> None:
    measured = measurement([100])
    measured.series = [Point(1, 10, p99, 0) for p99 in (0.006, None, highest_ms / 1000)]
    _, tails = _over_time(Case(PUT, {"a": [measured]}), {"a": "red"})
    assert tails.layout.yaxis.type == scale
