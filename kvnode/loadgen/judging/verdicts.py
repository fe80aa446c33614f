"""Gives a run its verdict, which is the worst among its *checks*.

One rule decides each objective. The measurements leave a range of possible values. For a relative
objective, that is the confidence interval of the ratio. For an absolute one, it is the measured
value, or is open on one side while samples are missing. The check passes if the whole range meets
the objective, misses it if none of the range does, and is inconclusive otherwise.

Errors have a default objective, which no request may miss. It gets a check only if it is missed.

The more relative checks a run has, the likelier one of them is unlucky. So they share one
FALSE_ALARM_PART (Bonferroni's correction), and all intervals of the run have that confidence.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from math import ceil, inf, isfinite
from typing import NamedTuple

from msgspec import Struct

from kvnode.loadgen.judging.intervals import ROUNDS_MAX, Estimate, estimate
from kvnode.loadgen.judging.objectives import (
    Objective,
    implied_objectives,
    parse_objectives,
    percentile_of,
)
from kvnode.loadgen.judging.pairs import Pair, Unpaired, baselines_of, find_pairs
from kvnode.loadgen.judging.set_rates import comparable_rounds, served_part
from kvnode.loadgen.results import (
    ALL,
    INTERRUPTED,
    Case,
    Figures,
    Measurement,
    Run,
    figure,
    over_rounds,
)

FALSE_ALARM_PART = 0.05
TAIL_SAMPLES_MIN = 5
"""A percentile needs this many samples above it, so p99 needs 500 in all."""
SAMPLES_MIN = 10
"""The other measures need this many."""
CARRIED_PART_MIN = 0.9
"""A step of a sweep must serve this part of its rate."""
RATIO_SHOWN_MAX = 100
REGRESSION_PART_MIN = 0.1
"""Without an objective, a figure has clearly regressed if its whole interval is this much worse."""
REGRESSION_MEASURES = "rate", "p50", "p99", "p99.9"
ROUNDS_ADVISED = 6
"""For a run with a single round, whose noise is unknown."""


class Verdict(StrEnum):
    """The outcome of a load test, or of one check. Each equals its text, such as "passed".

    PASSED: the objectives were met. INCONCLUSIVE: there is too much noise or too little data, or
    the baseline had too many errors. REGRESSED: a relative objective was missed.
    FAILED: an absolute objective was missed, such as the default `errors<=0%`, a response was
    wrong, or an error ended the run. An interrupted run is at best INCONCLUSIVE.
    """

    PASSED = "passed"
    INCONCLUSIVE = "inconclusive"
    REGRESSED = "regressed"
    FAILED = "failed"


class Ratio(Struct):
    """A figure of a target, divided by that of its baseline."""

    workload: str
    """The workload's name, with its load or its number of clients if the run has several."""
    target: str
    """The target's name."""
    baseline: str
    """The baseline's name."""
    operation: str
    """The name of an operation, or "all"."""
    measure: str
    """The throughput "rate", or a percentile of the latency such as "p99"."""
    value: float | None = None
    """The ratio, such as 1.1 for 10% more. It is None if there are too few samples."""
    interval: tuple[float, float] | None = None
    """Its confidence interval. It is None without a value, and for a single round."""

    def __str__(self) -> str:
        measure = self.measure if self.operation == ALL else f"{self.operation}:{self.measure}"
        value = "unknown" if self.value is None else describe_ratio(self.value, self.interval)
        return f"{self.workload} on {self.target}, {measure}: {value} that of {self.baseline}."


class Check(Struct):
    """The verdict on one objective, for one workload on one target."""

    verdict: Verdict
    """Its outcome."""
    workload: str
    """As in `Ratio`."""
    target: str
    """The target's name."""
    objective: str
    """The objective as it was written, a default one, or a rule such as "verification"."""
    finding: str
    """What was measured, in words. If it is inconclusive, this says what would decide it."""
    rounds_needed: int | None = None
    """About how many rounds would decide an inconclusive check. It is None if that is unknown."""

    def __str__(self) -> str:
        place = f"{self.workload} on {self.target}" if self.workload else self.target
        return f"{place}, {self.objective}: {self.finding}."


class Assessment(NamedTuple):
    """A run, and all that follows from it. `checks` start with the worst."""

    run: Run
    objectives: list[Objective]
    pairs: list[Pair]
    unpaired: list[Unpaired]
    confidence: float
    checks: list[Check]

    @property
    def verdict(self) -> Verdict | None:
        """The worst verdict. It is None if there was no objective, and nothing went wrong."""
        return self.checks[0].verdict if self.checks else None

    @property
    def compared_measures(self) -> list[str]:
        """The throughput, the usual percentiles, and those that relative objectives name."""
        named = {objective.measure for objective in self.objectives if objective.is_relative}
        latencies = sorted((named | {"p50", "p99"}) - {"rate"})
        return ["rate", *sorted(latencies, key=lambda name: percentile_of(name) or 0)]

    def ratio(self, pair: Pair, operation: str, measure: str) -> Ratio:
        """Compares a pair in one measure. The checks are based on the same figures."""
        ratio = Ratio(self.run.title(pair.case), pair.target, pair.baseline, operation, measure)
        if isinstance(found := _estimate(pair, operation, measure), Estimate):
            ratio.value = found.ratio
            ratio.interval = found.interval(self.confidence) if isfinite(found.error) else None
        return ratio

    def uncovered_regressions(self) -> list[Ratio]:
        """Returns the figures that are clearly worse than the baseline's, but have no objective."""
        ratios = (
            self.ratio(pair, operation, measure)
            for pair in self.pairs
            for operation, measure in _uncovered_figures(self.objectives, pair)
        )
        return list(filter(_is_clear_regression, ratios))


def _uncovered_figures(objectives: Sequence[Objective], pair: Pair) -> Iterator[tuple[str, str]]:
    """Yields each operation and measure that no objective bounds."""
    totals = pair.case.workload_of(pair.target).names_in_totals
    # If ALL consists of one operation, both names mean the same figures.
    aliases = {totals[0]: ALL} if len(totals) == 1 else {}
    covered = {(aliases.get(each.operation, each.operation), each.measure) for each in objectives}
    for operation in pair.case.measurements[pair.target][0].operations:
        for measure in REGRESSION_MEASURES:
            if operation not in aliases and (operation, measure) not in covered:
                yield operation, measure


def _is_clear_regression(ratio: Ratio) -> bool:
    if not ratio.interval:
        return False
    low, high = ratio.interval
    if ratio.measure == "rate":
        return high < 1 - REGRESSION_PART_MIN
    return low > 1 + REGRESSION_PART_MIN


class _Outcome(NamedTuple):
    """A check, without the place that it is about."""

    verdict: Verdict
    objective: str
    finding: str
    rounds_needed: int | None = None


class _Shortage(NamedTuple):
    """Too few samples, and the number of rounds that would bring enough."""

    finding: str
    rounds_needed: int | None


def describe_ratio(value: float, interval: tuple[float, float] | None) -> str:
    """Returns text such as "1.2 × [1.1-1.31]"."""
    if not interval:
        return f"{figure(value)} ×"
    low, high = interval
    says_nothing = low < 1 / RATIO_SHOWN_MAX and high > RATIO_SHOWN_MAX
    return f"{figure(value)} × [{'any ratio' if says_nothing else f'{figure(low)}-{figure(high)}'}]"


def assess(run: Run) -> Assessment:
    """Checks a run against its objectives. Errors: ConfigError if they are not valid."""
    objectives = parse_objectives(run.objectives, [case.workload for case in run.cases])
    relative = [objective for objective in objectives if objective.is_relative]
    pairs, unpaired = find_pairs(run)
    count = sum(len(_applicable(relative, pair.case, pair.target)) for pair in pairs)
    confidence = 1 - FALSE_ALARM_PART / max(count, 1)
    # A slow baseline must not fail the change that repairs it.
    judged = list(baselines_of(run) if relative else run.targets)
    checks: list[Check] = []

    def add(case: Case | None, target: str, outcomes: Iterable[_Outcome]) -> None:
        title = run.title(case) if case else ""
        checks.extend(Check(outcome.verdict, title, target, *outcome[1:]) for outcome in outcomes)

    for target, why in run.unfinished.items():
        verdict = Verdict.INCONCLUSIVE if why == INTERRUPTED else Verdict.FAILED
        add(None, target, [_Outcome(verdict, "the run did not finish", why.removesuffix("."))])
    for case in run.cases:
        for target, measurements in case.measurements.items():
            add(case, target, _check_responses(measurements))
            capacity = run.capacities.get(target)
            if not case.load:  # a sweep overloads its targets on purpose
                add(case, target, _check_progress(measurements, objectives))
            if case.load in (0, capacity and capacity.load):
                check_target = _check_absolute if target in judged else _check_baseline
                add(case, target, check_target(objectives, case, target))
    for pair in pairs:
        for objective in _applicable(relative, pair.case, pair.target):
            add(pair.case, pair.target, [_check_relative(objective, pair, confidence)])
    for case, target, reason, _ in unpaired:
        measured = target if target in case.measurements else baselines_of(run)[target]
        for objective in _applicable(relative, case, measured):
            add(case, target, [_Outcome(Verdict.INCONCLUSIVE, objective.text, reason)])
    for target in judged:
        checked = {check.objective for check in checks if check.target == target}
        add(None, target, _check_coverage(run, target, objectives, checked))
    checks.sort(key=lambda check: list(Verdict).index(check.verdict), reverse=True)
    return Assessment(run, objectives, pairs, unpaired, confidence, checks)


def judge_step(objectives: Sequence[Objective], case: Case, target: str) -> tuple[Verdict, str]:
    """Returns the verdict on a step of a sweep, and the objectives that it did not pass."""
    outcomes = list(_check_absolute(objectives, case, target))
    for verdict in Verdict.FAILED, Verdict.INCONCLUSIVE:
        if own := [outcome for outcome in outcomes if outcome.verdict == verdict]:
            return verdict, ", ".join(f"{item.objective} ({item.finding})" for item in own)
    return Verdict.PASSED, ""


def has_missed(objectives: Sequence[Objective], case: Case, target: str) -> bool:
    """Returns whether a step has failed, or would if its few samples were enough."""
    return judge_step(objectives, case, target)[0] == Verdict.FAILED or not all(
        objective.allows(
            _measured(objective, over_rounds(case.measurements[target], objective.operation))
        )
        for objective in _applicable(objectives, case, target)
    )


def _applicable(objectives: Iterable[Objective], case: Case, target: str) -> list[Objective]:
    measured = case.measurements[target][0].operations if target in case.measurements else {}
    return [objective for objective in objectives if objective.operation in measured]


def _check_coverage(
    run: Run, target: str, objectives: Iterable[Objective], checked: set[str]
) -> Iterator[_Outcome]:
    """A target does not pass an objective just because it had no check of it."""
    capacity = run.capacities.get(target)
    if capacity and not capacity.load:
        verdict = Verdict.INCONCLUSIVE if capacity.inconclusive else Verdict.FAILED
        why = f"{capacity.inconclusive} {capacity.limit}".strip().removesuffix(".")
        yield _Outcome(verdict, "the sweep", f"it did not meet the objectives at any load. {why}")
        return
    for objective in objectives:
        if objective.text not in checked:
            yield _Outcome(Verdict.INCONCLUSIVE, objective.text, "it was not measured")


# --- objectives -----------------------------------------------------------------------------------


def _decide(objective: Objective, low: float, high: float) -> Verdict:
    if objective.allows(low) != objective.allows(high):
        return Verdict.INCONCLUSIVE
    if objective.allows(low):
        return Verdict.PASSED
    return Verdict.REGRESSED if objective.is_relative else Verdict.FAILED


def samples_needed(tail_percent: float) -> int:
    """Returns how many samples have TAIL_SAMPLES_MIN in this part, and at least SAMPLES_MIN."""
    return max(ceil(round(100 * TAIL_SAMPLES_MIN / (tail_percent or inf), 3)), SAMPLES_MIN)


def _shortage(samples: int, needed: int, rounds: int, owner: str = "it") -> _Shortage:
    finding = f"{owner} has {samples:,} of the {needed:,} samples that this needs"
    if not samples:
        return _Shortage(finding, None)
    rounds = ceil(rounds * needed / samples)
    return _Shortage(f"{finding}; about {rounds:,} rounds, or longer ones, would have them", rounds)


def _check_absolute(objectives: Sequence[Objective], case: Case, target: str) -> Iterator[_Outcome]:
    measurements = case.measurements[target]
    absolute = [objective for objective in objectives if not objective.is_relative]
    for objective in _applicable(absolute, case, target):
        total = over_rounds(measurements, objective.operation)
        yield _check_bound(objective, total, len(measurements))
    if absolute and case.load:
        part = served_part(case.workload_of(target), measurements, ALL)
        if part < CARRIED_PART_MIN:
            yield _Outcome(Verdict.FAILED, "the set rate", f"it served {part:.0%} of it")
    yield from _missed(implied_objectives(objectives, case.workload_of(target)), case, target)


def _missed(objectives: Iterable[Objective], case: Case, target: str) -> Iterator[_Outcome]:
    """Yields the failed checks of absolute objectives that the target was not asked to pass."""
    measurements = case.measurements[target]
    for objective in _applicable(objectives, case, target):
        total = over_rounds(measurements, objective.operation)
        outcome = _check_bound(objective, total, len(measurements))
        if outcome.verdict == Verdict.FAILED:
            yield outcome


def _check_baseline(objectives: Sequence[Objective], case: Case, target: str) -> Iterator[_Outcome]:
    """A baseline may be slow. But failed requests distort the figures that others must match."""
    bounds = [objective for objective in objectives if objective.measure == "errors"]
    bounds += implied_objectives(objectives, case.workload_of(target))
    for outcome in _missed(bounds, case, target):
        finding = f"{outcome.finding}; a baseline with so many errors allows no comparison"
        yield _Outcome(Verdict.INCONCLUSIVE, outcome.objective, finding)


def _measured(objective: Objective, total: Figures) -> float:
    """Returns the figure that an absolute objective bounds, in the unit of its bound."""
    if (percentile := percentile_of(objective.measure)) is not None:
        return total.latency(percentile)
    if objective.measure == "rate":
        return total.rate
    return 100 * total.failed / (total.count + total.failed or 1)


def _check_bound(objective: Objective, total: Figures, rounds: int) -> _Outcome:
    """Too few samples can miss a bound, if even perfect further ones would not help."""
    percentile = percentile_of(objective.measure)
    value = _measured(objective, total)
    samples = total.count + total.failed
    # These two limit the range of possible values while samples are missing.
    low, high = value, inf
    if objective.measure == "rate":
        needed, finding = SAMPLES_MIN, f"{value:,.0f}/s"
        low, high = 0, value
    elif percentile is None:
        needed, finding = samples_needed(objective.bound), _describe_errors(value, total)
        low, high = 100 * total.failed / needed, 100
    elif not total.count:
        return _Outcome(Verdict.FAILED, objective.text, "no success")
    else:
        samples, needed = total.samples, samples_needed(100 - percentile)
        finding = f"{value * 1000:,.2f} ms"
        if samples < needed and percentile < 100:
            rank = samples - TAIL_SAMPLES_MIN
            low = total.latency(100 * rank / samples) if rank > 0 else 0
    verdict = (
        _decide(objective, low, high) if samples < needed else _decide(objective, value, value)
    )
    if verdict == Verdict.INCONCLUSIVE:
        return _Outcome(verdict, objective.text, *_shortage(samples, needed, rounds))
    return _Outcome(verdict, objective.text, finding)


def _describe_errors(percent: float, total: Figures) -> str:
    if not total.failed:
        return "0%"
    kind = max(total.errors, key=total.errors.__getitem__)
    return f'{percent:.3g}%, because {total.failed:,} failed, most often with "{kind}"'


def _estimate(pair: Pair, operation: str, measure: str) -> Estimate | _Shortage:
    case, target, baseline = pair
    percentile = percentile_of(measure)
    needed = SAMPLES_MIN if percentile is None else samples_needed(100 - percentile)
    own, other = (
        comparable_rounds(case.workload_of(name), case.measurements[name], operation)
        for name in (target, baseline)
    )
    # A target's throughput may well be 0. But nothing can be divided by a baseline's 0.
    for name, rounds in [(baseline, other)] + ([] if percentile is None else [(target, own)]):
        samples = sum(min(figures.samples, figures.count) for figures in rounds)
        if samples < needed:
            return _shortage(samples, needed, len(rounds), name)
    # A sweep measures one target after the other, and an interrupted run may lack a last round.
    paired = case.paired and not case.load and len(own) == len(other)
    return estimate(own, other, percentile, paired)


def _check_relative(objective: Objective, pair: Pair, confidence: float) -> _Outcome:
    found = _estimate(pair, objective.operation, objective.measure)
    if isinstance(found, _Shortage):
        return _Outcome(Verdict.INCONCLUSIVE, objective.text, *found)
    interval = found.interval(confidence)
    verdict = _decide(objective, *interval)
    has_spread = isfinite(found.error)
    ratio = describe_ratio(found.ratio, interval if has_spread else None)
    finding = f"{ratio} that of {pair.baseline}"
    rounds = None
    if verdict == Verdict.INCONCLUSIVE:
        if not has_spread:
            rounds = ROUNDS_ADVISED
            finding += f"; a single round does not show the noise, so start with {rounds} rounds"
        elif rounds := found.maybe_rounds_to_exclude(objective.bound, confidence):
            finding += f"; about {rounds:,} rounds would decide it"
        else:
            finding += f"; it would take over {ROUNDS_MAX:,} rounds to decide it"
    return _Outcome(verdict, objective.text, finding, rounds)


# --- faults that need no objective ----------------------------------------------------------------


def _check_responses(measurements: Sequence[Measurement]) -> Iterator[_Outcome]:
    if any(measurement.is_wrong for measurement in measurements):
        yield _Outcome(Verdict.FAILED, "verification", "it got wrong responses")
    findings = (text for measurement in measurements for text in measurement.findings)
    for text in dict.fromkeys(findings):
        yield _Outcome(Verdict.FAILED, "after the load", text)


def _check_progress(
    measurements: Sequence[Measurement], objectives: Sequence[Objective]
) -> Iterator[_Outcome]:
    """Fails a load that did not take place as planned."""
    if not any(measurement.operations[ALL].count for measurement in measurements):
        yield _Outcome(Verdict.FAILED, "the load", "it had no successful request")
    elif objectives and any(measurement.reached_quota for measurement in measurements):
        problem = (
            "it stopped at the quota, too early to judge the objectives. "
            "Compact the store, or write less"
        )
        yield _Outcome(Verdict.FAILED, "the load", problem)
