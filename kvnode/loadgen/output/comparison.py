"""Says which operations of a target are better than its baseline's, which worse, and which unclear.

A figure is better or worse if its whole confidence interval lies on that side of 1. Each operation
is judged by itself, because in the total, a slower write and a faster list can cancel out.
"""

from collections import defaultdict
from collections.abc import Sequence
from enum import StrEnum

from kvnode.loadgen.judging.pairs import Pair
from kvnode.loadgen.judging.set_rates import KEPT_PART_MIN
from kvnode.loadgen.judging.verdicts import Assessment, Ratio, describe_ratio
from kvnode.loadgen.results import ALL, Case
from kvnode.loadgen.workload import PROGRESS, WATCH, Workload


class _Difference(StrEnum):
    BETTER = "Better"
    WORSE = "Worse"
    UNCLEAR = "Unclear"


def operation_names(case: Case) -> list[str]:
    """Returns what a case has measured. It leaves out ALL if that is just one operation."""
    first_rounds = [measurements[0] for measurements in case.measurements.values()]
    names = list(
        dict.fromkeys(name for measurement in first_rounds for name in measurement.operations)
    )
    if len(set(names) - {ALL, WATCH, PROGRESS}) == 1:
        names.remove(ALL)
    return names


def name_operation(operation: str) -> str:
    return "events" if operation == WATCH else operation


def name_measure(measure: str) -> str:
    return "throughput" if measure == "rate" else measure


def describe_comparison(assessment: Assessment, pair: Pair) -> list[str]:
    """Returns lines such as "Worse: put has 1.7 × [1.5-1.9] the p50.", below a heading."""
    case, target, baseline = pair
    workload = case.workload_of(target)
    ratios = [
        assessment.ratio(pair, operation, measure)
        for operation in operation_names(case)
        if operation in case.measurements[target][0].operations
        for measure in assessment.compared_measures
    ]
    shown = [ratio for ratio in ratios if not _is_set_rate(workload, ratio)]
    rates = [ratio for ratio in ratios if ratio.measure == "rate" and ratio.value is not None]
    pace = ", at the same rate" if rates and not any(rate in shown for rate in rates) else ""
    lines = [f"{assessment.run.title(case)}: {target} compared with {baseline}{pace}."]
    figures = {difference: defaultdict[str, list[str]](list) for difference in _Difference}
    unknown = defaultdict[str, list[str]](list)
    for ratio in shown:
        operation, measure = name_operation(ratio.operation), name_measure(ratio.measure)
        if ratio.value is None:
            unknown[operation].append(measure)
        else:
            value = describe_ratio(ratio.value, ratio.interval)
            figures[_difference(ratio)][operation].append(f"{value} the {measure}")
    for difference, by_operation in figures.items():
        lines += [f"{difference}: {name} has {_join(own)}." for name, own in by_operation.items()]
    if unknown:
        listed = _join([f"{name} ({', '.join(own)})" for name, own in unknown.items()])
        lines.append(f"{_Difference.UNCLEAR}: there are too few samples of {listed}.")
    if figures[_Difference.UNCLEAR] and not any(ratio.interval for ratio in shown):
        lines.append("A single round does not show the noise, so any difference may be chance.")
    return lines


def _is_set_rate(workload: Workload, ratio: Ratio) -> bool:
    """Returns whether this is the throughput of two targets that have both kept a schedule."""
    if ratio.measure != "rate" or ratio.value is None:
        return False
    operation = workload.operations.get(ratio.operation)
    is_paced = bool(workload.set_rates or (operation and operation.own_rate))
    return is_paced and KEPT_PART_MIN <= ratio.value <= 1 / KEPT_PART_MIN


def _difference(ratio: Ratio) -> _Difference:
    low, high = ratio.interval or (1, 1)
    if low <= 1 <= high:
        return _Difference.UNCLEAR
    is_better = low > 1 if ratio.measure == "rate" else high < 1
    return _Difference.BETTER if is_better else _Difference.WORSE


def _join(parts: Sequence[str]) -> str:
    return " and ".join(filter(None, [", ".join(parts[:-1]), parts[-1]]))
